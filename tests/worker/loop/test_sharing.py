"""Tests for how queues and rate limits share a worker's slots. The tests end the jobs and move the clock."""

import threading
import time
from collections import Counter
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from django.db import connection, transaction
from django.db.models import F
from django.test.utils import CaptureQueriesContext

from django_pgqueue import operations
from django_pgqueue.conf import Options
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.models import Job, LimitState, Queue
from django_pgqueue.policies import limits
from django_pgqueue.worker.attempt.loader import UnimportableTaskTracker
from django_pgqueue.worker.leases import LeaseRegistry
from django_pgqueue.worker.loop import rates, shares
from django_pgqueue.worker.loop.claimer import JobClaimer
from django_pgqueue.worker.loop.dispatcher import Dispatcher
from django_pgqueue.worker.loop.planning import ClaimSnapshot, Prefetcher, plan_claim
from django_pgqueue.worker.options import WorkerSettings
from django_pgqueue.worker.polling import LiveWorkerCounts
from django_pgqueue.worker.reporter import JobOutcomeReporter
from tests.support.concurrency import session
from tests.support.jobs import new_jobs
from tests.worker.factories import make_claimed_job

pytestmark = pytest.mark.django_db(transaction=True)
# The database's clock cannot be stopped, so the rate is too low for real time to matter. So are the worker's bounds.
INTERVAL = 1000.0
LONG, SHORT = 10 * INTERVAL, 0.001


class Clock:
    """Stands in for the `time` module. Advancing it also ages the token buckets."""

    def __init__(self) -> None:
        self.offset = 0.0

    def monotonic(self) -> float:
        return time.monotonic() + self.offset

    def advance(self, seconds: float) -> None:
        self.offset += seconds
        LimitState.objects.update(refilled_at=F("refilled_at") - timedelta(seconds=seconds))


@pytest.fixture(autouse=True)
def clock(monkeypatch) -> Clock:
    clock = Clock()
    for module in (limits, rates, shares):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(rates, "MAX_KEPT_SECONDS", 2 * INTERVAL)
    monkeypatch.setattr(rates, "OVERDUE_SECONDS", INTERVAL / 10)
    monkeypatch.setattr(rates, "MAX_EXCLUSIVE_SECONDS", 10 * INTERVAL)
    return clock


class Worker:
    """The parts of the worker loop that claim, without a pool."""

    def __init__(self, slots: int = 4, **options: Any) -> None:
        settings = WorkerSettings(using="default", options=Options(), concurrency=slots, **options)
        pool: Any = SimpleNamespace()
        self.slots = slots
        self.registry = LeaseRegistry(threading.Event())
        self.limits = limits.LimitUnblocker(using="default")
        self.prefetcher = Prefetcher(pool, slots=slots)
        self.claimer = JobClaimer(settings, self.registry, UnimportableTaskTracker(), LiveWorkerCounts())
        self.dispatcher = Dispatcher(
            using="default",
            registry=self.registry,
            claimer=self.claimer,
            unblockers=[self.limits],
            pacer=rates.RatePacer(self.limits, self.prefetcher, self.registry),
            reporter=JobOutcomeReporter(name="test"),
        )

    @property
    def held(self) -> Counter[str]:
        return Counter(job.lease.queue for job in self.registry.get_jobs() if not job.has_ended)

    def finish(self, queue: str, seconds: float, count: int = 1) -> None:
        jobs = [job for job in self.registry.get_jobs() if job.lease.queue == queue and not job.has_ended]
        for job in jobs[:count]:
            job.end(AttemptOutcome.done(job.lease, seconds=seconds))

    def claim(self, prefetch: int = 0) -> list[str]:
        """Run one iteration, and return the queues of the claimed jobs."""
        outcomes = self.registry.pop_pending_outcomes()
        self.prefetcher.record_outcomes(outcomes)
        self.dispatcher.add_outcomes(outcomes, is_stopping=False)
        self.claimer.record_finished_attempts(outcomes)
        held = self.held.total()
        snapshot = ClaimSnapshot(
            slots=self.slots, free_slots=self.slots - held, held=held, prefetch=prefetch, max_prefetch=100
        )
        result = self.dispatcher.dispatch(plan_claim(snapshot))
        self.dispatcher.handle_accepted_outcomes(result.accepted)
        self.registry.add([make_claimed_job(lease) for lease in result.leases])
        self.limits.record_committed_claims(result.leases)
        return sorted(lease.queue for lease in result.leases)


def fill(*queues: str) -> None:
    for queue in queues:
        new_jobs(40, queue=queue)


def test_free_slot_goes_to_the_queue_that_holds_the_fewest() -> None:
    fill("fast", "slow")
    worker = Worker()
    assert worker.claim() == ["fast", "fast", "slow", "slow"]
    for count in (1, 1, 2, 2):
        worker.finish("fast", SHORT, count)
        assert worker.claim() == ["fast"] * count
    worker.finish("slow", LONG)
    assert worker.claim() == ["slow"]


def test_slow_jobs_are_not_prefetched_but_get_their_slots_back() -> None:
    fill("fast", "slow")
    worker = Worker()
    worker.claim()
    for _ in range(2):
        worker.finish("fast", SHORT, 2)
        assert set(worker.claim(prefetch=4)) == {"fast"}
    worker.finish("slow", LONG)
    worker.finish("fast", SHORT, 3)
    assert worker.claim(prefetch=4) == []
    worker.finish("fast", SHORT, 2)
    assert "slow" in worker.claim(prefetch=4)
    assert worker.held["slow"] == 2


@pytest.mark.parametrize("empty", ["a", "z"])
def test_no_slot_stays_idle_for_an_empty_queue(empty: str) -> None:
    fill("slow")
    assert Worker(queues=(empty, "slow")).claim() == ["slow"] * 4


def test_queue_with_concurrency_limit_gets_its_share_behind_an_empty_queue() -> None:
    fill("limited", "other")
    operations.set_queue_concurrency("limited", 3)
    worker = Worker(queues=("empty", "limited", "other"))
    worker.claim()
    for _ in range(4):
        worker.finish("limited", LONG)
        assert worker.claim() == ["limited"]


def test_queues_share_one_slot_by_time(clock: Clock) -> None:
    fill("fast", "slow")
    worker, order = Worker(slots=1), []
    for _ in range(12):
        (queue,) = worker.claim()
        order.append(queue)
        seconds = 50 if queue == "slow" else 12
        clock.advance(seconds)
        worker.finish(queue, seconds)
    first = order.index("slow")
    assert order[first + 1 : first + 6] == ["fast"] * 5
    assert "slow" in order[first + 6 : first + 8]


def test_one_long_job_is_charged_to_its_queue_once(clock: Clock) -> None:
    fill("a", "b")
    worker, order = Worker(slots=1), []
    for _ in range(16):
        (queue,) = worker.claim()
        seconds = 5 if queue == "b" else SHORT if "a" in order else 20
        order.append(queue)
        clock.advance(seconds)
        worker.finish(queue, seconds)
    assert order[-8:].count("a") >= 4


def test_prefetch_does_not_take_the_share_of_slightly_slower_jobs() -> None:
    fill("fast", "slow")
    worker = Worker()
    worker.claim()
    worker.finish("fast", 0.01, 2)
    worker.finish("slow", 0.04, 2)
    for _ in range(3):
        worker.claim(prefetch=20)
    assert worker.held == {"fast": 4, "slow": 2}


def test_queues_with_similar_jobs_need_one_claim_statement() -> None:
    fill("a", "b")
    worker = Worker()
    worker.claim()
    worker.finish("a", LONG, 2)
    worker.finish("b", LONG, 2)
    with CaptureQueriesContext(connection) as queries:
        assert len(worker.claim()) == 4
    assert sum("SET state = 'running'" in query["sql"] for query in queries) == 1


def test_strict_order_does_not_share_slots() -> None:
    fill("first", "second")
    assert Worker(queues=("first", "second"), strict_order=True).claim() == ["first"] * 4


def start_rate_beside(
    *neighbors: str, seconds: float = LONG, jobs: int = 10, slots: int = 4, **columns: Any
) -> Worker:
    """Return a worker on which a rate-limited job has just finished, and whose other slots run the neighbors' jobs."""
    columns = {"limit_rate": 1 / INTERVAL, "limit_burst": 1, **columns}
    new_jobs(jobs, queue="rate", state="blocked", limit_key="key", **columns)
    worker = Worker(slots)
    worker.limits.request_unblock_check(["key"], is_new=True)
    assert set(worker.claim()) == {"rate"}
    fill(*neighbors)
    worker.claimer.handle_new_jobs("")
    with mock.patch.object(rates, "MAX_KEPT_SECONDS", 0):
        worker.claim()
        for queue in neighbors:
            worker.finish(queue, seconds)
        worker.claim()
    worker.finish("rate", SHORT, slots)
    return worker


@pytest.mark.parametrize("columns", [{}, {"limit_concurrency": 1}, {"limit_concurrency": 0}])
def test_slot_is_kept_for_the_next_token(clock: Clock, columns: dict[str, int]) -> None:
    worker = start_rate_beside("slow", **columns)
    for _ in range(3):
        assert worker.claim(prefetch=4) == []
        worker.finish("slow", LONG)
        clock.advance(INTERVAL * 0.9)
        assert worker.claim() == ["slow"]
        clock.advance(INTERVAL * 0.1)
        assert worker.claim() == ["rate"]
        worker.finish("rate", SHORT)


def test_kept_slot_goes_to_the_rate_if_there_are_more_queues_than_slots(clock: Clock) -> None:
    worker = start_rate_beside(*"abcdefg")
    for _ in range(4):
        assert worker.claim() == []
        clock.advance(INTERVAL)
        assert worker.claim() == ["rate"]
        worker.finish("rate", SHORT)


@pytest.mark.parametrize(
    "case",
    [{"jobs": 1}, {"seconds": INTERVAL / 10}, {"limit_rate": 1 / (5 * INTERVAL)}],
    ids=["no waiting job", "short neighbors", "distant token"],
)
def test_no_slot_is_kept_if_it_does_not_help(case: dict[str, Any]) -> None:
    assert start_rate_beside("slow", **case).claim() == ["slow"]


def test_no_slot_is_kept_if_the_burst_covers_the_wait() -> None:
    worker = start_rate_beside("slow", seconds=2 * INTERVAL, limit_burst=3, slots=6)
    worker.claim()
    assert worker.held == {"slow": 6}


@pytest.mark.parametrize("queue", ["urgent", "rate"])
def test_kept_slot_starves_nobody_while_the_other_slots_are_stuck(clock: Clock, queue: str) -> None:
    worker = start_rate_beside("slow", jobs=20)
    for _ in range(11):
        assert worker.claim() == []
        clock.advance(INTERVAL)
        assert worker.claim() == ["rate"]
        worker.finish("rate", SHORT)
    new_jobs(2, queue=queue)
    worker.claimer.handle_new_jobs(queue)
    for _ in range(2):
        assert worker.claim() == [queue]
        worker.finish(queue, SHORT)
    assert worker.claim() == []


def test_no_queue_overtakes_a_skipped_one_in_strict_order() -> None:
    fill("high", "low")
    claimer = Worker(queues=("high", "low"), strict_order=True).claimer
    plan = plan_claim(ClaimSnapshot(slots=4, free_slots=1, held=3))
    assert claimer.claim(replace(plan, skipped_queues=frozenset({"high"}))) == []
    assert [lease.queue for lease in claimer.claim(plan)] == ["high"]


@pytest.mark.parametrize("is_full", [False, True], ids=["empty", "at its concurrency"])
def test_skipped_queue_that_cannot_start_a_job_holds_up_no_other_in_strict_order(is_full: bool) -> None:
    fill("low")
    if is_full:
        fill("high")
        Queue.objects.create(name="high", concurrency=1)
        assert Worker(queues=("high",)).claim() == ["high"]
    claimer = Worker(queues=("high", "low"), strict_order=True).claimer
    plan = plan_claim(ClaimSnapshot(slots=4, free_slots=1, held=3))
    with session() as other:  # Another worker is claiming.
        other.execute("SELECT FROM django_pgqueue_queue FOR NO KEY UPDATE")
        leases = claimer.claim(replace(plan, skipped_queues=frozenset({"high"})))
    assert [lease.queue for lease in leases] == ["low"]


def test_only_slot_is_never_kept() -> None:
    assert start_rate_beside("slow", slots=1).claim() == ["slow"]


def test_no_slot_is_kept_for_a_paused_key() -> None:
    worker = start_rate_beside("slow")
    LimitState.objects.update(paused_until=F("refilled_at") + timedelta(days=1))
    assert worker.claim() == ["slow"]


def test_kept_slot_is_used_after_the_waiting_jobs_are_cancelled(clock: Clock) -> None:
    worker = start_rate_beside("slow")
    assert worker.claim() == []
    Job.objects.filter(state="blocked").update(state="cancelled")
    clock.advance(INTERVAL)
    assert worker.claim() == ["slow"]


def test_slot_is_kept_briefly_while_another_worker_locks_the_limit(clock: Clock) -> None:
    worker = start_rate_beside("slow")
    worker.claim()
    clock.advance(INTERVAL)
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_limitstate FOR NO KEY UPDATE")
        assert worker.claim() == []
        clock.offset += INTERVAL / 5
        assert worker.claim() == ["slow"]


def test_slot_is_kept_briefly_if_the_limit_is_locked_right_after_its_job(clock: Clock) -> None:
    worker = start_rate_beside("slow")
    worker.claim()
    clock.advance(INTERVAL)
    assert worker.claim() == ["rate"]
    worker.finish("rate", SHORT)
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_limitstate FOR NO KEY UPDATE")
        assert worker.claim() == []
        clock.offset += INTERVAL / 5
        assert worker.claim() == ["slow"]


def test_kept_slot_goes_to_a_job_that_another_worker_has_unblocked(clock: Clock) -> None:
    worker = start_rate_beside("slow")
    worker.claim()
    worker.finish("slow", LONG)
    worker.claimer.handle_new_jobs("")  # This lookup finds no job in the rate's queue.
    assert worker.claim() == ["slow"]
    clock.advance(INTERVAL)
    with transaction.atomic():
        assert len(limits.unblock_jobs(["key"], using="default").jobs) == 1
    assert worker.claim() == ["rate"]


def test_slot_is_no_longer_kept_after_another_worker_starts_the_job(clock: Clock) -> None:
    worker, other = start_rate_beside("slow"), Worker(queues=("rate",))
    worker.claim()
    clock.advance(INTERVAL)
    other.limits.request_unblock_check(["key"])
    assert other.claim() == ["rate"]
    other.claim()
    assert worker.claim() == ["slow"]


@pytest.mark.parametrize("is_commit_slow", [False, True])
def test_bucket_refills_from_the_claim_unless_its_commit_was_slow(monkeypatch, is_commit_slow: bool) -> None:
    monkeypatch.setattr(limits, "MAX_BACKDATING", timedelta(hours=0 if is_commit_slow else 1))
    start_rate_beside("slow")
    limit, job = LimitState.objects.get(), Job.objects.get(queue="rate", state="running")
    assert (limit.reserved_tokens, limit.tokens) == (0, 0)
    assert limit.refilled_at >= job.last_attempted_at
    assert (limit.refilled_at > job.last_attempted_at) == is_commit_slow


def test_late_check_does_not_release_the_reservation_of_the_next_job() -> None:
    new_jobs(5, queue="rate", state="blocked", limit_key="key", limit_rate=1 / INTERVAL, limit_burst=1)
    worker = Worker(slots=1)
    worker.limits.request_unblock_check(["key"], is_new=True)
    assert worker.claim() == ["rate"]
    LimitState.objects.update(tokens=1, reserved_tokens=0)
    with transaction.atomic():  # Another worker unblocks the next job first.
        assert len(limits.unblock_jobs(["key"], using="default").jobs) == 1
    before = LimitState.objects.values().get()
    worker.claim()
    assert LimitState.objects.values().get() == before
