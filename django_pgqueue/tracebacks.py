"""Format the exceptions of tasks as text that PostgreSQL can store, for the worker's failures and log records."""

import os
import re
import sys
import traceback
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import dropwhile
from traceback import FrameSummary
from types import FrameType
from typing import Any

from .exceptions import UnsupportedType
from .serialization import get_class_path, sanitize_text

UNRENDERABLE = "<could not be rendered>"
MAX_MESSAGE_CHARS = 4_000
MAX_TRACEBACK_CHARS = 40_000
CANCELLATION_CLASSES = ("django_pgqueue.exceptions.JobCancelled", "asyncio.exceptions.CancelledError")
_PACKAGE_PREFIX = os.path.dirname(__file__) + os.sep
_STDLIB_PREFIX = os.path.dirname(traceback.__file__) + os.sep
# The lines that start a traceback and a frame, except those of an exception group's members.
_TRACEBACK_START = re.compile(
    r"^(?:  \+ Exception Group )?Traceback \(most recent call last\):$", re.MULTILINE
)
_FRAME = re.compile(r'^(?:  \| )?  File "(.+)", line (\d+)', re.MULTILINE)
# A stored traceback may come from another Python installation. Cython frames, such as psycopg's, have relative paths.
_LIBRARY_PATH = re.compile(r"(site|dist)-packages|/lib(64)?/python3|^<|\.pyx$")
# This frame only imports the task. If the task was renamed, the traceback has no other frame.
_IMPORT_STRING_PATH = re.compile(r"django[/\\]utils[/\\]module_loading\.py$")


@dataclass(frozen=True, slots=True, kw_only=True)
class FormattedException:
    """An exception's class name, message and traceback, as text that PostgreSQL can store."""

    exception_class: str
    message: str
    traceback: str
    location: str = ""  # The file and line that raised the exception, for the log. Empty if unknown.
    is_fallback: bool = False  # Whether formatting the exception raised an error.


def format_exception_as_text(error: BaseException, stack: Sequence[FrameSummary] = ()) -> FormattedException:
    """Convert an exception to length-limited text that PostgreSQL can store. Never raises.

    The traceback omits the worker's frames that lead to the task. The exception itself is not changed.
    If the traceback cannot be formatted, a plain list of frames is used, without chained exceptions or notes.
    `stack`, if given, replaces the frames that raised the exception.
    """
    # django.tasks records an unsupported type as a TypeError.
    recorded = TypeError() if issubclass(type(error), UnsupportedType) else error
    name = _render_text_or_placeholder(lambda: get_class_path(recorded), 500)
    message = _render_text_or_placeholder(lambda: str(error), MAX_MESSAGE_CHARS)
    text = _render_text_or_placeholder(lambda: _format_traceback(error, stack), MAX_TRACEBACK_CHARS)
    is_fallback = UNRENDERABLE in (name, message, text)
    if text == UNRENDERABLE:
        text = _render_text_or_placeholder(
            lambda: f"{format_plain_stack(error)}{name}: {message}\n", MAX_TRACEBACK_CHARS
        )
    location = _render_text_or_placeholder(lambda: _locate_exception(error, stack), MAX_MESSAGE_CHARS)
    return FormattedException(
        exception_class=name,
        message=message,
        traceback=text,
        location=location,
        is_fallback=is_fallback,
    )


def _format_traceback(error: BaseException, stack: Sequence[FrameSummary]) -> str:
    """Format an exception as Python does, but trim its stack and those of its chained and grouped exceptions."""
    summary = traceback.TracebackException.from_exception(error, compact=True)
    summary.stack[:] = stack or summary.stack
    pending = [(summary, False)]
    while pending:
        current, is_cancellation = pending.pop()
        del current.stack[: _count_leading_worker_frames([frame.filename for frame in current.stack])]
        is_cancellation |= next(current.format_exception_only()).startswith(CANCELLATION_CLASSES)
        if is_cancellation:  # Omit this package's frames, which only delivered it, here and in its causes.
            current.stack[:] = [f for f in current.stack if not f.filename.startswith(_PACKAGE_PREFIX)]
        related = (current.__cause__, current.__context__, *(current.exceptions or ()))
        pending += [(each, is_cancellation) for each in related if each]
    return "".join(summary.format())


def get_thread_frames(thread_id: int | None) -> list[FrameType]:
    """Return the frames that a thread is running, outermost first, or an empty list if there is no such thread."""
    innermost = sys._current_frames().get(thread_id or 0)
    return [frame for frame, _line in traceback.walk_stack(innermost)][::-1] if innermost else []


def extract_task_stack(frames: Sequence[FrameType], *, below: str) -> list[FrameSummary]:
    """Summarize the frames that code in the directory `below` has called, except for the worker's own.

    The summaries keep no local variables alive, and read their source lines only when they are formatted.
    """
    called = dropwhile(lambda frame: not frame.f_code.co_filename.startswith(below), frames)
    return [
        FrameSummary(frame.f_code.co_filename, frame.f_lineno, frame.f_code.co_name, lookup_line=False)
        for frame in dropwhile(lambda frame: _is_worker_file(frame.f_code.co_filename), called)
        if not frame.f_code.co_filename.startswith(_PACKAGE_PREFIX)
    ]


def _count_leading_worker_frames(paths: list[str]) -> int:
    """Return the number of frames before the first that is not the worker's, or 0 if all frames are the worker's."""
    return next((index for index, path in enumerate(paths) if not _is_worker_file(path)), 0)


def _is_worker_file(path: str) -> bool:
    """Return whether a source file belongs to this package, asgiref, Celery or the standard library."""
    if path.startswith(_STDLIB_PREFIX):
        # The directory can also contain site-packages.
        name = path.removeprefix(_STDLIB_PREFIX).partition(os.sep)[0].removesuffix(".py")
        if name in sys.stdlib_module_names:
            return True
    packages = (sys.modules.get(name) for name in (__package__, "asgiref", "celery"))
    prefixes = (directory + os.sep for package in packages for directory in getattr(package, "__path__", ()))
    return path.startswith(("<frozen ", *prefixes))


def _locate_exception(error: BaseException, stack: Sequence[FrameSummary]) -> str:
    """Return the file and line that raised an exception, or an empty string if only the worker's code was involved."""
    entries = traceback.walk_tb(get_raw_exception_attribute(error, "__traceback__"))
    frames = [(frame.filename, str(frame.lineno)) for frame in stack]
    frames = frames or [(frame.f_code.co_filename, str(line)) for frame, line in entries]
    return ", line ".join(_choose_task_line(frames) or ())


def find_task_line(text: str) -> tuple[str, str] | None:
    """Return the file and line that the worker's log names for the exception in a stored traceback."""
    return _choose_task_line(_FRAME.findall(_TRACEBACK_START.split(text)[-1]))


def _choose_task_line(frames: list[tuple[str, str]]) -> tuple[str, str] | None:
    """Return the project's last frame or, if the project is installed like a library, the task's, which is first."""
    frames = [
        each for each in frames if not (_is_worker_file(each[0]) or _IMPORT_STRING_PATH.search(each[0]))
    ]
    in_project = [frame for frame in frames if not _LIBRARY_PATH.search(frame[0])]
    return next(iter(in_project[-1:] or frames), None)


def _render_text_or_placeholder(render: Any, limit: int) -> str:
    try:
        return sanitize_text(str.__str__(render()), limit)
    except BaseException:  # A custom __str__() can raise anything, but the outcome must still be saved.
        return UNRENDERABLE


def get_loggable_exception(
    error: BaseException | None, text: FormattedException | None
) -> BaseException | None:
    """Return `error` for logging, or a substitute if an earlier attempt to format it failed.

    `text` is the result of that attempt. The substitute is a RuntimeError with the same traceback, which log
    handlers can format without failing.
    """
    if error is None or text is None or not text.is_fallback:
        return error
    placeholder = RuntimeError(f"{text.exception_class}: {text.message}")
    return placeholder.with_traceback(get_raw_exception_attribute(error, "__traceback__"))


def get_raw_exception_attribute(error: BaseException, name: str) -> Any:
    """Read an exception's `__traceback__`, `__cause__` or `__context__`, ignoring subclass overrides."""
    return getattr(BaseException, name).__get__(error)


def get_exception_group_members(error: BaseException) -> tuple[BaseException, ...]:
    """Return the exceptions in an exception group, or an empty tuple if `error` is not a group.

    A subclass's override of the `exceptions` attribute is ignored, because it could raise an error.
    """
    descriptor: Any = BaseExceptionGroup.exceptions
    return descriptor.__get__(error) if issubclass(type(error), BaseExceptionGroup) else ()


def format_plain_stack(error: BaseException) -> str:
    """Format a minimal traceback with only the file, line number and function of each frame.

    This is the fallback if normal formatting fails. It reads no source files and calls none of the
    exception's methods.
    """
    frames = list(traceback.walk_tb(get_raw_exception_attribute(error, "__traceback__")))
    start = _count_leading_worker_frames([frame.f_code.co_filename for frame, _line in frames])
    return "Traceback (most recent call last):\n" + "".join(
        f'  File "{frame.f_code.co_filename}", line {line}, in {frame.f_code.co_name}\n'
        for frame, line in frames[start:]
    )
