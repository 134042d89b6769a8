"""A state machine of worker and operator actions, which compares the database with the reference model."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

from django.db import connection, transaction
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from django_pgqueue import operations, tracebacks
from django_pgqueue.constants import FailureKind, JobWriteKind
from django_pgqueue.db.sql import fetch_all
from django_pgqueue.jobs import claim as jobs_claim
from django_pgqueue.jobs import finish as jobs_finish
from django_pgqueue.jobs import outcomes
from django_pgqueue.jobs import reclaim as jobs_reclaim
from django_pgqueue.jobs.claim import ClaimSize
from django_pgqueue.jobs.enqueue import enqueue
from django_pgqueue.jobs.enqueue_request import EnqueueRequest
from django_pgqueue.jobs.lease import Lease, LeaseKey, build_lease_exclusion_params
from django_pgqueue.maintenance import expire
from django_pgqueue.maintenance.promote import promote_due_jobs
from django_pgqueue.models import Failure, Rejection
from django_pgqueue.models import Job as Row
from testproject import consumer
from testproject.lab.queue_invariants import find_violations
from tests.integration.property.connections import ConnectionThread, ConnectionThreads, commit, rollback
from tests.integration.property.model import FINISHED, UNFINISHED, Job, claimable
from tests.integration.property.runner import CLEAN
from tests.support.pruning import build_job_pruner, prune_until_done

HOUR = timedelta(hours=1)
sessions = st.integers(0, 2)
picks = st.integers(0, 1000)
limits = st.integers(1, 3)
REJECTED = ("superseded", "expired", "not_running", "missing")
OUTCOME_NAMES = st.sampled_from(
    [
        "complete",
        "fail",
        "fail_later",
        "fail_now",
        "fail_now",
        "release",
        "release",
        "snooze",
        "confirm_cancel",
    ]
)


def requires_job(*states: str, **facts: object) -> Any:
    """Return a precondition that requires a job in one of `states` with the given attribute values."""

    def holds(machine: JobStateMachine) -> bool:
        return any(
            job.state in states and all(getattr(job, name) == value for name, value in facts.items())
            for job in machine.jobs.values()
        )

    return precondition(holds)


class JobStateMachine(RuleBasedStateMachine):
    """A state machine that applies each operation to the database and the model and compares the results."""

    pool: ConnectionThreads

    def __init__(self) -> None:
        super().__init__()
        self.jobs: dict[int, Job] = {}
        self.leases: list[Lease] = []
        self.rejections: list[tuple[int, int, str, str]] = []
        self.gone: list[int] = []
        # At most one connection has an open transaction, which locks one job's row.
        self.holder: ConnectionThread | None = None
        self.locked: int | None = None
        self.upon_commit: Callable[[Job], None] = lambda job: None
        self.run_on(0, lambda: connection.cursor().execute(CLEAN))

    def teardown(self) -> None:
        if self.holder is not None:
            self.holder.do(rollback)

    # Helpers

    def get_idle_connection(self, number: int) -> ConnectionThread:
        """Return the numbered connection, or the next connection if it has an open transaction."""
        session = self.pool.all[number]
        return session if session is not self.holder else self.pool.all[(number + 1) % 3]

    def run_on(self, number: int, work: Callable[[], Any]) -> Any:
        return self.get_idle_connection(number).do(work)

    def pick_lease(self, pick: int) -> tuple[Lease, Job | None]:
        lease = self.leases[-1 - pick % min(len(self.leases), 8)]  # Prefer recent leases.
        return lease, self.jobs.get(lease.job_id)

    def pick_job(self, pick: int, *states: str) -> Job | None:
        """Return an unlocked job in one of `states`, or None."""
        found = [job for job in self.jobs.values() if job.state in states and job.id != self.locked]
        return found[pick % len(found)] if found else None

    def is_taken(self, key: str | None, but: int | None = None) -> bool:
        return any(job.holds_key and job.unique_key == key and job.id != but for job in self.jobs.values())

    def waits_for_lock(self, key: str | None) -> bool:
        """Whether the unique index would make this key wait for the open transaction."""
        return key is not None and self.locked is not None and self.jobs[self.locked].unique_key == key

    def expect(self, lease: Lease, job: Job | None, action: str, *, strict: bool) -> str:
        """Return the model's verdict and record any expected rejection."""
        verdict = job.verdict(lease.generation, action, strict=strict) if job else "missing"
        if verdict in REJECTED:
            self.rejections.append((lease.job_id, lease.generation, action, verdict))
        return verdict

    # Enqueueing

    @initialize(
        first=st.lists(
            st.tuples(st.sampled_from("ab"), st.integers(-1, 1), st.integers(1, 3)), min_size=2, max_size=4
        )
    )
    def enqueue_initial_jobs(self, first: list[tuple[str, int, int]]) -> None:
        for queue, priority, max_attempts in first:
            self.enqueue_one(0, queue, priority, max_attempts, later=False, key=None)

    @rule(
        number=sessions,
        queue=st.sampled_from("ab"),
        priority=st.integers(-1, 1),
        max_attempts=st.integers(1, 3),
        later=st.booleans(),
        key=st.sampled_from([None, None, None, "k", "l"]),
    )
    def enqueue(
        self, number: int, queue: str, priority: int, max_attempts: int, later: bool, key: str | None
    ) -> None:
        self.enqueue_one(number, queue, priority, max_attempts, later=later, key=key)

    def enqueue_one(
        self, number: int, queue: str, priority: int, max_attempts: int, *, later: bool, key: str | None
    ) -> None:
        if self.waits_for_lock(key):
            return
        request = EnqueueRequest(
            task="shop.tasks.nothing",
            payload='{"args": [], "kwargs": {}}',
            queue=queue,
            priority=priority,
            max_attempts=max_attempts,
            backend="default",
            delay=HOUR if later else None,
            unique_key=key,
        )
        new = self.run_on(number, lambda: enqueue(request, notify=False))
        taken = key is not None and self.is_taken(key)
        assert new.existing is taken
        if taken:
            assert self.jobs[new.job_id].unique_key == key
            assert self.jobs[new.job_id].state == new.state
            return
        assert new.job_id not in self.jobs
        self.jobs[new.job_id] = Job(new.job_id, queue, priority, max_attempts, key, new.state)
        assert new.state == ("scheduled" if later else "ready")

    @requires_job("scheduled", due=False)
    @rule(number=sessions, pick=picks)
    def make_job_due(self, number: int, pick: int) -> None:
        job = self.pick_job(pick, "scheduled")
        if job is not None:
            change = {"run_after": one_second_ago()}
            self.run_on(number, lambda: Row.objects.filter(pk=job.id).update(**change))
            job.due = True

    @requires_job("scheduled")
    @rule(number=sessions, limit=limits)
    def mark_due_jobs_ready(self, number: int, limit: int) -> None:
        due = sorted(job.id for job in self.jobs.values() if job.state == "scheduled" and job.due)
        count = self.run_on(number, lambda: promote_due_jobs(limit=limit))
        assert count == min(len(due), limit)
        became = self.run_on(
            number,
            lambda: set(
                Row.objects.exclude(state="scheduled").filter(pk__in=due).values_list("pk", flat=True)
            ),
        )
        assert len(became) == count
        for job_id in became:
            self.jobs[job_id].state, self.jobs[job_id].due = self.jobs[job_id].state_when_due, False

    # claims

    @requires_job("ready")
    @rule(number=sessions, limit=limits)
    def claim(self, number: int, limit: int) -> None:
        session = self.get_idle_connection(number)
        expected = claimable(list(self.jobs.values()), limit)
        got = session.do(
            lambda: jobs_claim.claim(worker=session.name, size=ClaimSize(limit=limit), lease=HOUR)
        )
        assert [lease.job_id for lease in got] == [
            job.id for job in sorted(expected, key=lambda job: (-job.priority, job.id))
        ]
        self.check_claims(got, session.name, Job.claim)

    @requires_job("running", expired=True)
    @rule(number=sessions, limit=limits, holds=st.booleans())
    def reclaim(self, number: int, limit: int, holds: bool) -> None:
        """Reclaim expired jobs. With `holds`, exclude the connection's own leases, as a worker does."""
        session = self.get_idle_connection(number)
        held = [lease for lease in self.leases if holds and lease.worker == session.name]
        left_alone = {(lease.job_id, lease.generation) for lease in held}
        expected = [
            job.id
            for job in sorted(self.jobs.values(), key=lambda job: (-job.priority, job.id))
            if job.has_expired_lease
            and not job.is_out_of_attempts
            and not job.cancel_requested
            and job.id != self.locked
            and (job.id, job.generation) not in left_alone
        ][:limit]
        params = {
            "queues": None,
            "excluded": [],
            **build_lease_exclusion_params([lease.key for lease in held]),
        }

        def scan_and_reclaim() -> list[Lease]:
            job_ids = None
            if holds:
                job_ids = [key[0] for key in fetch_all(jobs_reclaim.SELECT_EXPIRED_LEASES, params, "default")]
            return jobs_reclaim.reclaim(worker=session.name, only_ids=job_ids, limit=limit, lease=HOUR)

        got = session.do(scan_and_reclaim)
        assert [lease.job_id for lease in got] == expected
        self.check_claims(got, session.name, Job.reclaim)

    def check_claims(self, got: list[Lease], worker: str, how: Callable[[Job, str], None]) -> None:
        for lease in got:
            job = self.jobs[lease.job_id]
            before = job.generation
            how(job, worker)
            assert lease.key[:2] == (job.id, before + 1)
            assert (lease.attempt, lease.max_attempts) == (job.attempts, job.max_attempts)
            assert lease.worker_ids == job.workers
            self.leases.append(lease)

    @requires_job("running", expired=False)
    @rule(number=sessions, pick=picks)
    def expire_lease(self, number: int, pick: int) -> None:
        job = self.pick_job(pick, "running")
        if job is not None:
            change = {"lease_until": one_second_ago()}
            self.run_on(number, lambda: Row.objects.filter(pk=job.id).update(**change))
            job.expired = True

    @requires_job("running", expired=True)
    @rule(number=sessions, limit=limits)
    def finalize_exhausted_jobs(self, number: int, limit: int) -> None:
        expected = [
            job
            for job in sorted(self.jobs.values(), key=lambda job: job.id)
            if job.has_expired_lease
            and (job.is_out_of_attempts or job.cancel_requested)
            and job.id != self.locked
        ][:limit]
        spent = self.run_on(number, lambda: expire.finalize_exhausted_jobs(limit=limit))
        assert sorted(item.job_id for item in spent) == [job.id for job in expected]
        for job in expected:
            job.exhaust()
        assert {item.job_id: item.state for item in spent} == {job.id: job.state for job in expected}

    # Fenced writes with current and stale leases

    @precondition(lambda self: self.leases)
    @rule(number=sessions, picked=st.lists(picks, min_size=1, max_size=4), strict=st.booleans())
    def renew_leases(self, number: int, picked: list[int], strict: bool) -> None:
        chosen = {item.key: (item, job) for item, job in map(self.pick_lease, picked)}
        expected: dict[str, set[LeaseKey]] = {"renewed": set(), "busy": set(), "cancel": set()}
        lost = {}
        for key, (lease, job) in chosen.items():
            # A locked row that is still this generation's is neither renewed nor lost.
            mine = job is not None and job.state == "running" and job.generation == lease.generation
            if mine and lease.job_id == self.locked:
                # This includes expired leases: the job's fence may hold the lock and renew the lease.
                expected["busy"].add(key)
                continue
            verdict = self.expect(lease, job, "renew", strict=strict)
            if verdict == "accepted":
                expected["renewed"].add(key)
                job.expired = False
                if job.cancel_requested:
                    expected["cancel"].add(key)
            else:
                lost[key] = verdict
        asked = [fenced(lease, strict) for lease, _ in chosen.values()]
        reply = self.run_on(number, lambda: consumer.renew(asked))
        assert (reply.renewed, reply.busy, reply.cancel_requested) == tuple(expected.values())
        assert {item.key: str(item.verdict) for item in reply.lost} == lost

    @precondition(lambda self: self.leases)
    @rule(number=sessions, pick=picks, how=OUTCOME_NAMES, strict=st.booleans())
    def save_single_outcome(self, number: int, pick: int, how: str, strict: bool) -> None:
        self.save_outcome(number, pick, how, strict, batched=False)

    @precondition(lambda self: self.leases)
    @rule(number=sessions, pick=picks, how=OUTCOME_NAMES, strict=st.booleans())
    def save_outcome_in_batch(self, number: int, pick: int, how: str, strict: bool) -> None:
        self.save_outcome(number, pick, how, strict, batched=True)

    def save_outcome(self, number: int, pick: int, how: str, strict: bool, *, batched: bool) -> None:
        """Save an outcome individually, or in a batch that skips locked rows as the worker loop does."""
        lease, job = self.pick_lease(pick)
        locked = lease.job_id == self.locked
        if locked and not batched:
            return  # it would wait
        outcome = build_outcome(fenced(lease, strict), how)
        is_owner = job is not None and job.state == "running" and job.generation == lease.generation
        if locked and is_owner and not (strict and job.expired):
            assert self.run_on(number, lambda: end_in_batch(outcome)).was_blocked_by_lock
            return
        verdict = self.expect(lease, job, str(outcome.action), strict=strict)
        if batched or how == "confirm_cancel":
            reply = self.run_on(number, lambda: end_in_batch(outcome))
            assert str(reply.verdict) == verdict
        else:
            assert str(self.run_on(number, lambda: WRITES[how](fenced(lease, strict)))) == verdict
        if verdict == "accepted":
            assert job is not None
            apply(job, outcome)

    # a transaction that is held open over other rules

    @precondition(lambda self: self.leases and self.holder is None)
    @rule(number=sessions, pick=picks, how=st.sampled_from(["fence", "complete", "fail", "release"]))
    def begin_transaction(self, number: int, pick: int, how: str) -> None:
        lease, job = self.pick_lease(pick)
        if job is None or job.verdict(lease.generation, "renew", strict=False) != "accepted":
            return
        holder = self.pool.all[number]

        def begin() -> None:
            connection.set_autocommit(False)
            if how == "fence":
                assert Row.objects.held_by_lease(lease).select_for_update(no_key=True).values_list("pk")
            else:
                assert jobs_finish.save_outcomes([build_outcome(lease, how)], using="default", wait=True)

        holder.do(begin)
        self.holder, self.locked = holder, job.id
        self.upon_commit = (
            (lambda job: None) if how == "fence" else lambda job: apply(job, build_outcome(lease, how))
        )

    @precondition(lambda self: self.holder is not None)
    @rule(commits=st.booleans())
    def commit_or_roll_back(self, commits: bool) -> None:
        assert self.holder is not None and self.locked is not None
        self.holder.do(commit if commits else rollback)
        if commits:
            self.upon_commit(self.jobs[self.locked])
        self.holder = self.locked = None

    # operators

    @requires_job(*UNFINISHED)
    @rule(number=sessions, pick=picks)
    def cancel(self, number: int, pick: int) -> None:
        job = self.pick_job(pick, *FINISHED, *UNFINISHED)
        if job is not None:
            expected = job.cancel()
            reply = self.run_on(number, lambda: operations.cancel(job.id))
            assert bool(reply) is (expected is not None)
            assert reply.message == (expected or f"the job has already finished as {job.state}")

    @requires_job(*FINISHED)
    @rule(number=sessions, pick=picks)
    def retry(self, number: int, pick: int) -> None:
        job = self.pick_job(pick, *FINISHED, *FINISHED, *UNFINISHED)
        if job is None or self.waits_for_lock(job.unique_key):
            return
        taken = (
            job.unique_key is not None
            and job.unique_key_applies
            and self.is_taken(job.unique_key, but=job.id)
        )
        reply = self.run_on(number, lambda: operations.retry(job.id, include_done=True))
        assert bool(reply) is (job.state in FINISHED and not taken)
        if reply:
            job.retry()

    @requires_job("scheduled")
    @rule(number=sessions, pick=picks)
    def run_now(self, number: int, pick: int) -> None:
        job = self.pick_job(pick, "scheduled", "ready", "running", "done")
        if job is not None:
            reply = self.run_on(number, lambda: operations.run_now(job.id))
            assert bool(reply) is (job.state == "scheduled")
            if reply:
                job.becomes_due()

    @requires_job(*FINISHED)
    @rule(number=sessions, done=st.booleans(), failed=st.booleans())
    def prune(self, number: int, done: bool, failed: bool) -> None:
        no_retention = timedelta(0)
        job_pruner = build_job_pruner(
            no_retention if done else None, no_retention if failed else None, page=3
        )

        prunable_ids = {
            job.id
            for job in self.jobs.values()
            if (done and job.state == "done") or (failed and job.state in ("failed", "cancelled"))
        }
        assert self.run_on(number, lambda: prune_until_done(job_pruner)) == len(prunable_ids)
        self.jobs = {job_id: job for job_id, job in self.jobs.items() if job_id not in prunable_ids}

    # Invariants

    @invariant()
    def database_matches_model(self) -> None:
        rows, failures, rejections, broken = self.run_on(0, snapshot)
        assert rows == {
            job.id: (job.state, job.generation, job.attempts, job.workers, job.cancel_requested, job.result)
            for job in self.jobs.values()
        }
        assert failures == sorted(
            (job.id, *failure) for job in self.jobs.values() for failure in job.failures
        )
        assert sorted(rejections) == sorted(self.rejections)
        assert broken == []


def one_second_ago() -> Any:
    from django.db.models.functions import Now

    return Now() - timedelta(seconds=1)


def fenced(lease: Lease, strict: bool) -> Lease:
    return lease._replace(fencing="strict") if strict else lease


def build_outcome(lease: Lease, how: str) -> outcomes.AttemptOutcome:
    text = tracebacks.format_exception_as_text(ValueError("boom"))
    match how:
        case "complete":
            return outcomes.AttemptOutcome.done(lease, f'{{"by": {lease.generation}}}')
        case "fail":
            return outcomes.AttemptOutcome.failed(lease, text, None)
        case "fail_later":
            return outcomes.AttemptOutcome.failed(lease, text, HOUR)
        case "fail_now":
            return outcomes.AttemptOutcome.failed(lease, text, timedelta(0))
        case "release":
            return outcomes.AttemptOutcome.released(lease)
        case "snooze":
            return outcomes.AttemptOutcome.snoozed(lease, HOUR)
    return outcomes.AttemptOutcome.failed(lease, text, None, FailureKind.CANCELLED)


WRITES: dict[str, Callable[[Lease], Any]] = {
    "complete": lambda lease: consumer.complete(lease, {"by": lease.generation}),
    "fail": lambda lease: consumer.fail(lease, ValueError("boom")),
    "fail_later": lambda lease: consumer.fail(lease, ValueError("boom"), delay=HOUR),
    "fail_now": lambda lease: consumer.fail(lease, ValueError("boom"), delay=timedelta(0)),
    "release": consumer.release,
    "snooze": lambda lease: consumer.release(lease, delay=HOUR),
}


def apply(job: Job, outcome: outcomes.AttemptOutcome) -> None:
    done = outcome.action == JobWriteKind.COMPLETE
    job.end(
        str(outcome.action),
        str(outcome.state),
        result={"by": outcome.lease.generation} if done else None,
        kind=str(outcome.kind) if outcome.kind else None,
    )


def end_in_batch(outcome: outcomes.AttemptOutcome) -> outcomes.OutcomeSaveResult:
    with transaction.atomic():
        accepted = jobs_finish.save_outcomes([outcome], using="default")
    (reply,) = jobs_finish.resolve_outcomes([outcome], accepted, using="default")
    return reply


def row_to_tuple(row: Row) -> tuple[Any, ...]:
    stopping = row.cancel_requested_at is not None
    return row.state, row.generation, row.attempts, row.worker_ids, stopping, row.result


def snapshot() -> tuple[Any, ...]:
    rows = {row.pk: row_to_tuple(row) for row in Row.objects.all()}
    failures = sorted(Failure.objects.values_list("job_id", "generation", "kind"))
    rejections = list(Rejection.objects.values_list("job_id", "generation", "action", "verdict"))
    broken = list(find_violations().items())
    return rows, failures, rejections, broken
