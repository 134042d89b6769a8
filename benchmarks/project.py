"""Install a queue library, and run its adapter commands and workers in subprocesses."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from importlib.metadata import version
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import psutil

from testproject.lab.processes import Process

from .libraries import ALL_LIBRARIES
from .network import REMOTE_DELAY_SECONDS, delay_database, delay_server, pool_database
from .records import read_records
from .server import REDIS_SOCKET, WORK, call_redis

ROOT = Path(__file__).resolve().parent.parent
TIMEOUT_SECONDS = 60


class Backlog(NamedTuple):
    """Jobs that are enqueued before the workers start. They take turns using the `arguments`, if there are any."""

    task_name: str
    count: int
    arguments: tuple[int, ...] = ()


def install_library(name: str) -> Path:
    """Return the Python interpreter for a library, and create its virtual environment if necessary."""
    requirement = ALL_LIBRARIES[name].requirement
    if not requirement:
        return Path(sys.executable)
    # Celery on this queue runs in the current environment, and both must use the same Celery.
    return install_environment(name, [requirement], pinned=("celery", "kombu") if name == "celery" else ())


def install_environment(name: str, requirements: Sequence[str], *, pinned: Sequence[str]) -> Path:
    """Return the Python interpreter of a virtual environment, and create the environment if necessary.

    Django, psycopg and the `pinned` packages get the versions that they have in the current environment.
    """
    folder = WORK / "environments" / f"{name}-{sys.version_info.major}.{sys.version_info.minor}"
    python = folder / "bin" / "python"
    if not (folder / "installed").exists():
        print(f"Installing {', '.join(requirements)}", flush=True)
        pins = [f"{package}=={version(package)}" for package in ("django", "psycopg", *pinned)]
        packages = [*requirements, "psycopg[binary]", *pins]
        subprocess.run([sys.executable, "-m", "venv", "--clear", folder], check=True)
        subprocess.run([python, "-m", "pip", "install", "--quiet", *packages], check=True)
        (folder / "installed").touch()
    return python


class Project:
    """A Django project that uses one queue library and one database.

    Args:
        library: A key of `ALL_LIBRARIES`.
        url: The database's URL.
        is_tuned: Whether to use persistent database connections instead of Django's default.
        is_remote: Whether to add REMOTE_DELAY_SECONDS to each of the workers' round trips to PostgreSQL and Redis.
        is_pooled: Whether the workers reach PostgreSQL through PgBouncer.
        stores_results: Whether Celery has a result backend in Redis.
    """

    def __init__(
        self,
        library: str,
        url: str,
        *,
        is_tuned: bool = False,
        is_remote: bool = False,
        is_pooled: bool = False,
        stores_results: bool = False,
    ) -> None:
        self.library = library
        self.url = url
        self.is_tuned = is_tuned
        self.is_remote = is_remote
        self.is_pooled = is_pooled
        self.stores_results = stores_results
        self.extra_environment: dict[str, str] = {}
        if stores_results and library == "celery-pgqueue":  # The current environment has no client for Redis.
            requirements = ("celery[redis]",)
            self.python = install_environment(library, requirements, pinned=("celery", "kombu", "cronsim"))
        else:
            self.python = install_library(library)
        database_name = urlsplit(url).path.lstrip("/")
        self._log = WORK / f"{database_name}.log"
        self._records = WORK / f"{database_name}.records"
        self._active_workers = WORK / f"{database_name}.workers"
        for path in (self._log, self._records, self._active_workers):
            path.write_text("")

    def environment(self) -> dict[str, str]:
        """Return the environment variables for the project's subprocesses."""
        return {
            **os.environ,
            "DJANGO_SETTINGS_MODULE": "benchmarks.settings",
            "PGQUEUE_DATABASE_URL": self.url,
            "BENCHMARK_LIBRARY": self.library,
            "BENCHMARK_REDIS_SOCKET": str(REDIS_SOCKET),
            "BENCHMARK_RECORDS": str(self._records),
            "BENCHMARK_ACTIVE_WORKERS": str(self._active_workers),
            **({"BENCHMARK_STORES_RESULTS": "1"} if self.stores_results else {}),
            **({"BENCHMARK_TUNED": "1"} if self.is_tuned else {}),
            **self.extra_environment,
        }

    def call(self, command: str, *arguments: object, timeout: float = TIMEOUT_SECONDS) -> Any:
        """Run a command from `benchmarks.adapters.__main__`, and return its result."""
        process = subprocess.run(
            [self.python, "-m", "benchmarks.adapters", command, *map(str, arguments)],
            cwd=ROOT,
            env=self.environment(),
            capture_output=True,
            text=True,
            timeout=timeout,
        )
        if process.returncode:
            raise RuntimeError(f"The command {command!r} failed for {self.library}:\n{process.stderr}")
        return json.loads(process.stdout.splitlines()[-1])

    def clear_redis(self) -> None:
        """Delete the messages and results of earlier projects, if this project uses Redis."""
        if self.library == "celery" or self.stores_results:
            call_redis("FLUSHDB")

    @contextmanager
    def run_workers(self, options: str = "", count: int = 1) -> Iterator[list[Process]]:
        """Run `count` workers with these command-line options. On exit, kill them and their child processes."""
        command = [self.python, *ALL_LIBRARIES[self.library].worker.split(), *options.split()]
        environment = self.environment()
        with ExitStack() as stack:
            if self.is_remote:
                url = stack.enter_context(delay_database(self.url, REMOTE_DELAY_SECONDS))
                redis_socket = stack.enter_context(delay_server(str(REDIS_SOCKET), REMOTE_DELAY_SECONDS))
                environment |= {"PGQUEUE_DATABASE_URL": url, "BENCHMARK_REDIS_SOCKET": str(redis_socket)}
            elif self.is_pooled:
                environment["PGQUEUE_DATABASE_URL"] = stack.enter_context(pool_database(self.url))
            workers = []
            for number in range(count):
                env = {**environment, "BENCHMARK_WORKER": str(number)}
                workers.append(
                    stack.enter_context(Process(self.library, command, log=self._log, env=env, cwd=ROOT))
                )
                stack.callback(kill_process_tree, workers[-1])
            yield workers

    def count_active_workers(self) -> int:
        """Return the number of workers that have started a job."""
        return len(set(self._active_workers.read_text().split()))

    def read_records(self) -> list[tuple[float, float]]:
        """Return the argument and the time of each call to `jobs.record_time()`."""
        return read_records(self._records)


def list_process_tree(pid: int) -> list[psutil.Process]:
    """Return a process and all its descendants."""
    root = psutil.Process(pid)
    return [root, *root.children(recursive=True)]


def kill_process_tree(worker: Process) -> None:
    """Kill a worker and its descendants. A graceful shutdown would wait for jobs that no longer count."""
    if worker.returncode is None:
        for process in list_process_tree(worker.pid):
            with suppress(psutil.NoSuchProcess):
                process.kill()
