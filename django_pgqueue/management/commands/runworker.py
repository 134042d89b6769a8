"""`manage.py runworker`: run a worker until it is told to stop."""

from __future__ import annotations

import gc
import logging
import os
import sys
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.db import connections

from ...conf import is_debug
from ...db.sessions import small_pools
from ...log import Levels, about, logger, show
from ...monitoring import tracing
from ...tasks.registry import discover
from ...worker.executor import are_threads_greenlets
from ...worker.main import Worker
from ...worker.options import PoolKind
from ...worker.os_signals import leave_within
from ..autoreload import Reloader
from ..base import QueueCommand, misused
from ..worker_options import add_worker_arguments, unknown_queues, worker_settings

LAST_THREADS_SECONDS = 3.0
LEVELS = {0: logging.ERROR, 1: logging.INFO, 2: logging.INFO, 3: logging.DEBUG}


class Command(QueueCommand):
    """Exit codes: 0 stopped gracefully, 1 broke, 2 wrong usage or settings, 128 + signal number left at once.

    134 (SIGABRT) is the watcher's: a job held the interpreter.
    """

    help = "Runs a worker: it claims jobs, runs them and ends them, until SIGTERM or SIGINT."

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the options of a worker."""
        add_worker_arguments(parser)

    def handle(self, *args: Any, **options: Any) -> None:
        """Run a worker; with --reload again and again."""
        if options["reload"]:
            worker_settings(options)  # a wrong flag ends it here: no change of code can mend that
            sys.exit(Reloader().run())
        worker = self.make_worker(options)
        if worker.settings.pool == PoolKind.THREADS:  # a parent runs none of its children's code
            discover()
        is_own_process = getattr(self, "_called_from_command_line", False)
        if is_own_process:
            gc.freeze()  # what is loaded by now stays: no collection need walk through it between jobs
        code = worker.run(watched=is_own_process, begun=lambda: self._say(worker, options))
        if is_own_process:
            leave_within(LAST_THREADS_SECONDS, code)  # the interpreter waits for threads that jobs have left
        if worker.fatal:
            raise CommandError(worker.fatal, returncode=code)
        if worker.has_stragglers and is_own_process:
            # A job that was given back still runs in a thread, which the interpreter's exit might wait for.
            if tracing.installed is not None:
                tracing.installed.flush()
            logging.shutdown()
            sys.stdout.flush()
            os._exit(code)
        if code:
            raise CommandError("the worker broke; see its log", returncode=code)

    def make_worker(self, options: dict[str, Any]) -> Worker:
        """Return a worker made of the options, and warn of what it will not do."""
        settings = worker_settings(options)
        if settings.batch and connections[settings.using].in_atomic_block:
            text = (
                "a worker cannot see the jobs of the open transaction on %(alias)r: in a test run them with "
                "django_pgqueue.testing.run_jobs(), elsewhere call runworker after the commit"
            )
            raise misused(text, alias=settings.using)
        show(levels_shown(options["verbosity"]))
        for name in unknown_queues(settings):
            logger.warning(
                "The queue %r is not among QUEUES of TASKS[%r]: nothing can be enqueued to it there",
                *(name, settings.backend),
                extra=about("unknown_queue"),
            )
        if are_threads_greenlets():
            if settings.pool == PoolKind.PROCESSES:
                raise misused(
                    "--pool processes does not work under gevent, whose patched threads cannot hear the children: "
                    "start the worker without monkey.patch_all(), or with --pool threads"
                )
            logger.warning(
                "gevent has replaced threads: async tasks fail in this worker; start one without monkey.patch_all()",
                extra=about("greenlets"),
            )
        for alias, size in small_pools(settings.concurrency if settings.pool == PoolKind.THREADS else 1):
            logger.warning(
                "The pool of DATABASES[%r] has at most %s sessions for %s jobs at a time: the others wait for one",
                *(alias, size, settings.concurrency),
                extra=about("small_pool"),
            )
        return Worker(settings)

    def _say(self, worker: Worker, options: dict[str, Any]) -> None:
        """Say what the worker does."""
        if not options["verbosity"]:
            return
        settings = worker.settings
        queues = ", ".join(settings.queues) if settings.queues is not None else "every queue"
        if settings.excluded:
            excluded = ", ".join(sorted(settings.excluded))
            queues = f"{queues} but {excluded}"
        text = (
            f"Worker {settings.id}: {queues}; {settings.concurrency} at a time;"
            f" lease {settings.lease.total_seconds():g} s; database {settings.using!r}"
        )
        self.stdout.write("; ".join([text, *worker.urls]))
        self.stdout.flush()


def levels_shown(verbosity: int) -> Levels:
    """Return what the console shows: a line for each job that is done only with DEBUG, or where asked for more."""
    worker = LEVELS.get(verbosity, logging.DEBUG)
    return Levels(worker, worker if verbosity > 1 or is_debug() else max(worker, logging.WARNING))
