"""Tests for throttling the log messages about database outages."""

from __future__ import annotations

import logging
from types import SimpleNamespace

import pytest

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
