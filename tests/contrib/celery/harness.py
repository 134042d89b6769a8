"""Run the project in `mysite` on a database of its own: workers, commands and a client that sends tasks."""

import json
import os
import pickle
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta
from itertools import count
from pathlib import Path
from textwrap import dedent
from typing import Any, BinaryIO
from uuid import uuid4

import psycopg
import pytest
from psycopg.rows import namedtuple_row

from testproject.lab.processes import ROOT, Process, WorkerProcess
from testproject.lab.waiting import until
from tests.support.databases import build_database_url
from tests.support.forkserver import ForkedProcess, ForkedWorkerProcess, fork

TIMEOUT = timedelta(seconds=30)
FINISHED_STATES = ("done", "failed", "cancelled")
# The fork server imports these once. None of them may create an app.
CELERY_MODULES = (
    "celery.app.amqp",
    "celery.app.base",
    "celery.app.control",
    "celery.app.trace",
    "celery.apps.worker",
    "celery.backends.base",
    "celery.canvas",
    "celery.fixups.django",
    "django.contrib.admin",
    "kombu.transport.virtual",
    "unittest.mock",
)


class SiteProcess(ForkedProcess):
    preloaded = CELERY_MODULES


class SiteWorker(ForkedWorkerProcess):
    preloaded = CELERY_MODULES


class ClientError(Exception):
    """The code that a test sent to a client has raised an exception. The message is its traceback."""


class Client:
    """A process of the project that runs a test's code, as a web server would. Variables outlive each call."""

    def __init__(self, requests: BinaryIO, replies: BinaryIO, log: Path) -> None:
        self._requests = requests
        self._replies = replies
        self.log = log

    def run(self, source: str, **variables: Any) -> Any:
        """Run Python code, and return the value of its last expression. `mysite.client` lists the imported names."""
        self._requests.write(pickle.dumps((dedent(source), variables)))
        self._requests.flush()
        try:
            value, error = pickle.load(self._replies)
        except EOFError:
            raise AssertionError(f"The client has exited:\n{self.log.read_text()}") from None
        if error:
            raise ClientError(error)
        return value


class Site:
    """One deployment of the project. `settings` is always Python code that runs at the end of its settings module."""

    def __init__(self, folder: Path, database_url: str, settings: str, cleanup: ExitStack) -> None:
        self.folder = folder
        self.database_url = database_url
        self.settings = dedent(settings)
        self.workers: list[WorkerProcess] = []
        self._cleanup = cleanup
        self._numbers = count(1)
        self._client: Client | None = None
        self._session = cleanup.enter_context(
            psycopg.connect(database_url, autocommit=True, row_factory=namedtuple_row)
        )
        (folder / "notes").touch()

    # Processes.

    def build_environment(self, settings: str = "") -> dict[str, str]:
        """Return the environment variables for a process of the project."""
        ignored = ("DJANGO", "PYTEST", "CELERY")
        path = [*filter(None, [os.environ.get("PYTHONPATH")]), str(ROOT), str(self.folder)]
        return {
            **{name: value for name, value in os.environ.items() if not name.startswith(ignored)},
            "DJANGO_SETTINGS_MODULE": "mysite.settings",
            "PYTHONPATH": os.pathsep.join(path),
            "SITE_DATABASE_URL": self.database_url,
            "SITE_FOLDER": str(self.folder),
            "SITE_SETTINGS": f"{self.settings}\n{dedent(settings)}",
        }

    def start_worker(self, *flags: str, settings: str = "", wait: bool = True) -> WorkerProcess:
        """Start `runworker`, and by default wait until it is ready."""
        env = self.build_environment(settings)
        worker = SiteWorker(*flags, log=self._build_log_path("worker"), env=env, cwd=self.folder)
        self._cleanup.callback(kill_with_children, worker)
        self.workers.append(worker)
        if wait:
            worker.wait_working()
        return worker

    def start(self, module: str, *arguments: str, settings: str = "") -> Process:
        """Start `python -m module`, such as "django" or "celery"."""
        command, env = [sys.executable, "-m", module, *arguments], self.build_environment(settings)
        process = SiteProcess(module, command, log=self._build_log_path(module), env=env, cwd=self.folder)
        self._cleanup.callback(kill_with_children, process)
        return process

    def manage(self, *arguments: str, settings: str = "") -> str:
        """Run a management command that must succeed, and return its output."""
        process = self.start("django", *arguments, settings=settings)
        assert process.wait() == 0, process.output
        return process.output

    def start_client(self, settings: str = "") -> Client:
        """Start another client."""
        log = self._build_log_path("client")
        requests, replies = log.with_suffix(".in"), log.with_suffix(".out")
        os.mkfifo(requests)
        os.mkfifo(replies)
        process = fork(
            ["-m", "mysite.client"],
            env={**self.build_environment(settings), "PYTHONUNBUFFERED": "1"},
            cwd=self.folder,
            stdin=requests,
            stdout=replies,
            stderr=log,
            preloaded=CELERY_MODULES,
        )
        self._cleanup.callback(process.wait)
        self._cleanup.callback(process.kill)
        # Opening a pipe waits for its other end, so the order is the same as in the client.
        pipes = [
            self._cleanup.enter_context(pipe.open(mode)) for pipe, mode in ((requests, "wb"), (replies, "rb"))
        ]
        return Client(*pipes, log)

    @property
    def client(self) -> Client:
        """The site's own client, which starts on first use."""
        self._client = self._client or self.start_client()
        return self._client

    def run(self, source: str, **variables: Any) -> Any:
        """Run Python code in the site's client, and return the value of its last expression."""
        return self.client.run(source, **variables)

    def _build_log_path(self, name: str) -> Path:
        return self.folder / f"{next(self._numbers)}-{name}.log"

    # What has happened.

    def sql(self, statement: Any, *params: Any) -> list[Any]:
        """Run a statement, and return its rows as named tuples."""
        cursor = self._session.execute(statement, params or None)
        return cursor.fetchall() if cursor.description else []

    def jobs(self, celery_id: str) -> list[Any]:
        """Return the jobs that have a Celery ID, oldest first."""
        return self.sql(
            "SELECT * FROM django_pgqueue_job WHERE headers ->> 'external_id' = %s ORDER BY id", celery_id
        )

    def failures(self, job_id: int) -> list[Any]:
        """Return a job's recorded failures, oldest first."""
        return self.sql("SELECT * FROM django_pgqueue_failure WHERE job_id = %s ORDER BY generation", job_id)

    def count_rows(self, key: str) -> int:
        """Return how many `Row` objects with this key have been committed."""
        return len(self.sql("SELECT 1 FROM mysite_row WHERE key = %s", key))

    def notes(self, key: str) -> list[dict[str, Any]]:
        """Return the notes with a key, oldest first."""
        notes = map(json.loads, (self.folder / "notes").read_text().split("\n")[:-1])
        return [note for note in notes if note["key"] == key]

    def events(self, key: str) -> list[str]:
        """Return the `what` of each note with a key."""
        return [note["what"] for note in self.notes(key)]

    def open_gate(self, key: str) -> None:
        """Let the tasks that call `wait_at_gate(key)` continue."""
        (self.folder / f"gate-{key}").touch()

    # Waiting.

    def wait_until(self, condition: Callable[[], object], what: str) -> None:
        """Wait for a condition. A timeout shows the end of each worker's output."""
        until(
            condition, lambda: "\n".join([what, *(each.last_lines for each in self.workers)]), within=TIMEOUT
        )

    def wait_for_note(self, key: str, what: str) -> dict[str, Any]:
        """Wait for a note, and return it."""
        self.wait_until(lambda: what in self.events(key), f"{what!r} is noted")
        return next(note for note in self.notes(key) if note["what"] == what)

    def wait_for_jobs(self, celery_id: str) -> list[Any]:
        """Wait until a Celery ID has jobs and all of them have finished. Return the jobs."""

        def have_finished() -> bool:
            jobs = self.jobs(celery_id)
            return bool(jobs) and all(job.state in FINISHED_STATES for job in jobs)

        self.wait_until(have_finished, f"the jobs of {celery_id} have finished")
        return self.jobs(celery_id)

    def wait_for_result(self, celery_id: str) -> tuple[str, Any]:
        """Wait until Celery's result is ready, and return its state and value. An exception is given as its repr."""
        self.wait_until(lambda: self.run("app.AsyncResult(id).ready()", id=celery_id), "the result is ready")
        return self.run(
            "r = app.AsyncResult(id); r.state, r.result if r.successful() else repr(r.result)", id=celery_id
        )

    def call(self, source: str, **variables: Any) -> tuple[str, Any]:
        """Evaluate an expression that returns an AsyncResult, and then do the same as `wait_for_result()`."""
        return self.wait_for_result(self.run(f"({source}).id", **variables))


def kill_with_children(process: Process) -> None:
    """Kill a process, and the others in its session's process group."""
    if process.returncode is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    process.close()


@contextmanager
def create_database(template: str = "template1") -> Iterator[str]:
    """Yield the name of a temporary copy of a database."""
    name = f"scratch_{uuid4().hex[:12]}"
    with psycopg.connect(build_database_url("postgres"), autocommit=True) as session:
        session.execute(f"CREATE DATABASE {name} TEMPLATE {template}")
        try:
            yield name
        finally:
            session.execute(f"DROP DATABASE {name} WITH (FORCE)")


@contextmanager
def open_site(folder: Path, database: str, settings: str = "") -> Iterator[Site]:
    """Yield a site, and kill its processes afterwards."""
    (folder / "mysite").symlink_to(Path(__file__).parent / "mysite")
    with ExitStack() as cleanup:
        yield Site(folder, build_database_url(database), settings, cleanup)


@contextmanager
def open_new_site(folders: pytest.TempPathFactory, template: str, settings: str = "") -> Iterator[Site]:
    with create_database(template) as name, open_site(folders.mktemp("site"), name, settings) as site:
        yield site
