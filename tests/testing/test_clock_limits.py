"""Tests for concurrency and rate limits under the simulated clock of run_jobs()."""

from datetime import timedelta

import pytest

from django_pgqueue import Backoff, Rate, task
from django_pgqueue.constants import State
from django_pgqueue.models import Job, LimitState
from django_pgqueue.testing import run_jobs
from tests.testing.tasks import twice_a_minute

pytestmark = pytest.mark.django_db
MINUTE = timedelta(minutes=1)
NO_BACKOFF = Backoff(base=timedelta(0), cap=timedelta(0))


@task(limit="two", concurrency=2)
def count_active_jobs() -> int:
    return Job.objects.filter(state__in=(State.READY, State.RUNNING)).count()


@task(limit="one", concurrency=1, max_attempts=2, backoff=NO_BACKOFF)
def flaky(number: int) -> int:
    if number == 1 and not Job.objects.filter(attempts=2).exists():
        raise ValueError
    return number


@task(rate=Rate(1000, burst=3))
def fast() -> None: ...


@task(concurrency=1, rate=Rate(1, per=MINUTE, burst=5))
def with_concurrency_and_rate() -> None: ...


def enqueue_repeatedly(task_to_enqueue: object, count: int) -> None:
    for _ in range(count):
        task_to_enqueue.enqueue()  # type: ignore[attr-defined]


def test_active_jobs_never_exceed_concurrency_limit() -> None:
    enqueue_repeatedly(count_active_jobs, 5)
    active_counts = [attempt.value for attempt in run_jobs().done]
    assert (len(active_counts), max(active_counts)) == (5, 2)


def test_retried_job_runs_before_later_blocked_jobs() -> None:
    flaky.enqueue(1)
    flaky.enqueue(2)
    attempts = run_jobs(until_idle=True)
    assert [(attempt.args, attempt.outcome) for attempt in attempts] == [
        ([1], "retried"),
        ([1], "done"),
        ([2], "done"),
    ]


def test_rate_limit_unblocks_jobs_as_simulated_time_advances() -> None:
    enqueue_repeatedly(twice_a_minute, 6)
    assert len(run_jobs()) == 1
    assert "5 job(s) waiting. The next is blocked by the limit 'tests.testing.tasks.twice_a_minute'" in str(
        run_jobs()
    )
    assert len(run_jobs(at=MINUTE)) == 2
    assert len(run_jobs(until_idle=True)) == 3


def test_rate_limit_refills_from_simulated_time() -> None:
    twice_a_minute.using(run_after=timedelta(hours=1)).enqueue(1)
    enqueue_repeatedly(twice_a_minute, 2)
    assert len(run_jobs(at=timedelta(hours=1) - timedelta(seconds=10))) == 2
    enqueue_repeatedly(twice_a_minute, 2)
    assert [attempt.args for attempt in run_jobs(at=timedelta(hours=1))] == [[], [], [1]]


def test_real_elapsed_time_does_not_refill_rate_limit() -> None:
    enqueue_repeatedly(fast, 8)
    assert len(run_jobs()) == 3
    assert not LimitState.objects.filter(
        refilled_at__year__gt=Job.objects.latest("pk").enqueued_at.year
    ).exists()
    assert len(run_jobs(at=timedelta(milliseconds=2))) == 5


def test_concurrency_and_rate_limits_apply_together() -> None:
    enqueue_repeatedly(with_concurrency_and_rate, 7)
    assert len(run_jobs()) == 5
    assert len(run_jobs(until_idle=True, at=MINUTE)) == 1


def test_active_job_in_other_queue_counts_toward_limit() -> None:
    held = Job.objects.get(pk=flaky.enqueue(0).id)
    flaky.enqueue(3)
    Job.objects.filter(pk=held.pk).update(state=State.READY, queue="receipts")
    assert (
        "1 job(s) waiting. The next is blocked by the limit 'tests.testing.test_clock_limits.flaky:one'"
        in str(run_jobs(queue="default", until_idle=True, at=MINUTE))
    )
    assert [attempt.args for attempt in run_jobs()] == [[0], [3]]
