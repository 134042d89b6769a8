"""Tests for classifying queue health and detecting problems."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from django_pgqueue.conf import Thresholds
from django_pgqueue.monitoring.health import Severity, find_queue_problems, find_worker_problems
from django_pgqueue.monitoring.queue_health import QueueHealth, QueueOverview, classify_queue_health
from django_pgqueue.monitoring.queues import QueueStatus
from django_pgqueue.monitoring.stats import RecentQueueStats
from django_pgqueue.monitoring.workers import WorkerHealth, WorkerStatus

NOW = datetime(2026, 3, 4, 5, 6, tzinfo=UTC)
HOUR, MINUTE, SECOND = timedelta(hours=1), timedelta(minutes=1), timedelta(seconds=1)


def make_worker(**overrides: Any) -> WorkerStatus:
    defaults: dict[str, Any] = {
        "id": "w",
        "host": "h",
        "pid": 1,
        "queues": ("*",),
        "excluded": (),
        "concurrency": 4,
        "running": 0,
        "started_at": NOW,
        "seen_at": NOW,
        "health": WorkerHealth.ALIVE,
    }
    return WorkerStatus(**{**defaults, **overrides})


def make_status(**overrides: Any) -> QueueStatus:
    defaults: dict[str, Any] = {
        "name": "emails",
        "has_pause": False,
        "paused_at": None,
        "resume_at": None,
        "paused_by": "",
        "concurrency": None,
        "ready": 0,
        "running": 0,
        "scheduled": 0,
        "blocked": 0,
        "expired": 0,
        "expired_for": None,
        "overdue": 0,
        "oldest_due_age": None,
        "are_all_paused": False,
        "at": NOW,
    }
    return QueueStatus(**{**defaults, **overrides})


def classify(
    queue: QueueStatus, *, workers: Any = None, claimed: timedelta | None = None, **limits: Any
) -> QueueHealth:
    recent_stats = RecentQueueStats(period=HOUR, claimed_at=None if claimed is None else NOW - claimed)
    processes = [make_worker()] if workers is None else workers
    return classify_queue_health(
        queue, recent_stats=recent_stats, workers=processes, thresholds=Thresholds(**limits)
    )[0]


@pytest.mark.parametrize(
    "counts, health",
    [
        ({}, QueueHealth.IDLE),
        ({"scheduled": 3}, QueueHealth.IDLE),
        ({"running": 1}, QueueHealth.BUSY),
        ({"ready": 5, "oldest_due_age": SECOND}, QueueHealth.BUSY),
        ({"ready": 5, "oldest_due_age": 61 * SECOND}, QueueHealth.BEHIND),
        ({"scheduled": 5, "overdue": 5, "oldest_due_age": 61 * SECOND}, QueueHealth.BEHIND),
        ({"running": 1, "expired": 1, "expired_for": 59 * SECOND}, QueueHealth.BUSY),
        ({"running": 1, "expired": 1, "expired_for": 61 * SECOND}, QueueHealth.STUCK),
        ({"ready": 5, "oldest_due_age": HOUR, "has_pause": True}, QueueHealth.PAUSED),
        ({"ready": 5, "oldest_due_age": HOUR, "are_all_paused": True}, QueueHealth.PAUSED),
    ],
)
def test_health_of_queue_with_workers_depends_on_job_counts_and_ages(
    counts: dict[str, Any], health: QueueHealth
) -> None:
    assert classify(make_status(**counts), claimed=SECOND) == health


def test_queue_is_reported_as_stuck_if_due_jobs_are_not_being_claimed() -> None:
    waits = make_status(ready=5, oldest_due_age=6 * MINUTE)
    assert classify(waits, claimed=2 * MINUTE) == QueueHealth.BEHIND
    assert classify(waits, claimed=7 * MINUTE) == QueueHealth.STUCK
    assert classify(waits, claimed=None) == QueueHealth.STUCK
    assert classify(waits, claimed=None, stuck_after=10 * MINUTE) == QueueHealth.BEHIND


@pytest.mark.parametrize(
    "other",
    [
        {"queues": ("reports",)},
        {"excluded": ("emails",)},
        {"health": WorkerHealth.DEAD},
        {"health": WorkerHealth.DRAINING},
    ],
)
def test_queue_is_reported_as_unserved_when_no_live_worker_processes_it(other: dict[str, Any]) -> None:
    expired = {"running": 1, "expired": 1, "expired_for": SECOND}
    for waits in ({"ready": 1}, {"scheduled": 1, "overdue": 1}, {"blocked": 1}, expired):
        assert classify(make_status(**waits), workers=[make_worker(**other)]) == QueueHealth.UNSERVED
    assert classify(make_status(), workers=[make_worker(**other)]) == QueueHealth.IDLE


def test_large_count_is_shown_in_full() -> None:
    many = make_status(running=100_001)
    _, reason = classify_queue_health(
        many, recent_stats=RecentQueueStats(period=HOUR), workers=[make_worker()], thresholds=Thresholds()
    )
    assert reason == "0 due, 100,001 running"


def test_queue_without_workers_is_healthy_if_no_jobs_are_due() -> None:
    assert classify(make_status(scheduled=1), workers=[]) == QueueHealth.IDLE
    assert (
        classify(make_status(running=1), workers=[make_worker(health=WorkerHealth.DRAINING)])
        == QueueHealth.BUSY
    )


def make_overview(found: QueueStatus, *workers: WorkerStatus) -> QueueOverview:
    recent_stats = RecentQueueStats(period=HOUR, claimed_at=NOW)
    health, reason = classify_queue_health(
        found, recent_stats=recent_stats, workers=workers, thresholds=Thresholds()
    )
    return QueueOverview(
        status=found, five_minutes=recent_stats, hour=recent_stats, served_by=(), health=health, reason=reason
    )


@pytest.mark.parametrize("workers", [[], [make_worker(queues=("reports",))]], ids=["none", "others"])
def test_queue_without_workers_becomes_critical_when_jobs_wait_too_long(workers: Any) -> None:
    """Otherwise, every restart of the only worker would trigger an alert."""
    for waits, severity in ((SECOND, Severity.WARNING), (2 * MINUTE, Severity.CRITICAL)):
        found = make_overview(make_status(ready=2, oldest_due_age=waits), *workers)
        (problem,) = find_queue_problems([found], workers, Thresholds(), using="default")
        assert problem.severity == severity
    assert found.reason.endswith("; 2 jobs are due, the oldest for 2 min 0 s")


def test_queue_problems_are_ordered_by_longest_wait() -> None:
    late = [
        make_overview(make_status(name=str(minutes), ready=1, oldest_due_age=minutes * MINUTE), make_worker())
        for minutes in (7, 9, 8)
    ]
    problems = find_queue_problems(late, [make_worker()], Thresholds(), using="default")
    assert [problem.subject for problem in problems] == [
        "9",
        "8",
        "7",
    ]


def test_dead_worker_warning_lasts_longer_if_it_left_running_jobs() -> None:
    ages = (MINUTE, 20 * MINUTE, 2 * HOUR)
    dead = [make_worker(id=str(ago), seen_at=NOW - ago, health=WorkerHealth.DEAD) for ago in ages]
    (problem,) = find_worker_problems(dead, NOW, has_orphaned_jobs=False)
    assert problem.text == "1 worker stopped sending heartbeats 1 min 0 s ago: 0:01:00"
    assert problem.hint == "check the worker's log and host; no running jobs are assigned to this worker"
    assert not [*find_worker_problems(dead[1:], NOW, has_orphaned_jobs=False)]
    (problem,) = find_worker_problems(dead[1:], NOW, has_orphaned_jobs=True)
    assert problem.subject == "0:20:00"
    assert problem.hint.startswith(
        "check the worker's log and host; its jobs will be reclaimed when their leases expire"
    )


def test_fully_busy_queue_is_not_reported_as_stuck() -> None:
    waits = {"ready": 1, "running": 4, "oldest_due_age": 6 * MINUTE}
    full = make_worker(running=4)
    assert classify(make_status(**waits), workers=[full]) == QueueHealth.BEHIND
    assert classify(make_status(**waits, concurrency=4)) == QueueHealth.BEHIND
    assert classify(make_status(**waits, concurrency=5), workers=[full, make_worker()]) == QueueHealth.STUCK


def test_pause_reason_includes_actor_and_duration() -> None:
    pause = {
        "has_pause": True,
        "paused_at": NOW - HOUR,
        "resume_at": NOW + MINUTE,
        "paused_by": "anna",
    }
    own = make_overview(make_status(**pause)).reason
    assert own == "by anna, 1 h 0 min ago, for another 1 min 0 s"
    every = make_status(name="*", **pause)
    _, reason = classify_queue_health(
        make_status(are_all_paused=True),
        recent_stats=RecentQueueStats(period=HOUR),
        workers=(),
        thresholds=Thresholds(),
        wildcard_status=every,
    )
    assert reason == f"every queue is paused, {own}"
