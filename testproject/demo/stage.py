"""The workers of the demo: two of a queue without a fence, two of django_pgqueue, all of them real processes."""

import os
import subprocess
import sys
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Self

from testproject import MANAGE
from testproject.lab.processes import Process, WorkerProcess
from testproject.lab.waiting import Unreached, until

from .limits import DemoFailed, undisturbed

LEASE = timedelta(seconds=3)
RECOVERY = LEASE + timedelta(seconds=5)
START_UP = timedelta(seconds=20)
UNFENCED = {"plain-a", "plain-b"}
FENCED = ("demo-a", "demo-b")
# Is told the workers' process ids, and kills them when its input ends before it: the demo was killed itself.
# Only a worker that was being started at that moment is missed.
LAST_WILL = 'while read -r worker; do workers="$workers $worker"; done; kill -KILL $workers'


class Stage:
    """Use it as a context manager: leaving ends all workers, frozen or not."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.workers: dict[str, Process] = {}

    def __enter__(self) -> Self:
        self._will = subprocess.Popen(
            ["sh", "-c", LAST_WILL],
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
        with self._will:
            self._will.kill()

    def start_unfenced(self) -> None:
        for name in UNFENCED:
            self._start(_unfenced, name)

    def start_fenced(self) -> None:
        for name in FENCED:
            self._start(_fenced, name)

    @undisturbed()
    def _start(self, start: Callable[[str, Path], Process], name: str) -> None:
        self.workers[name] = worker = start(name, self.folder)
        print(worker.pid, file=self._will.stdin)

    def wait(
        self,
        holds: Callable[[], object],
        what: str,
        *,
        within: timedelta = RECOVERY,
        meanwhile: Callable[[], object] = lambda: None,
    ) -> None:
        """Return once `holds()`. Raises DemoFailed, naming `what`, after `within`, or when a worker has failed."""

        def look_around() -> None:
            meanwhile()
            self._check_workers()

        try:
            until(holds, what, within=within, meanwhile=look_around)
        except Unreached as late:
            raise DemoFailed(f"within {within.seconds} s: {what}") from late

    def _check_workers(self) -> None:
        for name, worker in self.workers.items():
            if worker.returncode not in (None, 0):
                last = " / ".join(worker.output.splitlines()[-3:])
                raise DemoFailed(f"worker {name} keeps running; it ended with {worker.returncode}: {last}")


def _unfenced(name: str, folder: Path) -> Process:
    command = [sys.executable, str(MANAGE), "unfenced_worker", f"--lease={LEASE.seconds}"]
    env = {**os.environ, "SHOP_FILES": str(folder / "unfenced")}
    return Process(name, command, log=folder / f"{name}.log", env=env)


def _fenced(name: str, folder: Path) -> WorkerProcess:
    flags = f"--queue-name receipts --concurrency 1 --lease {LEASE.seconds} --worker-id {name}"
    env = {**os.environ, "SHOP_FILES": str(folder)}
    return WorkerProcess(*flags.split(), log=folder / f"{name}.log", env=env, name=name, manage=MANAGE)
