"""Manage the demo's subprocesses: the workers of both queues and, with `--serve`, the web server."""

import os
import subprocess
import sys
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Self

from testproject import MANAGE
from testproject.lab.processes import Process, WorkerProcess
from testproject.lab.waiting import WaitTimeout, until

from .limits import DemoFailed, defer_signals

LEASE = timedelta(seconds=3)
# The demo does not measure speed. This limit only ends a step that is stuck, so it allows for a very busy machine.
STEP_TIMEOUT = timedelta(minutes=2)
UNFENCED = {"plain-a", "plain-b"}
FENCED = ("demo-a", "demo-b")
# The watchdog reads worker PIDs from stdin and kills the workers at EOF, which means that the demo was
# killed. It misses only a worker that was starting at that moment.
WATCHDOG_SCRIPT = 'while read -r worker; do workers="$workers $worker"; done; kill -KILL $workers'


class WorkerCluster:
    """The demo's worker processes. As a context manager, kill them all on exit, including frozen workers."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.workers: dict[str, Process] = {}

    def __enter__(self) -> Self:
        self._watchdog = subprocess.Popen(
            ["sh", "-c", WATCHDOG_SCRIPT],
            stdin=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            bufsize=1,
            start_new_session=True,
        )
        return self

    def __exit__(self, *exc_info: object) -> None:
        for worker in self.workers.values():
            worker.close()
        with self._watchdog:
            self._watchdog.kill()

    def start_unfenced(self) -> None:
        for name in UNFENCED:
            self._start(_start_unfenced_worker, name)

    def start_fenced(self) -> None:
        for name in FENCED:
            self._start(_start_fenced_worker, name)

    def start_command(self, name: str, arguments: str, **variables: str) -> None:
        """Start a management command with the demo's settings and extra variables. `name` is its log file."""
        command = [sys.executable, str(MANAGE), *arguments.split(), "--settings=testproject.demo.settings"]
        env = {**os.environ, **variables}
        self._start(lambda name, folder: Process(name, command, log=folder / f"{name}.log", env=env), name)

    def stop_gracefully(self) -> None:
        """Send SIGTERM to every process and wait for them to exit."""
        for worker in self.workers.values():
            worker.stop()
        for worker in self.workers.values():
            worker.wait()

    @defer_signals()
    def _start(self, start: Callable[[str, Path], Process], name: str) -> None:
        self.workers[name] = worker = start(name, self.folder)
        print(worker.pid, file=self._watchdog.stdin)

    def wait(
        self,
        condition: Callable[[], object],
        description: str,
        *,
        on_poll: Callable[[], object] = lambda: None,
    ) -> None:
        """Wait until `condition()` is true. Raise DemoFailed after STEP_TIMEOUT, or if a worker fails."""

        def poll_workers() -> None:
            on_poll()
            self.check_workers()

        try:
            until(condition, description, within=STEP_TIMEOUT, on_poll=poll_workers)
        except WaitTimeout as error:
            raise DemoFailed(
                f"timed out after {STEP_TIMEOUT.seconds} s waiting until {description}"
            ) from error

    def check_workers(self) -> None:
        """Raise DemoFailed if a process has exited with an error."""
        for name, worker in self.workers.items():
            if worker.returncode not in (None, 0):
                last = " / ".join(worker.output.splitlines()[-3:])
                raise DemoFailed(f"worker {name} exited with status {worker.returncode}: {last}")


def _start_unfenced_worker(name: str, folder: Path) -> Process:
    command = [sys.executable, str(MANAGE), "unfenced_worker", f"--lease={LEASE.seconds}"]
    env = {**os.environ, "SHOP_FILES": str(folder / "unfenced")}
    return Process(name, command, log=folder / f"{name}.log", env=env)


def _start_fenced_worker(name: str, folder: Path) -> WorkerProcess:
    # In a child process, the job would continue while the demo pauses its worker.
    flags = f"--queue-name receipts --pool threads --concurrency 1 --lease {LEASE.seconds} --worker-id {name}"
    env = {**os.environ, "SHOP_FILES": str(folder)}
    return WorkerProcess(*flags.split(), log=folder / f"{name}.log", env=env, name=name, manage=MANAGE)
