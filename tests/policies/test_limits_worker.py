"""Tests for when a worker checks and rechecks limit keys."""

from types import SimpleNamespace
from unittest import mock

import pytest
from django.db import DatabaseError, connection, transaction

from django_pgqueue.jobs.lease import Lease
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.models import Job, LimitState
from django_pgqueue.policies import limits
from django_pgqueue.policies.limit_scans import scan_limits_for_capacity
from django_pgqueue.policies.limits import LimitUnblocker, LimitUnblockResult, unblock_jobs
from django_pgqueue.worker.loop.idle_exit import MAX_BATCH_WAIT_SECONDS
from tests.support.concurrency import session
from tests.support.jobs import claim_one, new_job

pytestmark = pytest.mark.django_db(transaction=True)


def create_blocked_jobs(*keys: str) -> None:
    for key in keys:
        new_job(state="blocked", limit_key=key, limit_concurrency=1)


def dispatch(unblocker: LimitUnblocker, *outcomes: AttemptOutcome) -> LimitUnblockResult | None:
    """Unblock jobs for the due keys, as the dispatcher does. Return None if no key is due."""
    keys = unblocker.prepare_batch(outcomes)
    if not keys:
        return None
    results: list[LimitUnblockResult] = []

    def record_result(keys: list[str], *, using: str) -> LimitUnblockResult:
        results.append(unblock_jobs(keys, using=using))
        return results[0]

    with mock.patch.object(limits, "unblock_jobs", record_result), transaction.atomic():
        assert unblocker.unblock_batch(keys) == results[0].jobs
    return results[0]


def test_jobs_without_limit_need_no_extra_query(lease: Lease, django_assert_num_queries) -> None:
    unblocker = LimitUnblocker(using="default")
    with django_assert_num_queries(0):
        assert unblocker.prepare_batch([]) == unblocker.prepare_batch([AttemptOutcome.done(lease)]) == []
    assert unblocker.seconds_until_wakeup is None
    assert not unblocker.should_delay_shutdown


def test_worker_rechecks_concurrency_limit_once_after_job_finishes() -> None:
    create_blocked_jobs("key", "key")
    unblocker = LimitUnblocker(using="default")
    unblocker.request_unblock_check(["key"], is_new=True)
    assert len(dispatch(unblocker).jobs) == 1
    assert dispatch(unblocker) is None
    lease = claim_one()
    Job.objects.filter(pk=lease.job_id).update(state="done", lease_until=None)
    assert len(dispatch(unblocker, AttemptOutcome.done(lease)).jobs) == 1
    assert dispatch(unblocker) is None


def test_locked_limit_key_is_retried_until_unlocked(monkeypatch) -> None:
    """The lock holder may have counted active jobs before capacity was freed, and will not check again."""
    monkeypatch.setattr(limits, "MIN_LOCK_RETRY_SECONDS", 0.0)
    monkeypatch.setattr(limits, "MAX_LOCK_RETRY_SECONDS", 0.0)
    create_blocked_jobs("key")
    LimitState.objects.create(key="key", concurrency=1)
    unblocker = LimitUnblocker(using="default")
    unblocker.request_unblock_check(["key"])
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_limitstate FOR NO KEY UPDATE")
        for _ in range(3):
            assert dispatch(unblocker).locked == ["key"]
            assert unblocker.should_delay_shutdown
    assert len(dispatch(unblocker).jobs) == 1
    assert not unblocker.should_delay_shutdown
    assert dispatch(unblocker) is None


def test_worker_creates_limit_record_only_if_jobs_use_the_limit() -> None:
    create_blocked_jobs("key")
    unblocker = LimitUnblocker(using="default")
    unblocker.request_unblock_check(["key", "unused"])
    assert dispatch(unblocker).unknown == ["key", "unused"]
    result = dispatch(unblocker)
    assert (len(result.jobs), result.unknown) == (1, ["unused"])
    assert dispatch(unblocker) is None


def test_exhausted_rate_limit_schedules_a_single_recheck() -> None:
    for _ in range(5):
        new_job(state="blocked", limit_key="key", limit_rate=1 / 3600, limit_burst=1)
    unblocker = LimitUnblocker(using="default")
    for _ in range(4):
        unblocker.request_unblock_check(["key"], is_new=True)
        dispatch(unblocker)
        Job.objects.filter(state="ready").update(state="done")
    assert 3000 < unblocker.seconds_until_wakeup <= 3600
    LimitState.objects.update(tokens=1)
    Job.objects.filter(state="blocked").update(state="cancelled")
    unblocker.request_unblock_check(["key"])
    dispatch(unblocker)
    assert unblocker.seconds_until_wakeup is None


@pytest.mark.slow
def test_limit_keys_are_checked_in_batches_of_100() -> None:
    create_blocked_jobs(*(f"key {number}" for number in range(130)))
    unblocker = LimitUnblocker(using="default")
    unblocker.request_unblock_check([f"key {number}" for number in range(130)], is_new=True)
    assert [len(dispatch(unblocker).jobs) for _ in range(2)] == [100, 30]
    assert dispatch(unblocker) is None


@pytest.fixture
def clock(monkeypatch) -> SimpleNamespace:
    """Replace the unblocker's clock with one that the test advances manually."""
    clock = SimpleNamespace(now=1000.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(limits, "time", clock)
    return clock


def collect_retry_delays(unblocker: LimitUnblocker, clock: SimpleNamespace, max_checks: int) -> list[float]:
    """Run each scheduled recheck, up to `max_checks`, and return the delays in seconds."""
    pauses: list[float] = []
    while (pause := unblocker.seconds_until_wakeup) is not None and len(pauses) < max_checks:
        pauses.append(pause)
        clock.now += pause
        assert dispatch(unblocker).jobs == []
    return pauses


def test_locked_limit_key_is_retried_with_backoff(clock: SimpleNamespace) -> None:
    create_blocked_jobs("key")
    LimitState.objects.create(key="key", concurrency=1)
    unblocker = LimitUnblocker(using="default")
    unblocker.request_unblock_check(["key"])
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_limitstate FOR NO KEY UPDATE")
        pauses = collect_retry_delays(unblocker, clock, 50)
    assert pauses[1] == pytest.approx(limits.MIN_LOCK_RETRY_SECONDS)
    assert pauses[-1] == pytest.approx(limits.MAX_LOCK_RETRY_SECONDS)
    unblocker.request_unblock_check(["key"])
    assert len(dispatch(unblocker).jobs) == 1
    assert unblocker.seconds_until_wakeup is None


def test_pending_check_delays_shutdown_only_until_the_timeout(clock: SimpleNamespace) -> None:
    unblocker = LimitUnblocker(using="default")
    unblocker.request_unblock_check(["key"])
    unblocker.prepare_batch([])
    for _ in range(2):
        clock.now += 0.6 * limits.MAX_SHUTDOWN_DELAY_SECONDS
        assert unblocker.should_delay_shutdown
        unblocker.start_shutdown_timeout()
    clock.now += 0.6 * limits.MAX_SHUTDOWN_DELAY_SECONDS
    assert not unblocker.should_delay_shutdown


def test_worker_stops_polling_rate_limit_while_its_jobs_go_unclaimed(
    clock: SimpleNamespace,
) -> None:
    """A rate-limited key in a paused queue has tokens, but must not keep workers in a busy loop."""
    for _ in range(3):
        new_job(state="blocked", limit_key="key", limit_rate=1000, limit_burst=1)
    unblocker = LimitUnblocker(using="default")
    unblocker.request_unblock_check(["key"], is_new=True)
    assert len(dispatch(unblocker).jobs) == 1
    assert len(collect_retry_delays(unblocker, clock, 50)) == 1
    claim_one()
    unblocker.request_unblock_check(["key"])
    dispatch(unblocker)
    clock.now += unblocker.seconds_until_wakeup
    LimitState.objects.update(tokens=1)
    assert len(dispatch(unblocker).jobs) == 1


@pytest.mark.parametrize(
    ("seconds", "queues", "excluded", "should_wait"),
    [
        (30, None, [], True),
        (30, ["default"], [], True),
        (30, ["another"], [], False),  # The job is in a queue that this worker does not serve.
        (30, None, ["default"], False),  # The queue is excluded or paused.
        (3600, None, [], False),
    ],
)
def test_batch_worker_waits_only_for_rate_limited_jobs_it_can_run_soon(
    seconds: int, queues: list[str] | None, excluded: list[str], should_wait: bool
) -> None:
    new_job(state="blocked", limit_key="key", limit_rate=1 / seconds, limit_burst=1)
    LimitState.objects.create(key="key", rate=1 / seconds, burst=1, tokens=0)
    unblocker = LimitUnblocker(using="default")
    delays = scan_limits_for_capacity(
        within=MAX_BATCH_WAIT_SECONDS, queues=queues, excluded=excluded, using="default"
    )
    assert bool(unblocker.schedule_checks(delays)) is should_wait
    if should_wait:
        assert seconds - 10 < unblocker.seconds_until_wakeup <= seconds


def test_uncommitted_limit_row_does_not_block_other_keys(monkeypatch) -> None:
    monkeypatch.setattr(limits, "RULE_RETRY_SECONDS", 0.0)
    create_blocked_jobs("key", "another")
    unblocker = LimitUnblocker(using="default")
    unblocker.request_unblock_check(["key"], is_new=True)
    with session() as other:
        other.execute("INSERT INTO django_pgqueue_limitstate (key) VALUES ('key')")
        assert dispatch(unblocker) is None
        assert not connection.in_atomic_block
        unblocker.request_unblock_check(["key", "another"], is_new=True)
        assert len(dispatch(unblocker).jobs) == 1
    assert len(dispatch(unblocker).jobs) == 1


def test_limit_whose_blocked_job_is_locked_is_checked_again() -> None:
    """A resting scan does not know the key of a job that became blocked long after it was enqueued."""
    create_blocked_jobs("key")
    unblocker = LimitUnblocker(using="default")
    unblocker.request_unblock_check(["key"], is_new=True)
    with session() as other, other.transaction():
        other.execute("SELECT FROM django_pgqueue_job FOR UPDATE")
        dispatch(unblocker)
    assert 0 < (unblocker.seconds_until_wakeup or 0) <= 1


def test_limit_whose_check_has_failed_hurries_the_scan() -> None:
    unblocker = LimitUnblocker(using="default", on_error=(hurry := mock.Mock()))
    unblocker.discard_batch(["key"], DatabaseError("A trigger has failed."))
    hurry.assert_called_once()
