"""Tests that a stored traceback matches Python's output and is formatted only once."""

from __future__ import annotations

import logging
import traceback
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from django.core.management import call_command

from django_pgqueue.compat import TASKS_PACKAGE
from django_pgqueue.log import logger
from django_pgqueue.models import Failure
from django_pgqueue.tracebacks import format_exception_as_text
from tests.jobs.test_reporting_logs import fail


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
    monkeypatch.setattr(logging.getLogger(TASKS_PACKAGE), "disabled", True)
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
    assert text.endswith(Failure.objects.get().traceback.rstrip())
    assert rendered == ["no such order\nand a second line"]
