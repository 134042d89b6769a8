"""The same with what holds jobs back: limits, keys that are free after the start, replacing, pauses, expiry."""

from __future__ import annotations

from typing import Any

import pytest
from django.db import transaction
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from django_pgqueue import consumer, operations
from django_pgqueue.jobs.enqueue import EnqueueRequest, enqueue
from django_pgqueue.maintenance.expire import expire
from django_pgqueue.models import Job as Row
from django_pgqueue.operations.transitions import apply_to_job, build_reschedule_operation
from django_pgqueue.policies import limits
from tests.integration.property.model import ENDED, WAITING, Job, claimable
from tests.integration.property.test_any_order import (
    FEW,
    HOUR,
    MANY,
    STEPS,
    AnyOrder,
    picks,
    run,
    sessions,
    some,
    timedelta_ago,
)
from tests.integration.property.test_any_order import limits as counts

CONCURRENCY = {"one": 1, "two": 2}
keys = st.sampled_from([*CONCURRENCY])
names = st.sampled_from("ab*")
drawn = {
    "queue": st.sampled_from("ab"),
    "priority": st.integers(-1, 1),
    "most": st.integers(1, 3),
    "later": st.booleans(),
    "key": st.sampled_from([None, "k", "l"]),
    "until_start": st.booleans(),
    "replaces": st.booleans(),
    "limit": st.sampled_from([*CONCURRENCY, None]),
    "expires": st.booleans(),
}


class WithPolicies(AnyOrder):
    """Draws from all rules of AnyOrder too."""

    def __init__(self) -> None:
        super().__init__()
        self.paused: set[str] = set()
        self.set_by_hand: dict[str, int] = {}

    # jobs in

    @initialize(first=st.lists(st.fixed_dictionaries(drawn), min_size=4, max_size=6))
    def begin_with_policies(self, first: list[dict[str, Any]]) -> None:
        for one in first:
            self.enqueue_with(0, **one)

    @rule(number=sessions, **drawn)
    def enqueue_with_policies(self, number: int, **drawn: Any) -> None:
        self.enqueue_with(number, **drawn)

    def enqueue_one(
        self, number: int, queue: str, priority: int, most: int, *, later: bool, key: str | None
    ) -> None:
        """Do as the plain model, but for a key whose holder has expired: that becomes what is asked for."""
        plain = {"limit": None, "expires": False, "replaces": False, "until_start": False}
        self.enqueue_with(number, key=key, queue=queue, priority=priority, most=most, later=later, **plain)

    def enqueue_with(self, number: int, key: str | None, **drawn: Any) -> None:
        if self.waits_for_lock(key):
            return
        limit, until_start = drawn["limit"], bool(key and drawn["until_start"])
        request = EnqueueRequest(
            task="shop.tasks.nothing",
            payload='{"args": [], "kwargs": {}}',
            queue=drawn["queue"],
            priority=drawn["priority"],
            max_attempts=drawn["most"],
            backend="default",
            delay=HOUR if drawn["later"] else None,
            unique_key=key,
            unique_until_start=until_start or None,
            limit_key=limit,
            limit_concurrency=CONCURRENCY.get(limit),
            expires_in=HOUR if drawn["expires"] else None,
            replaces=bool(key and drawn["replaces"]) or None,
        )
        new = self.on(number, lambda: enqueue(request, notify=False))
        holder = next(
            (job for job in self.jobs.values() if key and job.unique_key == key and job.holds_key), None
        )
        assert (new.job_id if new.existing else None) == (holder.id if holder else None)
        if holder is None:
            holder = self.jobs[new.job_id] = Job(new.job_id, "", 0, 0, key, "")
        elif not (request.replaces or holder.is_late) or holder.state == "running":
            assert holder.state == new.state
            return
        holder.queue, holder.priority, holder.max_attempts = (
            request.queue,
            request.priority,
            request.max_attempts,
        )
        holder.until_start = until_start and not holder.generation
        holder.limit_key, holder.expires = limit, "later" if drawn["expires"] else None
        holder.attempts, holder.due, holder.result = 0, False, None
        holder.state = "scheduled" if drawn["later"] else holder.enters
        assert holder.state == new.state

    # limits

    @some("blocked")
    @rule(number=sessions, asked=st.sets(keys, min_size=1))
    def admit(self, number: int, asked: set[str]) -> None:
        def work() -> limits.UnblockResult:
            limits.sync_limit_rules(sorted(asked), using="default")
            with transaction.atomic():
                return limits.unblock_jobs(sorted(asked), using="default")

        expected: set[int] = set()
        for key in asked:
            of_key = [job for job in self.jobs.values() if job.limit_key == key]
            most = self.set_by_hand.get(key, CONCURRENCY[key])
            room = max(most - sum(job.is_in_hand for job in of_key), 0)
            blocked = sorted(
                (job for job in of_key if job.state == "blocked"), key=lambda job: (-job.priority, job.id)
            )
            expected |= {job.id for job in blocked[:room]}
        admission = self.on(number, work)
        assert {job_id for _, (_, job_id) in admission.jobs} == expected
        for job_id in expected:
            self.jobs[job_id].state = "ready"

    @rule(number=sessions, key=keys, most=st.sampled_from([None, 0, 1, 2, 3]))
    def set_limit(self, number: int, key: str, most: int | None) -> None:
        if most is None:
            self.on(number, lambda: operations.clear_limit(key))
            self.set_by_hand.pop(key, None)
        else:
            self.on(number, lambda: operations.set_limit(key, concurrency=most))
            self.set_by_hand[key] = most

    # queues

    @rule(number=sessions, name=names)
    def pause(self, number: int, name: str) -> None:
        self.on(number, lambda: operations.pause_queue(name))
        self.paused.add(name)

    @precondition(lambda self: self.paused)
    @rule(number=sessions, all_of_them=st.booleans(), name=names)
    def resume(self, number: int, all_of_them: bool, name: str) -> None:
        for one in "ab*" if all_of_them else name:
            self.on(number, lambda one=one: operations.resume_queue(one))
            self.paused.discard(one)

    def is_paused(self, job: Job) -> bool:
        return not self.paused.isdisjoint((job.queue, "*"))

    @some("ready")
    @rule(number=sessions, limit=counts)
    def claim_from_open_queues(self, number: int, limit: int) -> None:
        session = self.free(number)
        expected = claimable([job for job in self.jobs.values() if not self.is_paused(job)], limit)
        got = session.do(lambda: consumer.claim(worker=session.name, limit=limit, lease=HOUR))
        assert {lease.job_id for lease in got} == {job.id for job in expected}
        self.take(got, session.name, Job.claim)

    @some("running", expired=True)
    @rule(number=sessions, limit=counts)
    def reclaim_from_open_queues(self, number: int, limit: int) -> None:
        session = self.free(number)
        expected = [
            job_id
            for job_id, job in sorted(self.jobs.items())
            if job.is_lost
            and not (job.is_spent or job.cancel_requested or self.is_paused(job))
            and job_id != self.locked
        ]
        got = session.do(lambda: consumer.reclaim(worker=session.name, limit=limit, lease=HOUR))
        assert [lease.job_id for lease in got] == expected[:limit]
        self.take(got, session.name, Job.reclaim)

    # times

    @some(*WAITING, expires="later")
    @rule(number=sessions, pick=picks)
    def time_to_begin_is_over(self, number: int, pick: int) -> None:
        waiting = [job for job in self.jobs.values() if job.state in WAITING and job.expires == "later"]
        job = waiting[pick % len(waiting)]
        change = {"expires_at": timedelta_ago()}
        self.on(number, lambda: Row.objects.filter(pk=job.id).update(**change))
        job.expires = "over"

    @some(*WAITING, expires="over")
    @rule(number=sessions)
    def expire(self, number: int) -> None:
        late = [job for job in self.jobs.values() if job.is_late]
        assert self.on(number, expire) == len(late)
        for job in late:
            job.state = "cancelled"

    @some(*WAITING)
    @rule(number=sessions, pick=picks, later=st.booleans())
    def reschedule(self, number: int, pick: int, later: bool) -> None:
        job = self.pick_job(pick, *WAITING, *WAITING, *ENDED)
        if job is None:
            return
        operation = build_reschedule_operation(HOUR if later else HOUR * 0)
        reply = self.on(number, lambda: apply_to_job(operation, job.id))
        assert reply.accepted is (job.state in WAITING)
        if reply.accepted:
            job.becomes_due(later=later)


@pytest.mark.slow
@pytest.mark.timeout(max(120, MANY * STEPS // 5))
@pytest.mark.parametrize(
    "examples", [pytest.param(FEW, id="few"), pytest.param(MANY, id="many", marks=pytest.mark.nightly)]
)
@pytest.mark.django_db(transaction=True)
def test_whatever_holds_jobs_back_every_transition_is_the_models(examples: int) -> None:
    run(WithPolicies, examples)
