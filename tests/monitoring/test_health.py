"""What a queue's numbers say of it."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from django_pgqueue.monitoring.health import (
    QueueHealth,
    QueueOverview,
    Severity,
    Thresholds,
    classify_queue_health,
    find_queue_problems,
    find_worker_problems,
)
from django_pgqueue.monitoring.stats import RecentStats
from django_pgqueue.monitoring.status import MAX_COUNTED_JOBS, QueueStatus, WorkerHealth, WorkerStatus

NOW = datetime(2026, 3, 4, 5, 6, tzinfo=UTC)
HOUR, MINUTE, SECOND = timedelta(hours=1), timedelta(minutes=1), timedelta(seconds=1)


def worker(**given: Any) -> WorkerStatus:
    told: dict[str, Any] = {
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
    return WorkerStatus(**{**told, **given})


def status(**given: Any) -> QueueStatus:
    told: dict[str, Any] = {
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
    return QueueStatus(**{**told, **given})


def judged(
    queue: QueueStatus, *, workers: Any = None, claimed: timedelta | None = None, **limits: Any
) -> QueueHealth:
    lately = RecentStats(period=HOUR, claimed_at=None if claimed is None else NOW - claimed)
    processes = [worker()] if workers is None else workers
    return classify_queue_health(
        queue, recent_stats=lately, workers=processes, thresholds=Thresholds(**limits)
    )[0]


@pytest.mark.parametrize(
    "numbers, health",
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
def test_a_queue_with_a_worker(numbers: dict[str, Any], health: QueueHealth) -> None:
    assert judged(status(**numbers), claimed=SECOND) == health


def test_a_queue_is_stuck_once_nothing_is_claimed_from_it_while_jobs_are_due() -> None:
    waits = status(ready=5, oldest_due_age=6 * MINUTE)
    assert judged(waits, claimed=2 * MINUTE) == QueueHealth.BEHIND
    assert judged(waits, claimed=7 * MINUTE) == QueueHealth.STUCK
    assert judged(waits, claimed=None) == QueueHealth.STUCK
    assert judged(waits, claimed=None, stuck_after=10 * MINUTE) == QueueHealth.BEHIND


@pytest.mark.parametrize(
    "other",
    [
        {"queues": ("reports",)},
        {"excluded": ("emails",)},
        {"health": WorkerHealth.DEAD},
        {"health": WorkerHealth.DRAINING},
    ],
)
def test_nobody_serves_a_queue_whose_jobs_no_living_worker_takes(other: dict[str, Any]) -> None:
    expired = {"running": 1, "expired": 1, "expired_for": SECOND}
    for waits in ({"ready": 1}, {"scheduled": 1, "overdue": 1}, {"blocked": 1}, expired):
        assert judged(status(**waits), workers=[worker(**other)]) == QueueHealth.UNSERVED
    assert judged(status(), workers=[worker(**other)]) == QueueHealth.IDLE


def test_what_was_not_counted_to_its_end_is_not_told_as_a_number() -> None:
    many = status(running=MAX_COUNTED_JOBS + 1)
    _, reason = classify_queue_health(
        many, recent_stats=RecentStats(period=HOUR), workers=[worker()], thresholds=Thresholds()
    )
    assert reason == f"0 due, {MAX_COUNTED_JOBS}+ running"


def test_jobs_for_later_and_those_that_a_draining_worker_runs_need_no_other_worker() -> None:
    assert judged(status(scheduled=1), workers=[]) == QueueHealth.IDLE
    assert judged(status(running=1), workers=[worker(health=WorkerHealth.DRAINING)]) == QueueHealth.BUSY


def overview_of(found: QueueStatus, *workers: WorkerStatus) -> QueueOverview:
    lately = RecentStats(period=HOUR, claimed_at=NOW)
    health, reason = classify_queue_health(
        found, recent_stats=lately, workers=workers, thresholds=Thresholds()
    )
    return QueueOverview(
        status=found, five_minutes=lately, hour=lately, served_by=(), health=health, reason=reason
    )


@pytest.mark.parametrize("workers", [[], [worker(queues=("reports",))]], ids=["none", "others"])
def test_a_queue_that_nobody_serves_is_critical_only_once_a_job_has_waited(workers: Any) -> None:
    """Else each restart of the only worker would wake somebody."""
    for waits, severity in ((SECOND, Severity.WARNING), (2 * MINUTE, Severity.CRITICAL)):
        found = overview_of(status(ready=2, oldest_due_age=waits), *workers)
        (problem,) = find_queue_problems([found], workers, Thresholds())
        assert problem.severity == severity
    assert found.reason.endswith("; 2 jobs are due, the oldest for 2 min 0 s")


def test_the_queue_that_is_latest_is_the_first_problem() -> None:
    late = [
        overview_of(status(name=str(minutes), ready=1, oldest_due_age=minutes * MINUTE), worker())
        for minutes in (7, 9, 8)
    ]
    assert [problem.subject for problem in find_queue_problems(late, [worker()], Thresholds())] == [
        "9",
        "8",
        "7",
    ]


def test_a_dead_worker_is_a_problem_for_as_long_as_others_have_not_made_up_for_it() -> None:
    ages = (MINUTE, 20 * MINUTE, 2 * HOUR)
    dead = [worker(id=str(ago), seen_at=NOW - ago, health=WorkerHealth.DEAD) for ago in ages]
    (problem,) = find_worker_problems(dead, NOW, has_orphaned_jobs=False)
    assert problem.text == "1 worker stopped sending heartbeats 1 min 0 s ago: 0:01:00"
    assert problem.hint == "check the worker's log and host; it has no jobs left to reclaim"
    assert not [*find_worker_problems(dead[1:], NOW, has_orphaned_jobs=False)]
    (problem,) = find_worker_problems(dead[1:], NOW, has_orphaned_jobs=True)
    assert problem.subject == "0:20:00"
    assert problem.hint.startswith(
        "check the worker's log and host; its jobs will be reclaimed when their leases expire"
    )


def test_a_job_that_waits_for_a_slot_is_behind_and_not_stuck() -> None:
    waits = {"ready": 1, "running": 4, "oldest_due_age": 6 * MINUTE}
    full = worker(running=4)
    assert judged(status(**waits), workers=[full]) == QueueHealth.BEHIND
    assert judged(status(**waits, concurrency=4)) == QueueHealth.BEHIND
    assert judged(status(**waits, concurrency=5), workers=[full, worker()]) == QueueHealth.STUCK


def test_a_pause_says_whose_it_is_and_for_how_long() -> None:
    pause = {
        "has_pause": True,
        "paused_at": NOW - HOUR,
        "resume_at": NOW + MINUTE,
        "paused_by": "anna",
    }
    own = overview_of(status(**pause)).reason
    assert own == "by anna, 1 h 0 min ago, for another 1 min 0 s"
    every = status(name="*", **pause)
    _, reason = classify_queue_health(
        status(are_all_paused=True),
        recent_stats=RecentStats(period=HOUR),
        workers=(),
        thresholds=Thresholds(),
        wildcard_status=every,
    )
    assert reason == f"every queue is paused, {own}"
