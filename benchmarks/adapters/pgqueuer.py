"""The adapter for PgQueuer, using asyncpg as its README does.

Run this module with an optional batch size to start a worker. PgQueuer's own command fails with current
typer.
"""

import asyncio
import os
import sys

import asyncpg
from pgqueuer import PgQueuer
from pgqueuer.db import AsyncpgDriver
from pgqueuer.queries import Queries

from benchmarks.stamps import record_timestamps

from . import TEXT

SETTINGS = "Without Django; one asyncpg connection, async tasks. The worker's argument is `batch_size`."
TABLES = ["pgqueuer", "pgqueuer_log"]
LEFT = "SELECT EXISTS (SELECT FROM pgqueuer)"
CHECK = """
    SELECT count(*) FILTER (WHERE status = 'successful'), count(DISTINCT job_id),
           max(created) FILTER (WHERE status = 'successful')
    FROM pgqueuer_log
"""
_WORKER = ["-m", "benchmarks.adapters.pgqueuer"]
WORKERS = {"defaults": _WORKER, "best": [*_WORKER, "250"]}
_runner = asyncio.Runner()


async def work(**options):
    """Run a PgQueuer worker."""
    queue = PgQueuer(AsyncpgDriver(await asyncpg.connect(os.environ["PGQUEUE_DATABASE_URL"])))

    @queue.entrypoint("noop")
    async def noop(job):
        pass

    @queue.entrypoint("stamp")
    async def stamp(job):
        record_timestamps(float(job.payload))

    await queue.run(**options)


def _queries():
    if not hasattr(_queries, "made"):
        session = _runner.run(asyncpg.connect(os.environ["PGQUEUE_DATABASE_URL"]))
        _queries.made = Queries(AsyncpgDriver(session))
    return _queries.made


def setup():
    """Create the tables."""
    _runner.run(_queries().install())


def fill(count, kind):
    """Enqueue jobs with the bulk API."""
    for begin in range(0, count, 5000):
        many = min(5000, count - begin)
        _runner.run(_queries().enqueue(["noop"] * many, [TEXT.encode()] * many, [0] * many))


def enqueue(text):
    """Enqueue one no-op job."""
    _runner.run(_queries().enqueue("noop", text.encode()))


def stamp(sent):
    """Enqueue a job that records its start time."""
    _runner.run(_queries().enqueue("stamp", str(sent).encode()))


if __name__ == "__main__":
    _runner.run(work(**({"batch_size": int(sys.argv[1])} if len(sys.argv) > 1 else {})))
