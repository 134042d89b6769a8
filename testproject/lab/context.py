"""The API that scenarios use to start workers, enqueue jobs, wait for conditions and make assertions."""

import json
import random
import shutil
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

from . import tables
from .processes import Children, Process, WorkerProcess, environment, migrate
from .proxy import Proxy
from .recorder import Recorder
from .scenario import Skip
from .servers import Server
from .session import Session
from .target import Target
from .waiting import DEFAULT_TIMEOUT, WaitTimeout, until

TASKS = "testproject.lab.tasks"
# Long enough for heartbeats on a busy machine, and short enough to wait for expiry.
LEASE_SECONDS = 2.0
ENQUEUE = (
    "INSERT INTO django_pgqueue_job (task, payload, max_attempts)"
    " SELECT %s, %s::jsonb, %s FROM generate_series(1, %s) RETURNING id"
)
ENQUEUE_LIMITED = (
    "INSERT INTO django_pgqueue_job (task, payload, max_attempts, state, limit_key, limit_concurrency)"
    " SELECT %s, %s::jsonb, %s, 'blocked', 'lab', %s FROM generate_series(1, %s) RETURNING id"
)
FROM_UNFINISHED_JOBS = "FROM django_pgqueue_job WHERE state IN ('scheduled', 'blocked', 'ready', 'running')"
STALL_DIAGNOSTICS = (
    "SELECT id, task, state, generation, worker_ids[cardinality(worker_ids)] AS worker,"
    f" lease_until - now() AS lease_remaining {FROM_UNFINISHED_JOBS} ORDER BY id LIMIT 20",
    "SELECT application_name, state, wait_event, now() - state_change AS duration, left(query, 60) AS query"
    " FROM pg_stat_activity WHERE datname = current_database() AND application_name LIKE 'pgqueue worker-%'"
    " ORDER BY application_name",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class LabEnvironment:
    """The temporary database, working directory and optional embedded server that all scenarios share."""

    target: Target
    pooled: bool
    listen: bool
    folder: Path
    server: Server | None = None


class ScenarioContext:
    """A context manager that owns one scenario's connections, processes and proxies."""

    def __init__(self, place: LabEnvironment, recorder: Recorder, *, seed: int) -> None:
        self.place = place
        self.target = place.target
        self.record = recorder
        self.random = random.Random(seed)
        self.folder = place.folder / recorder.log.name
        self._children = Children(self.folder)
        self._stack = ExitStack()
        self._observer: Session | None = None

    def __enter__(self) -> ScenarioContext:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._children.close()
        self._stack.close()

    @property
    def processes(self) -> list[Process]:
        """All processes that the scenario started, in order, including those that have exited."""
        return self._children.all

    @property
    def observer(self) -> Session:
        """The connection that the scenario uses to set up and inspect the database."""
        if self._observer is None:
            self._observer = self.session("facts")
        return self._observer

    def session(self, name: str, target: Target | None = None) -> Session:
        """Open a named connection that is closed when the scenario finishes."""
        session = Session(name, target or self.target, self.record)
        self._stack.callback(session.close)
        return session

    def proxy(self, target: Target | None = None) -> Proxy:
        """Start a proxy to the server. Raise Skip if an unencrypted connection through it fails."""
        proxy = self._stack.enter_context(Proxy(target or self.target))
        try:
            proxy.target.connect().close()
        except Exception as error:
            raise Skip(f"the server refuses an unencrypted connection through the proxy: {error}") from None
        return proxy

    def create_database(self, server: Server) -> Target:
        """Create a database with the queue and lab tables on `server`, and return its connection parameters."""
        self.session(server.data.name, server.target()).run_unrecorded("CREATE DATABASE lab")
        target = server.target("lab")
        migrate(target, self.folder)
        with target.connect() as session:
            tables.create(session)
        return target

    def process(
        self, name: str, command: Sequence[str], *, env: dict[str, str], user: str | None = None
    ) -> Process:
        """Start a subprocess with its own log file. It is killed when the scenario finishes."""
        return self._children.process(name, command, env=env, user=user)

    def worker(
        self,
        letter: str,
        *,
        via: Target | None = None,
        concurrency: int = 1,
        lease: float = LEASE_SECONDS,
        fencing: str = "token",
        listen: bool | None = None,
        more: Sequence[str] = (),
        env: dict[str, str] | None = None,
        wait: bool = True,
        quiet: bool = False,
        pool: str = "threads",
    ) -> WorkerProcess:
        """Start a `runworker` process named `worker-LETTER` and, by default, wait until it is ready."""
        options: dict[str, Any] = {"lease": lease, "fencing": fencing}
        options["listen"] = self.place.listen if listen is None else listen
        name = f"worker-{letter}"
        flags = f"--pool {pool} --concurrency {concurrency} --interval 0.1 --shutdown-timeout 20".split()
        child = environment(via or self.target, self.target, options)
        worker = self._children.worker(name, *flags, *more, env={**child, **(env or {})})
        if not quiet:
            self.record.event(
                f"{name} started: runworker --pool {pool} --concurrency {concurrency} --lease {lease:g}"
            )
        if wait:
            worker.wait_working()
        return worker

    def enqueue(
        self,
        task: str,
        count: int = 1,
        *,
        max_attempts: int = 1000,
        concurrency_limit: int | None = None,
        **kwargs: Any,
    ) -> list[int]:
        """Insert `count` jobs for a lab task with raw SQL, and return their IDs."""
        values = f"{TASKS}.{task}", json.dumps({"args": [], "kwargs": kwargs}), max_attempts
        if concurrency_limit is None:
            return [row[0] for row in self.observer.run(ENQUEUE, *values, count)]
        return [row[0] for row in self.observer.run(ENQUEUE_LIMITED, *values, concurrency_limit, count)]

    def enqueue_unrecorded(self, task: str) -> None:
        """Insert a job without recording the statement, ignoring database errors."""
        self.observer.run_unrecorded(ENQUEUE, f"{TASKS}.{task}", '{"args": [], "kwargs": {}}', 1000, 1)

    def open_gate(self, name: str) -> None:
        """Resume the tasks that are waiting at the named gate."""
        self.observer.run_unrecorded("INSERT INTO lab_gates VALUES (%s) ON CONFLICT DO NOTHING", name)
        self.record.event(f"the gate {name!r} is opened")

    def until(self, what: str, holds: Callable[[], object], *, within: timedelta = DEFAULT_TIMEOUT) -> None:
        """Wait until `holds()` is true and record the event, or raise WaitTimeout."""
        until(holds, what, within=within)
        self.record.event(f"seen: {what}")

    def wait_for_query(
        self, what: str, statement: str, *values: object, within: timedelta = DEFAULT_TIMEOUT
    ) -> None:
        """Wait until a statement returns true."""
        self.until(what, lambda: self.observer.value(statement, *values), within=within)

    def wait_for_checkpoint(self, job_id: int, generation: int = 1) -> None:
        """Wait until the given generation of a job reaches the body of its task."""
        self.wait_for_query(
            f"generation {generation} of job {job_id} has reached its body",
            "SELECT EXISTS (SELECT FROM lab_marks WHERE job_id = %s AND generation = %s AND point = 'body')",
            job_id,
            generation,
        )

    def wait_for_state(
        self, job_id: int, state: str, generation: int | None = None, *, within: timedelta = DEFAULT_TIMEOUT
    ) -> None:
        """Wait until a job has the given state and, if specified, generation."""
        of = "" if generation is None else f" at generation {generation}"
        self.wait_for_query(
            f"job {job_id} is {state}{of}",
            "SELECT state = %s AND generation = COALESCE(%s, generation) FROM django_pgqueue_job WHERE id = %s",
            state,
            generation,
            job_id,
            within=within,
        )

    def wait_for_all_jobs(
        self, *, within: timedelta = timedelta(seconds=30), on_poll: Callable[[], object] = lambda: None
    ) -> None:
        """Wait until all jobs are finished, calling `on_poll` before each check.

        On a timeout, print the remaining jobs and the workers' sessions, and raise WaitTimeout.
        """

        def are_finished() -> bool:
            on_poll()
            return bool(self.observer.value(f"SELECT count(*) = 0 {FROM_UNFINISHED_JOBS}"))

        try:
            self.until("every job has finished", are_finished, within=within)
        except WaitTimeout:
            for statement in STALL_DIAGNOSTICS:
                for (row,) in self.observer.raw.execute(
                    f"SELECT to_json(found)::text FROM ({statement}) AS found"
                ):
                    self.record.note(row)
            raise

    def check(self, text: str, holds: object, seen: object = None) -> bool:
        """Record an assertion. `seen` is the observed value to report if it fails."""
        return self.record.check(text, bool(holds), seen)

    def check_value(self, text: str, statement: str, expected: object) -> bool:
        """Run and record a query, and check that its first value equals `expected`."""
        reply = self.observer.run(statement)
        value = reply[0][0] if isinstance(reply, list) and reply else reply
        return self.record.check(text, value == expected, value)

    def stop_workers(self) -> None:
        """Stop all running workers gracefully, and check that each exits with status 0."""
        workers = [process for process in self.processes if isinstance(process, WorkerProcess)]
        living = sorted(
            (worker for worker in workers if worker.returncode is None), key=lambda worker: worker.name
        )
        for worker in living:
            worker.wait_working()
            worker.stop()
        for worker in living:
            code = worker.wait(30)
            self.record.check(f"{worker.name} stopped gracefully", code == 0, code)

    def require_program(self, program: str) -> str:
        """Return the path of a program. Raises Skip if it is not installed."""
        path = shutil.which(program) or shutil.which(program, path="/usr/sbin:/usr/local/sbin")
        if path is None:
            raise Skip(f"{program} is not installed")
        return path

    def require_server(self) -> Server:
        """Return the server that the lab has started. Raises Skip if it has not."""
        if self.place.server is None:
            raise Skip("this scenario controls the server, so it requires --embedded")
        return self.place.server
