"""Which limit keys a worker asks, and when again."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from django.db import connection, transaction

from django_pgqueue.jobs.lease import Lease
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.models import Job, LimitState
from django_pgqueue.policies import limits
from django_pgqueue.policies.limits import UnblockResult, LimitUnblocker, unblock_jobs
from tests.support.tools import claim_one, new_job, session

pytestmark = pytest.mark.django_db(transaction=True)


def block(*keys: str) -> None:
    for key in keys:
        new_job(state="blocked", limit_key=key, limit_concurrency=1)


def exchange(keeper: LimitUnblocker, *endings: AttemptOutcome) -> UnblockResult | None:
    """Do what an exchange does with the keys; None if there are none."""
    keys = keeper.get_due_keys(endings)
    if not keys:
        return None
    with transaction.atomic():
        admission = unblock_jobs(keys, using="default")
    keeper.record_result(keys, admission)
    return admission


def test_jobs_without_a_limit_cost_no_statement(lease: Lease, django_assert_num_queries) -> None:
    keeper = LimitUnblocker(using="default")
    with django_assert_num_queries(0):
        assert keeper.get_due_keys([]) == keeper.get_due_keys([AttemptOutcome.done(lease)]) == []
    assert keeper.recheck_in is None
    assert not keeper.should_delay_shutdown()


def test_the_end_of_a_job_asks_its_key_once() -> None:
    block("key", "key")
    keeper = LimitUnblocker(using="default")
    keeper.request_unblock(["key"], is_new=True)
    assert len(exchange(keeper).jobs) == 1
    assert exchange(keeper) is None
    lease = claim_one()
    Job.objects.filter(pk=lease.job_id).update(state="done", lease_until=None)
    assert len(exchange(keeper, AttemptOutcome.done(lease)).jobs) == 1
    assert exchange(keeper) is None


def test_a_locked_key_is_asked_again_until_it_was_not_and_the_worker_stays_for_it(monkeypatch) -> None:
    """Whoever has it may have counted before the place was free, and would never look again."""
    monkeypatch.setattr(limits, "MIN_LOCK_RETRY_SECONDS", 0.0)
    monkeypatch.setattr(limits, "MAX_LOCK_RETRY_SECONDS", 0.0)
    block("key")
    LimitState.objects.create(key="key", concurrency=1)
    keeper = LimitUnblocker(using="default")
    keeper.request_unblock(["key"])
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_limitstate FOR NO KEY UPDATE")
        for _ in range(3):
            assert exchange(keeper).locked == ["key"]
            assert keeper.should_delay_shutdown()
    assert len(exchange(keeper).jobs) == 1
    assert not keeper.should_delay_shutdown()
    assert exchange(keeper) is None


def test_a_key_without_a_rule_gets_one_and_one_without_jobs_is_dropped() -> None:
    block("key")
    keeper = LimitUnblocker(using="default")
    keeper.request_unblock(["key", "nobody's"])
    assert exchange(keeper).unknown == ["key", "nobody's"]
    admission = exchange(keeper)
    assert (len(admission.jobs), admission.unknown) == (1, ["nobody's"])
    assert exchange(keeper) is None


def test_a_key_without_tokens_waits_for_its_next_one_only_once() -> None:
    for _ in range(5):
        new_job(state="blocked", limit_key="key", limit_rate=1 / 3600, limit_burst=1)
    keeper = LimitUnblocker(using="default")
    for _ in range(4):
        keeper.request_unblock(["key"], is_new=True)
        exchange(keeper)
    assert 3000 < keeper.recheck_in <= 3600
    LimitState.objects.update(tokens=1)
    Job.objects.filter(state="ready").update(state="done")
    Job.objects.filter(state="blocked").update(state="cancelled")
    keeper.request_unblock(["key"])
    exchange(keeper)
    assert keeper.recheck_in is None


def test_a_hundred_keys_are_asked_at_a_time_and_none_is_forgotten() -> None:
    block(*(f"key {number}" for number in range(130)))
    keeper = LimitUnblocker(using="default")
    keeper.request_unblock([f"key {number}" for number in range(130)], is_new=True)
    assert [len(exchange(keeper).jobs) for _ in range(2)] == [100, 30]
    assert exchange(keeper) is None


@pytest.fixture
def clock(monkeypatch) -> SimpleNamespace:
    """Give the keeper's clock, which goes on only by hand."""
    clock = SimpleNamespace(now=1000.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(limits, "time", clock)
    return clock


def ask_until_left(keeper: LimitUnblocker, clock: SimpleNamespace, most: int) -> list[float]:
    """Ask whenever it is time; return the pauses."""
    pauses: list[float] = []
    while (pause := keeper.recheck_in) is not None and len(pauses) < most:
        pauses.append(pause)
        clock.now += pause
        assert exchange(keeper).jobs == []
    return pauses


def test_a_key_that_an_outsider_keeps_is_asked_ever_less(clock: SimpleNamespace) -> None:
    block("key")
    LimitState.objects.create(key="key", concurrency=1)
    keeper = LimitUnblocker(using="default")
    keeper.request_unblock(["key"])
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_limitstate FOR NO KEY UPDATE")
        pauses = ask_until_left(keeper, clock, 50)
    assert pauses[1] == pytest.approx(limits.MIN_LOCK_RETRY_SECONDS)
    assert pauses[-1] == pytest.approx(limits.MAX_LOCK_RETRY_SECONDS)
    keeper.request_unblock(["key"])
    assert len(exchange(keeper).jobs) == 1
    assert keeper.recheck_in is None


def test_a_key_whose_burst_nobody_claims_is_asked_ever_less_and_then_left_to_the_sweep(
    clock: SimpleNamespace,
) -> None:
    """Its tokens are back, but the queue may be paused: such a key kept workers busy with nothing."""
    for _ in range(3):
        new_job(state="blocked", limit_key="key", limit_rate=1000, limit_burst=1)
    keeper = LimitUnblocker(using="default")
    keeper.request_unblock(["key"], is_new=True)
    assert len(exchange(keeper).jobs) == 1
    LimitState.objects.update(tokens=1)
    pauses = ask_until_left(keeper, clock, 50)
    assert len(pauses) < 50
    assert sum(pauses) > limits.UNCLAIMED_SECONDS
    claim_one()
    keeper.request_unblock(["key"])
    assert len(exchange(keeper).jobs) == 1


@pytest.mark.parametrize(
    ("seconds", "queues", "excluded", "has_left"),
    [
        (30, None, [], True),
        (30, ["default"], [], True),
        (30, ["another"], [], False),  # others work there, maybe for hours
        (30, None, ["default"], False),  # or it is paused
        (3600, None, [], False),
    ],
)
def test_a_batch_waits_for_the_next_start_of_a_rate_whoever_had_the_last(
    seconds: int, queues: list[str] | None, excluded: list[str], has_left: bool
) -> None:
    new_job(state="blocked", limit_key="key", limit_rate=1 / seconds, limit_burst=1)
    LimitState.objects.create(key="key", rate=1 / seconds, burst=1, tokens=0)
    keeper = LimitUnblocker(using="default")
    assert bool(keeper.get_unblock_delays({"queues": queues, "excluded": excluded})) is has_left
    if has_left:
        assert seconds - 10 < keeper.recheck_in <= seconds


def test_a_rule_that_somebody_is_making_holds_up_no_exchange_and_no_other_rule(monkeypatch) -> None:
    monkeypatch.setattr(limits, "RULE_RETRY_SECONDS", 0.0)
    block("key", "another")
    keeper = LimitUnblocker(using="default")
    keeper.request_unblock(["key"], is_new=True)
    with session() as other:
        other.execute("INSERT INTO django_pgqueue_limitstate (key) VALUES ('key')")
        assert exchange(keeper) is None
        assert not connection.in_atomic_block
        keeper.request_unblock(["key", "another"], is_new=True)
        assert len(exchange(keeper).jobs) == 1
    assert len(exchange(keeper).jobs) == 1
