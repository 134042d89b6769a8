"""`runworker --reload`: run the worker in a subprocess, and restart it gracefully when code changes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from django.template.autoreload import get_template_directories
from django.utils import autoreload

from ..worker.os_signals import heard
from ..worker.pools.spawn import die_with_parent

SUFFIXES = (".py", ".mo")
LOOK_SECONDS = 1.0
LARGEST_SHARE = 0.05  # of a core, for looking through a large project


class Reloader:
    """Runs this same command without `--reload`, again after each change.

    A worker that breaks, by a syntax error say, is started again once code changes: also a module's that this process
    has never loaded, so it looks through whole folders.
    """

    def __init__(self) -> None:
        self._command = [*autoreload.get_child_arguments(), "--no-reload"]
        self._loaded = list(map(str, autoreload.iter_all_python_module_files()))
        self._is_stopped = False
        self._worker: subprocess.Popen[bytes] | None = None
        self._seen: dict[str, int] = {}
        self._pause = LOOK_SECONDS

    def run(self) -> int:
        """Return the exit code of the last worker, once one has ended that no change has ended."""
        for number in heard():
            signal.signal(number, self._stop if number == signal.SIGTERM else self._let_stop)
        while True:
            self._has_changed()
            code, is_outdated = self._run_one()
            if self._is_stopped or not is_outdated and (code <= 0 or code >= 128):
                return code if code >= 0 else 128 - code
            if not is_outdated:
                said = "The worker ended with exit code %(code)s; it starts again when code changes"
                sys.stderr.write(f"{said % {'code': code}}\n")
                while not self._has_changed() and not self._is_stopped:
                    threading.Event().wait(self._pause)
                if self._is_stopped:
                    return code

    def _run_one(self) -> tuple[int, bool]:
        """Run a worker until it ends; return its exit code, and whether it was asked to for a change."""
        autoreload.ensure_echo_on()  # a debugger may have turned it off
        is_outdated = False
        # Its parent may be killed, and it would work on with old code for ever.
        self._worker = subprocess.Popen(
            self._command, close_fds=False, preexec_fn=partial(die_with_parent, os.getpid())
        )
        while True:
            with suppress(subprocess.TimeoutExpired):
                return self._worker.wait(self._pause), is_outdated
            if not is_outdated and self._has_changed():
                is_outdated = True
                self._worker.terminate()

    def _stop(self, number: int, frame: object) -> None:
        self._is_stopped = True
        if self._worker is not None:
            self._worker.send_signal(number)

    def _let_stop(self, number: int, frame: object) -> None:
        """Wait for the worker, which what comes from a terminal has reached too: a second one would cut its jobs."""
        self._is_stopped = True

    def _has_changed(self) -> bool:
        """Return whether any code has changed since the last look."""
        began = time.monotonic()
        seen, self._seen = self._seen, dict(_times([*self._loaded, *_files()]))
        self._pause = max(LOOK_SECONDS, (time.monotonic() - began) / LARGEST_SHARE)
        return self._seen != seen


def _times(paths: Iterable[str]) -> Iterator[tuple[str, int]]:
    """Give each of these files with the time of its last change."""
    for path in paths:
        with suppress(OSError):  # just deleted
            yield path, os.stat(path).st_mtime_ns


def _files() -> Iterator[str]:
    """Give the project's code, translations and templates."""
    for templates in get_template_directories():
        for folder, _folders, names in os.walk(templates):
            yield from (os.path.join(folder, name) for name in names)
    for root in autoreload.sys_path_directories():
        if "site-packages" in root.parts or root.is_relative_to(Path(os.__file__).parent):
            continue  # installed
        for folder, inner, names in os.walk(root):
            inner[:] = [name for name in inner if not _is_foreign(folder, name)]
            yield from (os.path.join(folder, name) for name in names if name.endswith(SUFFIXES))


def _is_foreign(folder: str, name: str) -> bool:
    """Return whether a folder holds no code of the project's: hidden, of a virtual environment, of Node's."""
    return (
        name[0] == "." or name == "node_modules" or os.path.exists(os.path.join(folder, name, "pyvenv.cfg"))
    )
