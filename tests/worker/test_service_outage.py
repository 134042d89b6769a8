"""Tests for throttling the log messages about database outages."""

import logging
from types import SimpleNamespace

import pytest
from django.db import OperationalError
from psycopg import errors

from django_pgqueue.worker import service
from django_pgqueue.worker.service import OutageTracker


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Replace OutageTracker's clock and return a one-item list containing the current time."""
    now = [1000.0]
    monkeypatch.setattr(service, "time", SimpleNamespace(monotonic=lambda: now[0]))
    return now


def events(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.event for record in caplog.records]


def test_outage_is_logged_at_start_every_30_seconds_and_on_recovery(clock, caplog) -> None:
    outage = OutageTracker()
    with caplog.at_level(logging.WARNING, "django_pgqueue"):
        for _ in range(61):
            outage.record_failure(OSError("gone"))
            clock[0] += 1
        outage.record_success()
    assert events(caplog) == ["outage"] * 3 + ["outage_over"]


def test_recurring_idle_disconnect_is_logged_hourly(clock, caplog) -> None:
    outage = OutageTracker()
    with caplog.at_level(logging.WARNING, "django_pgqueue"):
        for _ in range(1300):
            outage.record_failure(OSError("terminating connection due to idle-session timeout"))
            outage.record_success()
            clock[0] += 3
    assert events(caplog) == ["outage", "outage_over"] * 2


def test_slow_failure_is_logged_and_counts_towards_outage(clock, caplog) -> None:
    """PgBouncer holds a query while it has no server, so most of an outage can pass before the first error."""
    outage = OutageTracker()
    with caplog.at_level(logging.WARNING, "django_pgqueue"):
        for _ in range(2):
            outage.record_failure(OSError("gone"), attempt_seconds=20)
            clock[0] += 1
            outage.record_success()
    assert events(caplog) == ["outage", "outage_over"] * 2
    assert caplog.messages[-1] == "The database is available again after 21.0 s"


@pytest.mark.parametrize(("attempt_seconds", "delay"), [(0, 2), (1.5, 0.5), (10, 0.1)])
def test_long_outage_is_retried_every_two_seconds_including_failed_attempt(attempt_seconds, delay) -> None:
    outage = OutageTracker()
    delays = [outage.record_failure(OSError("gone"), attempt_seconds) for _ in range(20)]
    assert max(delays) == delays[-1] == delay


@pytest.mark.parametrize(
    ("cause", "state"),
    [
        (errors.ConnectionTimeout, "unavailable"),
        (errors.AdminShutdown, "unavailable"),
        (errors.ReadOnlySqlTransaction, "unavailable"),
        (errors.QueryCanceled, "rejecting"),
        (errors.LockNotAvailable, "rejecting"),
    ],
)
def test_database_is_only_called_unavailable_if_it_is_down_or_read_only(caplog, cause, state) -> None:
    error = OperationalError("failed")
    error.__cause__ = cause()
    OutageTracker().record_failure(error)
    assert caplog.messages[0].startswith(f"The database is {state} ")
