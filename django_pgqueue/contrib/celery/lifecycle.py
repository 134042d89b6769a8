"""Send Celery's worker and logging signals when the queue's worker processes start and stop.

Celery's children are forked, and inherit whatever the receivers of `celeryd_init`, `worker_init`, the logging signals
and `celeryd_after_setup` have set up. With `--preload`, the queue's children do too, along with the cached result of
`_set_up_process()`. Without it, they are new interpreters, so every process sends those signals.
"""

import logging
import os
import socket
from dataclasses import dataclass
from functools import cache
from typing import Any

from celery import signals as celery_signals
from celery.app.log import TaskFormatter

from ... import signals
from ...log import JobLogFilter, get_console_log_levels, get_log_handlers, log_extra, logger
from . import internals
from .checks import find_unsupported_options
from .conf import PREFIX, get_app


@dataclass(frozen=True, slots=True)
class Node:
    """The sender of Celery's worker signals, in place of its worker and consumer objects."""

    app: Any
    hostname: str


def build_node_name(worker_id: str, host: str | None = None) -> str:
    """Return the name by which Celery knows a worker. The host defaults to this one."""
    return f"{worker_id}@{host or socket.gethostname()}"


def connect_receivers() -> None:
    """Connect to the queue's worker signals."""
    signals.worker_started.connect(_on_worker_started)
    signals.worker_stopping.connect(_on_worker_stopping)
    signals.worker_stopped.connect(_on_worker_stopped)
    signals.worker_process_started.connect(_on_process_started)
    signals.worker_process_stopped.connect(_on_process_stopped)


@cache
def set_up_worker(worker: str) -> Node:
    """Send Celery's startup signals in the worker's main process, and warn about options that have no effect."""
    configuration = internals.get_worker_configuration(get_app())
    node = _set_up_process(worker)
    problems = list(find_unsupported_options(node.app))
    if internals.get_worker_configuration(node.app) != configuration:
        problems.append(
            "A receiver of Celery's startup signals has changed the worker's queues or pool settings, which has no"
            " effect. Use the options of runworker, such as -Q and --concurrency."
        )
    for problem in problems:
        logger.warning("%s", problem, extra=log_extra("celery_option_ignored"))
    return node


def _on_worker_started(worker: str, **kwargs: Any) -> None:
    celery_signals.worker_ready.send(sender=set_up_worker(worker))


def _on_worker_stopping(worker: str, **kwargs: Any) -> None:
    celery_signals.worker_shutting_down.send(
        sender=build_node_name(worker), sig="SIGTERM", how="Warm", exitcode=0
    )


def _on_worker_stopped(worker: str, **kwargs: Any) -> None:
    celery_signals.worker_shutdown.send(sender=_set_up_process(worker))


def _on_process_started(worker: str, **kwargs: Any) -> None:
    node = _set_up_process(worker)
    internals.prepare_job_process(node.app)
    celery_signals.worker_process_init.send(sender=None)
    node.app.backend  # noqa: B018  # Importing its library would otherwise count toward the first task's time limit.


def _on_process_stopped(worker: str, **kwargs: Any) -> None:
    celery_signals.worker_process_shutdown.send(sender=None, pid=os.getpid(), exitcode=0)


@cache
def _set_up_process(worker_id: str) -> Node:
    node = Node(get_app(), build_node_name(worker_id))
    node.app.set_current()
    node.app.set_default()
    internals.disable_django_fixup()
    celery_signals.celeryd_init.send(sender=node.hostname, instance=node, conf=node.app.conf, options={})
    celery_signals.worker_init.send(sender=node)
    _set_up_logging(node.app)
    celery_signals.celeryd_after_setup.send(sender=node.hostname, instance=node, conf=node.app.conf)
    return node


def _set_up_logging(app: Any) -> None:
    """Send Celery's logging signals, and show the records for which the project has no handler."""
    levels = get_console_log_levels()
    level = logging.WARNING if levels is None else levels.jobs
    options = {"loglevel": level, "logfile": None, "format": app.conf.worker_log_format, "colorize": False}
    if not celery_signals.setup_logging.send(sender=None, **options):
        celery_signals.after_setup_logger.send(sender=None, logger=logging.getLogger(), **options)
        options["format"] = app.conf.worker_task_log_format
        celery_signals.after_setup_task_logger.send(
            sender=None, logger=logging.getLogger("celery.task"), **options
        )
    celery_logger = logging.getLogger("celery")
    if all(isinstance(handler, logging.NullHandler) for handler in get_log_handlers(celery_logger)):
        celery_logger.addHandler(ConsoleHandler(app))
        celery_logger.setLevel(celery_logger.level or level)
    if not logging.getLogger().handlers:
        logging.getLogger().addHandler(RootConsoleHandler(app, min(level, logging.WARNING)))
    logging.getLogger("django.tasks").addFilter(_is_about_native_task)


class ConsoleHandler(logging.StreamHandler[Any]):
    """Prints records as Celery's worker does."""

    def __init__(self, app: Any, level: int = logging.NOTSET) -> None:
        super().__init__()
        self.setLevel(level)
        self.addFilter(JobLogFilter())
        self.setFormatter(ConsoleFormatter(app))


class RootConsoleHandler(ConsoleHandler):
    """Prints the records that reach only a NullHandler, which Celery's `get_logger()` adds to every logger."""

    def handle(self, record: logging.LogRecord) -> Any:
        """Print a record, unless another handler receives it."""
        others = [each for each in get_log_handlers(logging.getLogger(record.name)) if each is not self]
        if others:
            return all(isinstance(each, logging.NullHandler) for each in others) and super().handle(record)
        fallback = logging.lastResort  # Python skips it, because this handler exists.
        return fallback is not None and record.levelno >= fallback.level and fallback.handle(record)


class ConsoleFormatter(logging.Formatter):
    """Formats records as Celery's worker does, with the task's name and ID in those from `get_task_logger()`."""

    def __init__(self, app: Any) -> None:
        super().__init__(app.conf.worker_log_format)
        self._task_formatter = TaskFormatter(app.conf.worker_task_log_format, use_color=False)

    def format(self, record: logging.LogRecord) -> str:
        """Format a record according to its logger."""
        parent = logging.getLogger(record.name).parent
        if "celery.task" in (record.name, parent and parent.name):
            return str(self._task_formatter.format(record))
        return super().format(record)


def _is_about_native_task(record: logging.LogRecord) -> bool:
    """Drop Django's records of Celery's jobs. Django 6 would email each failure to ADMINS, which Celery does not."""
    return not any(
        isinstance(arg, str) and arg.lstrip(".").startswith(f"{PREFIX}:") for arg in record.args or ()
    )
