"""Install a queue library, and run its adapter commands and workers in subprocesses."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from importlib.metadata import version
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from testproject.lab.processes import Process
from testproject.lab.waiting import WaitTimeout

from .libraries import LIBRARIES
from .network import REMOTE_DELAY_SECONDS, delay_database, delay_server
from .server import REDIS_SOCKET, WORK

ROOT = Path(__file__).resolve().parent.parent
STOP_SECONDS = 15


def install_library(name: str) -> Path:
    """Return the Python interpreter for a library, and create its virtual environment if necessary."""
    requirement = LIBRARIES[name].requirement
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
        library: A key of `LIBRARIES`.
        url: The database's URL.
        is_tuned: Whether to use persistent database connections instead of Django's default.
        is_remote: Whether to add REMOTE_DELAY_SECONDS to each of the workers' round trips to PostgreSQL and Redis.
    """

    def __init__(self, library: str, url: str, *, is_tuned: bool = False, is_remote: bool = False) -> None:
        self.library = library
        self.url = url
        self.is_tuned = is_tuned
        self.is_remote = is_remote
        self.configurations = {"defaults": LIBRARIES[library].worker.split()}
        self.python = install_library(library)
        database_name = urlsplit(url).path.lstrip("/")
        self._log = WORK / f"{database_name}.log"
        self._starts = WORK / f"{database_name}.starts"
        self._log.write_text("")
        self._starts.write_text("")

    def environment(self) -> dict[str, str]:
        """Return the environment variables for the project's subprocesses."""
        return {
            **os.environ,
            "DJANGO_SETTINGS_MODULE": "benchmarks.settings",
            "PGQUEUE_DATABASE_URL": self.url,
            "BENCHMARK_LIBRARY": self.library,
            "BENCHMARK_REDIS_SOCKET": str(REDIS_SOCKET),
            "BENCHMARK_STARTS": str(self._starts),
            **({"BENCHMARK_TUNED": "1"} if self.is_tuned else {}),
        }

    def call(self, command: str, *arguments: object) -> Any:
        """Run a command from `benchmarks.adapters.__main__`, and return its result."""
        process = subprocess.run(
            [self.python, "-m", "benchmarks.adapters", command, *map(str, arguments)],
            cwd=ROOT,
            env=self.environment(),
            capture_output=True,
            text=True,
        )
        if process.returncode:
            raise RuntimeError(f"The command {command!r} failed for {self.library}:\n{process.stderr}")
        return json.loads(process.stdout.splitlines()[-1])

    def get_worker_arguments(self, options: str = "") -> list[str]:
        """Return the arguments to `python` that start a worker with these command-line options."""
        return [*self.configurations["defaults"], *options.split()]

    @contextmanager
    def run_workers(self, arguments: Sequence[str], count: int = 1) -> Iterator[list[Process]]:
        """Run `count` workers. On exit, stop them gracefully and kill any that time out."""
        command = [self.python, *arguments]
        environment = self.environment()
        with ExitStack() as stack:
            if self.is_remote:
                url = stack.enter_context(delay_database(self.url, REMOTE_DELAY_SECONDS))
                redis_socket = stack.enter_context(delay_server(str(REDIS_SOCKET), REMOTE_DELAY_SECONDS))
                environment |= {"PGQUEUE_DATABASE_URL": url, "BENCHMARK_REDIS_SOCKET": str(redis_socket)}
            workers = []
            for number in range(count):
                env = {**environment, "PGAPPNAME": f"worker {number}"}  # Identifies the worker's sessions.
                workers.append(
                    stack.enter_context(Process(self.library, command, log=self._log, env=env, cwd=ROOT))
                )
            try:
                yield workers
            finally:
                for worker in workers:
                    worker.stop()
                with suppress(WaitTimeout):  # The ExitStack kills the remaining workers.
                    for worker in workers:
                        worker.wait(STOP_SECONDS)

    def read_starts(self) -> list[tuple[float, float]]:
        """Return the argument and the start time of each job that has called `jobs.record_start()`."""
        lines = self._starts.read_text().splitlines()
        return [(float(argument), float(started_at)) for argument, started_at in map(str.split, lines)]
