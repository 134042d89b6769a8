"""procrastinate, without Django: its connector for psycopg, coroutines as tasks."""

import os

import procrastinate

from benchmarks.stamps import record_timestamps

from . import TEXT, parse_limit_workload

app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=os.environ["PGQUEUE_DATABASE_URL"]))

SETTINGS = "Without Django; `PsycopgConnector` with its default pool, async tasks."
TABLES = ["procrastinate_jobs", "procrastinate_events"]
LEFT = "SELECT EXISTS (SELECT FROM procrastinate_jobs WHERE status IN ('todo', 'doing'))"
CHECK = """
    SELECT (SELECT count(*) FROM procrastinate_jobs WHERE status = 'succeeded'),
           (SELECT count(*) FROM procrastinate_jobs),
           (SELECT max(at) FROM procrastinate_events WHERE type = 'succeeded')
"""
_WORKER = ["-m", "procrastinate", "--app", "benchmarks.adapters.procrastinate.app", "worker"]
WORKERS = {"defaults": _WORKER, "best": [*_WORKER, "--concurrency", "20"]}


@app.task
async def noop(text):
    """Do nothing."""


@app.task
async def stamped(sent):
    """Note how long ago the job was sent."""
    record_timestamps(sent)


def setup():
    """Create the tables."""
    with app.open():
        app.schema_manager.apply_schema()


def fill(count, kind):
    """Enqueue jobs with the bulk API."""
    limit = parse_limit_workload(kind)
    with app.open():
        if limit is None:
            noop.batch_defer(*({"text": TEXT} for _ in range(count)))
        else:  # a lock lets one job of its key run at a time
            locks = (f"key {number % limit.keys}" for number in range(count))
            jobs = [noop.configure(lock=lock, task_kwargs={"text": TEXT}).job for lock in locks]
            app.job_manager.batch_defer_jobs(jobs)


_opened = []


def _open():
    if not _opened:
        _opened.append(app.open().__enter__())


def enqueue(text):
    """Enqueue one no-op job."""
    _open()
    noop.defer(text=text)


def stamp(sent):
    """Enqueue a job that records its start time."""
    _open()
    stamped.defer(sent=sent)
