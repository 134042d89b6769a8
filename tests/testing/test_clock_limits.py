"""Limits in a test: who is admitted, and when."""

from __future__ import annotations

from datetime import timedelta

import pytest

from django_pgqueue import Backoff, Rate, task
from django_pgqueue.constants import State
from django_pgqueue.models import Job, LimitState
from django_pgqueue.testing import run_jobs

pytestmark = pytest.mark.django_db
MINUTE = timedelta(minutes=1)
AT_ONCE = Backoff(base=timedelta(0), cap=timedelta(0))


@task(limit="two", concurrency=2)
def count_in_hand() -> int:
    return Job.objects.filter(state__in=(State.READY, State.RUNNING)).count()


@task(limit="one", concurrency=1, max_attempts=2, backoff=AT_ONCE)
def stumble(number: int) -> int:
    if number == 1 and not Job.objects.filter(attempts=2).exists():
        raise ValueError
    return number


@task(rate=Rate(2, per=MINUTE))
def twice_a_minute(number: int = 0) -> None: ...


@task(rate=Rate(1000, burst=3))
def fast() -> None: ...


@task(concurrency=1, rate=Rate(1, per=MINUTE, burst=5))
def with_both() -> None: ...


def enqueue(wanted: object, count: int) -> None:
    for _ in range(count):
        wanted.enqueue()  # type: ignore[attr-defined]


def test_no_more_jobs_are_in_hand_than_the_limit_allows() -> None:
    enqueue(count_in_hand, 5)
    in_hand = [attempt.value for attempt in run_jobs().done]
    assert (len(in_hand), max(in_hand)) == (5, 2)


def test_a_job_that_fails_keeps_its_place_before_later_ones() -> None:
    stumble.enqueue(1)
    stumble.enqueue(2)
    ran = run_jobs(until_idle=True)
    assert [(attempt.args, attempt.outcome) for attempt in ran] == [
        ([1], "retried"),
        ([1], "done"),
        ([2], "done"),
    ]


def test_a_rate_lets_jobs_through_as_time_is_moved() -> None:
    enqueue(twice_a_minute, 6)
    assert len(run_jobs()) == 1
    assert (
        "5 job(s) waiting. The next is blocked by the limit 'tests.testing.test_clock_limits.twice_a_minute'"
        in str(run_jobs())
    )
    assert len(run_jobs(at=MINUTE)) == 2
    assert len(run_jobs(until_idle=True)) == 3


def test_a_rate_counts_from_the_time_that_was_moved_to() -> None:
    twice_a_minute.using(run_after=timedelta(hours=1)).enqueue(1)
    enqueue(twice_a_minute, 2)
    assert len(run_jobs(at=timedelta(hours=1) - timedelta(seconds=1))) == 2
    enqueue(twice_a_minute, 2)
    assert [attempt.args for attempt in run_jobs(at=timedelta(hours=1))] == [[], [], [1]]


def test_the_speed_of_the_machine_lets_no_more_through() -> None:
    enqueue(fast, 8)
    assert len(run_jobs()) == 3
    assert not LimitState.objects.filter(
        refilled_at__year__gt=Job.objects.latest("pk").enqueued_at.year
    ).exists()
    assert len(run_jobs(at=timedelta(milliseconds=2))) == 5


def test_both_kinds_hold_at_once() -> None:
    enqueue(with_both, 7)
    assert len(run_jobs()) == 5
    assert len(run_jobs(until_idle=True, at=MINUTE)) == 1


def test_a_job_in_hand_elsewhere_holds_others_back() -> None:
    held = Job.objects.get(pk=stumble.enqueue(0).id)
    stumble.enqueue(3)
    Job.objects.filter(pk=held.pk).update(state=State.READY, queue="receipts")
    assert (
        "1 job(s) waiting. The next is blocked by the limit 'tests.testing.test_clock_limits.stumble:one'"
        in str(run_jobs(queue="default", until_idle=True, at=MINUTE))
    )
    assert [attempt.args for attempt in run_jobs()] == [[0], [3]]
