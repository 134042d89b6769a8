"""Tests that a stored traceback matches Python's output, starts at the task, and is formatted only once."""

import asyncio
import logging
import os
import traceback
from collections.abc import Callable, Iterator
from typing import Any

import asgiref
import pytest
from django.core.management import call_command

import django_pgqueue
from django_pgqueue import task
from django_pgqueue.log import logger
from django_pgqueue.models import Failure
from django_pgqueue.text.formatting import format_duration
from django_pgqueue.tracebacks import format_exception_as_text, format_plain_stack


@task(max_attempts=1)
def fail() -> None:
    raise LookupError("no such order\nand a second line")


def raise_at_depth(depth: int) -> None:
    if depth:
        raise_at_depth(depth - 1)
    raise LookupError("at the bottom")


def raise_with_context() -> None:
    try:
        raise_at_depth(2)
    except LookupError:
        raise ValueError("while that was handled")  # noqa: B904


def capture_exception(raises: Callable[[], object]) -> BaseException:
    try:
        raises()
    except BaseException as error:
        return error
    raise AssertionError("nothing was raised")


def test_traceback_matches_standard_python_output() -> None:
    error = capture_exception(raise_with_context)
    assert format_exception_as_text(error).traceback == "".join(traceback.format_exception(error))


STDLIB = os.path.dirname(traceback.__file__)


def catch_in_file(path: str, function: Callable[[], object]) -> BaseException:
    """Return the function's exception, with a traceback that starts in the file at `path`."""
    scope: dict[str, Any] = {"function": function}
    exec(compile("try: function()\nexcept Exception as error: caught = error", path, "exec"), scope)
    return scope["caught"]  # type: ignore[no-any-return]


@pytest.mark.parametrize(
    ("path", "is_kept"),
    [
        (asyncio.__file__, False),
        (traceback.__file__, False),
        ("<frozen importlib._bootstrap>", False),
        (asgiref.__file__, False),
        (django_pgqueue.__file__, False),
        (f"{STDLIB}/site-packages/shop/tasks.py", True),
        (f"{django_pgqueue.__path__[0]}_extras/tasks.py", True),
        ("/srv/shop/celery/tasks.py", True),
        ("/srv/calendar/tasks.py", True),
    ],
)
def test_only_the_workers_leading_frames_are_omitted(path: str, is_kept: bool) -> None:
    error = catch_in_file(path, raise_with_context)
    for text in (format_exception_as_text(error).traceback, format_plain_stack(error)):
        assert (path in text, "in raise_with_context" in text) == (is_kept, True)
    assert traceback.extract_tb(error.__traceback__)[0].filename == path


def test_all_frames_are_kept_if_all_are_the_workers() -> None:
    error = catch_in_file(django_pgqueue.__file__, asyncio.current_task)
    assert format_exception_as_text(error).traceback == "".join(traceback.format_exception(error))


def test_chained_and_grouped_exceptions_are_trimmed() -> None:
    cause, context, member = (catch_in_file(asgiref.__file__, lambda: raise_at_depth(0)) for _ in range(3))
    group = ExceptionGroup("several", [member])  # type: ignore[type-var]
    group.__cause__, member.__context__ = cause, context
    text = format_exception_as_text(group).traceback
    assert (text.count("in raise_at_depth"), asgiref.__file__ in text) == (3, False)


@task(max_attempts=1, transactional=True)
def fail_in_transaction() -> None:
    raise LookupError


@task(max_attempts=1)
async def fail_in_thread() -> None:
    await asyncio.to_thread(raise_at_depth, 0)


@pytest.mark.compat
@pytest.mark.django_db(transaction=True)
def test_stored_traceback_starts_at_the_task_and_keeps_later_frames() -> None:
    jobs = fail_in_transaction.enqueue(), fail_in_thread.enqueue()
    call_command("runworker", "--batch", verbosity=0)
    first, second = (Failure.objects.get(job_id=job.id).traceback for job in jobs)
    assert first.splitlines()[1].endswith("in fail_in_transaction")
    assert second.splitlines()[1].endswith("in fail_in_thread")
    assert "in to_thread" in second


class RedactingFormatter(logging.Formatter):
    """A formatter that hides tracebacks, as a project might to keep secrets out of its logs."""

    def formatException(self, info: object) -> str:
        return "a traceback"


class RecordingHandler(logging.Handler):
    """A log handler that stores the last record and its formatted text."""

    def emit(self, record: logging.LogRecord) -> None:
        self.seen = record, self.format(record)


@pytest.mark.parametrize(
    "formatter", [None, logging.Formatter(), RedactingFormatter()], ids=["none", "default", "custom"]
)
def test_logging_reuses_the_already_rendered_traceback(
    monkeypatch: pytest.MonkeyPatch, formatter: logging.Formatter | None
) -> None:
    error = capture_exception(lambda: raise_at_depth(1))
    rendered = format_exception_as_text(error).traceback
    handler = RecordingHandler()
    handler.setFormatter(formatter)
    logger.logger.addHandler(handler)
    with monkeypatch.context() as patch:
        patch.setattr(traceback, "print_exception", None)  # Prevent logging from rendering it again.
        logger.error("It failed", exc_info=error, exc_text=rendered)
    logger.logger.removeHandler(handler)
    record, text = handler.seen
    assert record.exc_info == (LookupError, error, error.__traceback__)  # for Sentry
    expected = "a traceback" if isinstance(formatter, RedactingFormatter) else rendered.rstrip()
    assert text == f"It failed\n{expected}"
    assert record.pathname == __file__


@pytest.mark.django_db(transaction=True)
def test_traceback_is_rendered_once_for_failure_row_and_log(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Rendering a traceback can take longer than running a short job."""
    monkeypatch.setattr(logging.getLogger("django.tasks"), "disabled", True)
    rendered: list[str] = []
    render = traceback.TracebackException.format

    def count(self: traceback.TracebackException, **kwargs: Any) -> Iterator[str]:
        rendered.append(str(self))
        return render(self, **kwargs)

    monkeypatch.setattr(traceback.TracebackException, "format", count)
    handler = RecordingHandler()
    logger.logger.addHandler(handler)
    fail.enqueue()
    call_command("runworker", "--batch", verbosity=0)
    logger.logger.removeHandler(handler)
    _, text = handler.seen
    stored = Failure.objects.get().traceback.rstrip()
    assert text.endswith(stored.replace("\nand a second line", "\n    and a second line"))
    assert rendered == ["no such order\nand a second line"]


def test_error_after_a_cancellation_keeps_the_frames_of_the_package() -> None:
    with pytest.raises(AttributeError) as caught:
        try:
            raise asyncio.CancelledError
        finally:
            format_duration(None)
    assert "in format_duration" in format_exception_as_text(caught.value).traceback
