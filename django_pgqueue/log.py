"""The queue's loggers. Logs are for people: a handler of theirs that raises ends no job, thread or worker."""

from __future__ import annotations

import contextlib
import logging
import sys
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from django.utils.log import RequireDebugFalse, RequireDebugTrue


class _SafeLogger(logging.LoggerAdapter[logging.Logger]):
    def log(  # type: ignore[override]  # it has what the queue uses
        self,
        level: int,
        msg: object,
        *args: object,
        exc_info: Any = None,
        exc_text: str | None = None,
        extra: Mapping[str, object] | None = None,
        stacklevel: int = 1,
    ) -> None:
        """Log a record, ignoring errors. `exc_text` is the traceback of `exc_info`, if it is already formatted."""
        target = self.logger
        # Handlers call the methods of a job's exception, which may raise anything, including SystemExit.
        with contextlib.suppress(Exception if exc_info is None else BaseException):
            if not target.isEnabledFor(level):
                return
            path, number, function, _ = target.findCaller(False, stacklevel + 1)  # not this line
            if isinstance(exc_info, BaseException):
                exc_info = type(exc_info), exc_info, exc_info.__traceback__
            elif exc_info:
                exc_info = sys.exc_info()
            escaped_args = tuple(map(_escape_log_argument, args))
            record = target.makeRecord(
                target.name, level, path, number, msg, escaped_args, exc_info or None, function, extra
            )
            if exc_text is not None and _uses_default_traceback_format(target):
                record.exc_text = exc_text.removesuffix("\n")  # as `logging` has it
            target.handle(record)


logger = _SafeLogger(logging.getLogger("django_pgqueue"))
# A line for each job that is done: of its own, so that it can be turned off where there are many.
jobs_logger = _SafeLogger(logging.getLogger("django_pgqueue.jobs"))


def escape_unprintable(text: str) -> str:
    """Return the text with whatever could end its line, or rewrite it on a terminal, as its escape sequence.

    A row written in SQL may hold anything, and would forge lines.
    """
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)


def _escape_log_argument(value: object) -> object:
    if type(value) in _NUMBERS:
        return value
    if isinstance(value, str | BaseException):
        return escape_unprintable(str(value))
    if isinstance(value, Mapping):  # of names in the text
        return {name: _escape_log_argument(item) for name, item in value.items()}
    return value


_NUMBERS = (int, float)  # asked first: most values are, and a look whether one is a Mapping takes long
_FIELDS = ("job_id", "generation", "task", "queue", "worker")


def log_extra(event: str, job: object = None) -> dict[str, Any]:
    """Return the `extra` of a line: its event, and whose job it is about (a lease, say); never a payload."""
    extra: dict[str, Any] = {"event": event}
    for name in _FIELDS:
        value = getattr(job, name, None)
        if value is not None:
            extra[name] = escape_unprintable(value) if isinstance(value, str) else value
    return extra


def _iter_handlers(target: logging.Logger) -> Iterator[logging.Handler]:
    """Give the handlers that a line of this logger reaches."""
    current: logging.Logger | None = target
    while current is not None:
        yield from current.handlers
        current = current.parent if current.propagate else None


def _uses_default_traceback_format(target: logging.Logger) -> bool:
    """Return whether every handler writes tracebacks as Python does: a project's own formatter may hide something."""
    return all(
        handler.formatter is None
        or type(handler.formatter).formatException is logging.Formatter.formatException
        for handler in _iter_handlers(target)
    )


def would_be_logged(target: logging.Logger, level: int) -> bool:
    """Return whether a line at `level` would reach a handler that lets it through.

    Django's default handlers are filtered by DEBUG: without this look at them, each job of a production worker
    would pay for log records that nobody ever sees.
    """
    if not target.isEnabledFor(level):
        return False
    handler = None
    for handler in _iter_handlers(target):
        if level >= handler.level and all(map(_filter_may_accept, handler.filters)):
            return True
    return handler is None and level >= logging.WARNING  # the handler of last resort


_DUMMY_RECORD = logging.makeLogRecord({})  # the filters by DEBUG do not look at it


def _filter_may_accept(item: object) -> bool:
    """Return whether a handler's filter may let a record through; only the filters by DEBUG say so beforehand."""
    return not isinstance(item, RequireDebugTrue | RequireDebugFalse) or bool(item.filter(_DUMMY_RECORD))


class LogLevels(NamedTuple):
    """From which level on the lines of a worker are shown, and those of `jobs_logger`."""

    worker: int
    jobs: int


class _ConsoleHandler(logging.StreamHandler[Any]):
    """Shows the lines of a worker whose project has configured no handler for them."""


def enable_console_logging(levels: LogLevels) -> None:
    """Write the queue's lines to stderr if the project has configured no handler for them."""
    if logger.logger.hasHandlers():
        return
    console = _ConsoleHandler()
    console.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
    logger.logger.addHandler(console)
    logger.setLevel(levels.worker)
    jobs_logger.setLevel(levels.jobs)


def get_console_log_levels() -> LogLevels | None:
    """Return what `show` was told, for a child process; None if the project's own handlers are used."""
    if any(isinstance(handler, _ConsoleHandler) for handler in logger.logger.handlers):
        return LogLevels(logger.logger.level, jobs_logger.logger.level)
    return None
