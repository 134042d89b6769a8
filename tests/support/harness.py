"""A harness for tests that run real worker processes.

It uses psycopg connections instead of Django's, so that it also works with a server that the test restarts.
"""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any, cast

import psycopg
from psycopg.rows import dict_row

from testproject import MANAGE
from testproject.lab.processes import Children
from testproject.lab.processes import WorkerProcess as Worker
from testproject.lab.waiting import until
from tests.support.forkserver import ForkedWorkerProcess

WAIT_TIMEOUT_SECONDS = 60.0  # Long enough for a heavily loaded machine.

LEASE = 1.5
DEFAULT_FLAGS = ("--lease", str(LEASE), "--interval", "0.1", "--shutdown-timeout", "10", "--concurrency", "4")
TASKS = "tests.integration.processes.tasks"

Row = dict[str, Any]


def add_no_preload_flag(arguments: Sequence[str]) -> Sequence[str]:
    """With PGQUEUE_TEST_PRELOAD=0, add --no-preload to the arguments of a worker that does not ask for --preload."""
    if os.environ.get("PGQUEUE_TEST_PRELOAD") == "0" and "--preload" not in arguments:
        return [*arguments, "--no-preload"]
    return arguments


class ProcessHarness:
    """Start worker processes on one database, and control and observe their jobs.

    Test tasks report progress by appending JSON records ("notes") to a file. They can also wait until the
    test creates a named file (opens a "gate"). `flags` apply to every worker.
    """

    def __init__(self, url: str, folder: Path, flags: Sequence[str] = ()) -> None:
        self._flags = (*DEFAULT_FLAGS, *flags)
        self.url = url
        self.folder = folder
        self._children = Children(folder, ForkedWorkerProcess)
        self._session: psycopg.Connection[Row] | None = None

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables for subprocesses."""
        return {
            **os.environ,
            "PGQUEUE_DATABASE_URL": self.url,
            "DJANGO_SETTINGS_MODULE": "tests.integration.processes.settings",
            "PROCESS_FILES": str(self.folder),
        }

    def close(self) -> None:
        """Kill and reap all workers, including suspended ones, and close the connection."""
        self._children.close()
        if self._session is not None:
            self._session.close()

    # workers

    def worker(
        self,
        *flags: str,
        name: str | None = None,
        settings: dict[str, Any] | None = None,
        faults: str = "",
        wait: bool = True,
        env: dict[str, str] | None = None,
    ) -> Worker:
        """Start a worker, with `flags` overriding the defaults. If `wait` is true, wait until it has
        registered.
        """
        name = name or f"w{len(self._children.all) + 1}"
        changes = {"PROCESS_SETTINGS": json.dumps(settings or {}), "PROCESS_FAULTS": faults, **(env or {})}
        worker = self._children.worker(
            name,
            *self._flags,
            *add_no_preload_flag(flags),
            env={**self.environment, **changes},
            manage=MANAGE,
        )
        if wait:
            self.wait_until_registered(worker)
        return worker

    def wait_until_registered(self, *workers: Worker, url: str | None = None) -> None:
        """Wait until each worker's heartbeat has inserted its row into the worker table."""
        for worker in workers:
            worker.wait_for(
                lambda worker=worker: (
                    worker.has_printed_id
                    and self.count("django_pgqueue_worker", "id = %s", worker.id, url=url) == 1
                ),
                what="the worker has registered",
            )

    @contextmanager
    def child(self, *command: str, **environment: str) -> Iterator[subprocess.Popen[bytes]]:
        """Run a `manage.py` command with piped output, and kill it when the block exits."""
        with subprocess.Popen(
            [sys.executable, str(MANAGE), *command],
            env={**self.environment, **environment},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        ) as process:
            try:
                yield process
            finally:
                process.kill()

    # notes and gates

    def open(self, gate: str) -> None:
        """Create the named gate file, so that the jobs waiting for it continue."""
        (self.folder / f"gate-{gate}").touch()

    def notes(self, what: str | None = None, job: int | None = None) -> list[Row]:
        """Return the progress records written by tasks and signal receivers, oldest first."""
        file = self.folder / "notes"
        if not file.exists():
            return []
        # A write that crosses a page becomes visible in two parts, so the last line may be incomplete.
        found = [json.loads(line) for line in file.read_text().split("\n")[:-1]]
        return [
            entry
            for entry in found
            if (what is None or entry["what"] == what) and (job is None or entry["job"] == job)
        ]

    def wait_note(
        self, what: str, job: int | None = None, *, count: int = 1, seconds: float = WAIT_TIMEOUT_SECONDS
    ) -> Row:
        """Wait for `count` matching progress records, and return the last of them."""
        self.wait(lambda: len(self.notes(what, job)) >= count, f"note {what!r} of job {job}", seconds)
        return self.notes(what, job)[count - 1]

    # the database

    @contextmanager
    def connect(self, url: str | None = None) -> Iterator[psycopg.Connection[Row]]:
        """Yield a new database connection in autocommit mode."""
        with psycopg.connect(
            url or self.url, autocommit=True, row_factory=dict_row, application_name="the test"
        ) as session:
            yield session

    def sql(self, statement: str, *values: object, url: str | None = None) -> list[Row]:
        """Execute a statement and return its rows, reconnecting if the server closed the connection."""
        if url is not None:
            with self.connect(url) as session:
                return self._run(session, statement, values)
        if self._session is not None:
            try:
                return self._run(self._session, statement, values)
            except psycopg.OperationalError:
                if not self._session.closed:
                    raise
        self._session = psycopg.connect(
            self.url, autocommit=True, row_factory=dict_row, application_name="the test"
        )
        return self._run(self._session, statement, values)

    def _run(self, session: psycopg.Connection[Row], statement: str, values: tuple[object, ...]) -> list[Row]:
        cursor = session.execute(cast(Any, statement), values or None, prepare=False)
        return cursor.fetchall() if cursor.description else []

    def count(self, table: str, condition: str = "true", *values: object, url: str | None = None) -> int:
        """Return the number of rows that match an SQL condition."""
        return int(self.sql(f"SELECT count(*) AS n FROM {table} WHERE {condition}", *values, url=url)[0]["n"])

    def enqueue(self, task: str, *args: object, url: str | None = None, **columns: object) -> int:
        """Insert a job by plain SQL, and return its ID.

        `task` is a dotted path, or a name in `tests.integration.processes.tasks`.
        """
        path = task if "." in task else f"{TASKS}.{task}"
        values = {"task": path, "payload": json.dumps({"args": args, "kwargs": {}}), **columns}
        placeholders = ", ".join(["%s"] * len(values))
        rows = self.sql(
            f"INSERT INTO django_pgqueue_job ({', '.join(values)}) VALUES ({placeholders}) RETURNING id",
            *values.values(),
            url=url,
        )
        return int(rows[0]["id"])

    def enqueue_many(self, task: str, number: int, *, args: Sequence[object] = (), **columns: object) -> None:
        """Insert identical jobs in one statement. `task` is a name in `tests.integration.processes.tasks`."""
        values = {"task": f"{TASKS}.{task}", "payload": json.dumps({"args": args, "kwargs": {}}), **columns}
        placeholders = ", ".join(["%s"] * len(values))
        self.sql(
            f"INSERT INTO django_pgqueue_job ({', '.join(values)}) SELECT {placeholders} FROM generate_series(1, %s)",
            *values.values(),
            number,
        )

    @contextmanager
    def after_short_jobs(self, number: int = 300) -> Iterator[None]:
        """Commit the block's jobs together with short jobs that run first, so that a worker prefetches them.

        A worker stops prefetching when it finds its queues empty, so the short jobs cannot be run in advance.
        """
        self.sql("BEGIN")
        self.enqueue_many("noop", number, priority=100)
        yield
        self.sql("COMMIT")

    def wait_running(self, number: int) -> None:
        """Wait until at least `number` jobs are claimed, including the prefetched ones."""
        self.wait(
            lambda: self.states().get("running", 0) >= number, lambda: f"{number} running; {self.states()}"
        )

    def job(self, job_id: int, url: str | None = None) -> Row:
        """Return the job's row."""
        return self.sql("SELECT * FROM django_pgqueue_job WHERE id = %s", job_id, url=url)[0]

    def job_matches(self, job_id: int, **columns: object) -> bool:
        """Return whether the job's row has these values, for use in a condition that is polled."""
        row = self.job(job_id)
        return {name: row[name] for name in columns} == columns

    def assert_job(self, job_id: int, message: str = "", **columns: object) -> None:
        """Assert that the job's row has these values. A failure shows `message`, the row and the workers' logs."""
        __tracebackhide__ = True  # pytest reports the caller's line.
        assert columns, "Pass the expected values, as in state='done'."
        row = self.job(job_id)
        actual = {name: row[name] for name in columns}
        assert actual == columns, (
            f"Job {job_id} has {actual}, expected {columns}. {message}\nRow: {row}\n{self.logs()}"
        )

    def assert_jobs(self, job_ids: Collection[int], **columns: object) -> None:
        """Assert that there is at least one job, and that each job's row has these values."""
        __tracebackhide__ = True
        assert job_ids, "There are no jobs to check."
        for job_id in job_ids:
            self.assert_job(job_id, **columns)

    def wait_state(
        self, job_id: int, state: str, seconds: float = WAIT_TIMEOUT_SECONDS, url: str | None = None
    ) -> Row:
        """Return the job's row once it is in the state."""
        self.wait(
            lambda: self.job(job_id, url)["state"] == state,
            lambda: f"job {job_id} is {state}; {self.job(job_id, url)}\n{self.logs()}",
            seconds,
        )
        return self.job(job_id, url)

    def wait_all_done(self, number: int, seconds: float = WAIT_TIMEOUT_SECONDS) -> None:
        """Wait until at least `number` jobs are done."""
        self.wait(
            lambda: self.count("django_pgqueue_job", "state = 'done'") >= number,
            lambda: f"{number} done; {self.states()}\n{self.logs()}",
            seconds,
        )

    def states(self) -> dict[str, int]:
        """Return how many jobs there are in each state."""
        rows = self.sql("SELECT state, count(*) AS n FROM django_pgqueue_job GROUP BY state")
        return {row["state"]: row["n"] for row in rows}

    def failures(self, job_id: int) -> list[tuple[int, str, str]]:
        """Return generation, kind and exception class of the job's failures, oldest first."""
        rows = self.sql(
            "SELECT generation, kind, exception_class FROM django_pgqueue_failure WHERE job_id = %s ORDER BY id",
            job_id,
        )
        return [(row["generation"], row["kind"], row["exception_class"]) for row in rows]

    def rejections(self, job_id: int) -> list[tuple[int, int, str, str]]:
        """Return generation, current generation, action and verdict of the job's rejections, oldest first."""
        rows = self.sql("SELECT * FROM django_pgqueue_rejection WHERE job_id = %s ORDER BY id", job_id)
        return [(row["generation"], row["current_generation"], row["action"], row["verdict"]) for row in rows]

    def events(self, job_id: int) -> list[tuple[int, str, str, str]]:
        """Return generation, kind, actor and note of the job's events, oldest first."""
        rows = self.sql("SELECT * FROM django_pgqueue_event WHERE job_id = %s ORDER BY id", job_id)
        return [(row["generation"], row["kind"], row["actor"], row["note"]) for row in rows]

    def assert_consistent(self) -> None:
        """Assert the queue's invariants, and that no worker is left in a transaction."""
        # The nightly scripts use the harness without setting up Django.
        from testproject.lab.queue_invariants import INVARIANTS

        assert [invariant.name for invariant in INVARIANTS if self.sql(invariant.statement)] == []
        busy = "datname = current_database() AND application_name LIKE 'pgqueue %' AND state <> 'idle'"
        self.wait(lambda: self.count("pg_stat_activity", busy) == 0, "the workers' connections are idle")

    def sessions(self, worker: Worker, role: str = "") -> list[Row]:
        """Return the pg_stat_activity rows of the worker's connections, matched by application_name."""
        name = f"pgqueue {worker.id} {role}"
        return self.sql(
            "SELECT *, clock_timestamp() - xact_start AS xact_age FROM pg_stat_activity WHERE application_name LIKE %s",
            name.rstrip() + "%",
        )

    def terminate(self, worker: Worker, role: str = "") -> int:
        """Terminate the worker's connections with this role, wait until they close, and return their count."""
        pids = [row["pid"] for row in self.sessions(worker, role)]
        self.sql("SELECT pg_terminate_backend(pid) FROM unnest(%s::int[]) AS pid", pids)
        self.wait(
            lambda: not self.sql("SELECT 1 FROM pg_stat_activity WHERE pid = ANY(%s)", pids),
            "the connections are closed",
        )
        return len(pids)

    def terminate_once_connected(self, worker: Worker, role: str) -> None:
        """Wait until the worker has a connection with this role, and terminate it.

        Waiting first and terminating afterwards would be a race. If a connection is lost in `atomic()`, Django opens
        a new one to restore autocommit, which the worker immediately closes.
        """
        self.wait(lambda: self.terminate(worker, role) > 0, f"the worker's {role} connection is terminated")

    # waiting

    def wait(
        self,
        condition: Callable[[], bool],
        what: str | Callable[[], str],
        seconds: float = WAIT_TIMEOUT_SECONDS,
    ) -> None:
        """Wait until the condition is true. Raise AssertionError on timeout."""
        until(condition, what, within=timedelta(seconds=seconds))

    def assert_remains_true(self, condition: Callable[[], bool], seconds: float, what: str) -> None:
        """Poll the condition for `seconds`, and fail if it is ever false."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            assert condition(), what
            time.sleep(0.05)

    def logs(self) -> str:
        """Return the end of each worker's log, for use in assertion messages."""
        return "\n".join(
            f"--- {log.name}\n" + "\n".join(log.read_text(errors="replace").splitlines()[-30:])
            for log in sorted(self.folder.glob("*.log"))
        )


def is_alive(pid: int) -> bool:
    """Return whether a process with this ID exists."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True
