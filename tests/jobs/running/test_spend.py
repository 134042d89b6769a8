"""Tests for the bookings of `context.spend()`. `tests/integration/processes` has those for its waits."""

import math
import time
from datetime import timedelta
from typing import Any

import pytest
from django.db import connection, transaction
from django.db.models.functions import Now
from django.test.utils import CaptureQueriesContext

from django_pgqueue import DoNotRetry, JobContext, Limit, Rate, Snooze, operations, task
from django_pgqueue.db.sessions import ConnectionTracker
from django_pgqueue.jobs.running import quotas
from django_pgqueue.jobs.running.claimed_job import AttemptOptions
from django_pgqueue.jobs.running.local_job import LocalJob
from django_pgqueue.models import LimitState
from django_pgqueue.monitoring.keys import mask_limit_keys
from django_pgqueue.policies.limit_scans import LimitStatePruner
from django_pgqueue.testing import run_jobs
from tests.policies.test_limits import run_unblock
from tests.support.jobs import claim_one, new_job
from tests.support.leases import build_claimed_job

pytestmark = pytest.mark.django_db(transaction=True)

HOUR = timedelta(hours=1)
TOKENS = Limit("spend-tokens", rate=Rate(1, per=HOUR, burst=10))
STARTS = Limit("spend-starts", rate=Rate(1, per=HOUR, burst=2))


@task(takes_context=True)
def ask(context: JobContext) -> str:
    context.spend(TOKENS, 1000)
    context.spend(TOKENS, cost=0.5)
    return "answer"


@task(takes_context=True)
async def aask(context: JobContext) -> str:
    await context.aspend(TOKENS, 1000)
    await context.aspend(TOKENS)
    return "answer"


@task(takes_context=True, max_attempts=1)
def ask_in_transaction(context: JobContext) -> None:
    with transaction.atomic():
        context.spend(TOKENS)


@task(limit=STARTS)
def start() -> None:
    pass


@task(limit="{tenant}", concurrency=1)
def throttled(tenant: str) -> None:
    raise Snooze(HOUR, pause_limit=TOKENS)


@pytest.fixture
def job() -> LocalJob:
    new_job()
    job = build_claimed_job(claim_one())
    job.attach_connections(ConnectionTracker())
    return job


def book(job: LocalJob, cost: float, limit: Limit = TOKENS) -> float | None:
    """Return the hours until the booked turn."""
    seconds = quotas.book_turn(job, limit, cost) - time.monotonic()
    return None if seconds == math.inf else round(max(seconds, 0) / 3600, 1)


def test_turns_follow_the_order_of_the_bookings(job: LocalJob) -> None:
    assert [book(job, cost) for cost in (6, 4, 5, 0.5, 10, 1)] == [0, 0, 5, 5.5, 15.5, 16.5]


def test_cost_above_the_burst_waits_for_a_full_bucket_and_leaves_a_debt(job: LocalJob) -> None:
    assert [book(job, cost) for cost in (100, 1, 100, 1)] == [0, 91, 101, 192]


def test_idle_bucket_holds_only_the_burst(job: LocalJob) -> None:
    book(job, 10)
    LimitState.objects.update(refilled_at=Now() - 1000 * HOUR)
    assert [book(job, 10), book(job, 1)] == [0, 1]


def test_booking_is_one_statement(job: LocalJob) -> None:
    with CaptureQueriesContext(connection) as queries:
        book(job, 10)
        book(job, 10)
    assert len(queries) == 2


def test_override_applies_to_the_next_booking(job: LocalJob, caplog) -> None:
    assert [book(job, 10), book(job, 2)] == [0, 2]
    operations.set_limit("spend-tokens", rate=Rate(2, per=HOUR, burst=10))
    assert book(job, 2) == 2
    operations.set_limit("spend-tokens", concurrency=0)
    assert book(job, 2) is None
    operations.clear_limit("spend-tokens")
    assert book(job, 2) == 6
    assert "no task declares" not in caplog.text
    assert mask_limit_keys(["spend-tokens"], using="default") == ["spend-tokens"]


def test_snooze_pauses_the_given_limit_even_before_its_first_use(job: LocalJob) -> None:
    result = throttled.enqueue("a")
    run_jobs()
    paused = LimitState.objects.get(paused_until__isnull=False)
    assert (paused.key, paused.paused_by_job_id) == ("spend-tokens", int(result.id))
    assert book(job, 10) is None
    operations.clear_limit("spend-tokens")
    assert [book(job, 10), book(job, 1)] == [0, 1]


def test_turn_beyond_ten_timeouts_is_not_booked(job: LocalJob) -> None:
    job.start(AttemptOptions(timeout=0.25 * 3600))
    assert [book(job, cost) for cost in (10, 2, 1, 1, 0.2)] == [0, 2, None, None, 2.2]


def test_overlapping_waits_extend_the_timeout_once_and_not_the_duration(job: LocalJob) -> None:
    job.start(AttemptOptions(timeout=3600))
    assert [book(job, cost) for cost in (10, 2, 1)] == [0, 2, 3]
    assert (round(job.seconds_until_timeout / 3600, 1), round(job.elapsed_seconds / 3600, 1)) == (4, 0)
    assert job.elapsed_seconds >= 0


def test_sleeping_job_books_again_only_after_the_debt_is_forgiven(job: LocalJob) -> None:
    book(job, 100)
    turn_at = quotas.book_turn(job, TOKENS, 1)
    assert quotas.book_turn(job, TOKENS, 1, turn_at) == turn_at
    assert round(LimitState.objects.get().tokens) == -91
    assert operations.resume_limit("spend-tokens")
    assert round((quotas.book_turn(job, TOKENS, 1, turn_at) - time.monotonic()) / 3600, 1) == 1


@pytest.mark.parametrize("end_pause", [operations.resume_limit, operations.clear_limit])
def test_ending_a_pause_or_an_override_keeps_the_debt(job: LocalJob, end_pause) -> None:
    book(job, 100)
    LimitState.objects.update(paused_until=Now() + HOUR)
    assert end_pause("spend-tokens")
    operations.set_limit("spend-tokens", concurrency=0)
    assert operations.clear_limit("spend-tokens")
    assert not operations.clear_limit("spend-tokens")
    assert round(operations.limit_status(["spend-tokens"])[0].in_debt_for / HOUR) == 90


def test_resuming_a_limit_without_a_debt_changes_nothing(job: LocalJob) -> None:
    book(job, 100)
    LimitState.objects.update(refilled_at=Now() - 95 * HOUR)
    assert not operations.resume_limit("spend-tokens")
    assert book(job, 5) == 0


def test_job_starts_and_costs_share_a_bucket(job: LocalJob) -> None:
    assert book(job, 1, STARTS) == 0
    start.enqueue_many([(), ()])
    run_unblock("spend-starts")
    assert operations.limit_status(["spend-starts"])[0].active == 1
    assert book(job, 1, STARTS) == 1


def test_debt_is_not_pruned(job: LocalJob) -> None:
    book(job, 100)
    LimitState.objects.update(refilled_at=Now() - 2 * HOUR)
    assert LimitStatePruner(using="default").run_once() == 0


@pytest.mark.parametrize("spender", [ask, aask])
@pytest.mark.parametrize("is_immediate", [False, True])
def test_test_helpers_neither_wait_nor_charge(spender, is_immediate: bool, settings) -> None:
    if is_immediate:
        settings.TASKS = {"default": {"BACKEND": "django_pgqueue.testing.ImmediateBackend"}}
    result = spender.enqueue()
    if not is_immediate:
        run_jobs()
    result.refresh()
    assert result.return_value == "answer"
    assert not LimitState.objects.exists()


def test_direct_call_outside_a_job_runs_no_query(django_assert_num_queries) -> None:
    with django_assert_num_queries(0):
        assert ask.call() == aask.call() == "answer"


def test_transaction_is_refused() -> None:
    ask_in_transaction.enqueue()
    with pytest.raises(RuntimeError, match=r"Cannot use spend\(\) inside a transaction"):
        run_jobs(raise_errors=True)


@pytest.mark.parametrize(
    ("limit", "cost", "message"),
    [
        ("spend-tokens", 1, "takes a Limit"),
        (Limit("spend-{tenant}", rate=Rate(1)), 1, "takes a Limit"),
        (Limit(str, prefix="spend:", rate=Rate(1)), 1, "takes a Limit"),
        (Limit("x" * 1000, rate=Rate(1)), 1, "takes a Limit"),
        (Limit("spend-other", concurrency=1), 1, "takes a Limit"),
        (Limit("spend-other", concurrency=1, rate=Rate(1)), 1, "takes a Limit"),
        (Limit("spend-other", ordered=True, rate=Rate(1)), 1, "takes a Limit"),
        (Limit("spend-starts", rate=Rate(1)), 1, "same key as the limit of"),
        *((TOKENS, cost, "cost must be") for cost in (-1, "1", None, float("nan"), float("inf"))),
    ],
)
def test_invalid_call_is_refused(limit: Any, cost: Any, message: str) -> None:
    with pytest.raises(DoNotRetry, match=message):
        quotas.book_turn(None, limit, cost)


def test_limit_without_a_fixed_key_cannot_be_paused() -> None:
    with pytest.raises(TypeError, match="a Limit with a fixed key"):
        Snooze(HOUR, pause_limit=Limit("spend-{tenant}", rate=Rate(1)))
