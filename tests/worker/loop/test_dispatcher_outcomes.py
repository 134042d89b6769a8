"""Tests for the dispatcher's transaction, and how it handles accepted, rejected and locked outcomes."""

import threading

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_pgqueue.conf import Options
from django_pgqueue.jobs import bulk, finish
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.models import Job, LimitState, Queue
from django_pgqueue.policies.limits import LimitUnblocker
from django_pgqueue.worker.attempt.loader import UnimportableTaskTracker
from django_pgqueue.worker.leases import LeaseRegistry
from django_pgqueue.worker.loop.claimer import JobClaimer
from django_pgqueue.worker.loop.dispatcher import Dispatcher
from django_pgqueue.worker.loop.planning import NO_CLAIM, ClaimAction, ClaimPlan
from django_pgqueue.worker.options import WorkerSettings
from django_pgqueue.worker.polling import LiveWorkerCounts
from django_pgqueue.worker.reporter import JobOutcomeReporter
from tests.support.concurrency import session
from tests.support.jobs import claim_one, expire_and_reclaim, new_job
from tests.worker.factories import make_claimed_job, make_pacer

pytestmark = pytest.mark.django_db(transaction=True)


class DispatcherHarness:
    """A Dispatcher and its lease registry, without a running worker."""

    def __init__(self, queues: tuple[str, ...] | None = None) -> None:
        reporter = JobOutcomeReporter(name="test")
        self.registry = LeaseRegistry(threading.Event())
        limits = LimitUnblocker(using="default")
        self.dispatcher = Dispatcher(
            using="default",
            registry=self.registry,
            claimer=JobClaimer(
                WorkerSettings(using="default", options=Options(), queues=queues),
                self.registry,
                UnimportableTaskTracker(),
                LiveWorkerCounts(),
            ),
            unblockers=[limits],
            pacer=make_pacer(limits, self.registry),
            reporter=reporter,
        )

    def make_outcome(self, result: str | None = None) -> AttemptOutcome:
        """Create and claim a job, and give the dispatcher a successful outcome for it."""
        new_job()
        claimed_job = make_claimed_job(claim_one())
        self.registry.add([claimed_job])
        claimed_job.end(AttemptOutcome.done(claimed_job.lease, result))
        (outcome,) = self.registry.pop_pending_outcomes()
        self.dispatcher.add_outcomes([outcome], is_stopping=False)
        return outcome

    def save(self) -> list[int]:
        """Run one of the loop's transactions, and return the IDs of the jobs whose outcomes it has saved."""
        self.dispatcher.add_outcomes([], is_stopping=False)
        accepted = self.dispatcher.dispatch(NO_CLAIM).accepted
        self.dispatcher.handle_accepted_outcomes(accepted)
        self.dispatcher.handle_unaccepted_outcomes(is_stopping=False)
        return [job_id for job_id, _, _ in accepted]

    def poll(self) -> list[str]:
        """Dispatch a claim for one job, and return the statements that were sent."""
        with CaptureQueriesContext(connection) as queries:
            self.dispatcher.dispatch(ClaimPlan(ClaimAction.CLAIM, 1, 1))
        return [query["sql"] for query in queries]


def test_worker_stops_tracking_lease_after_job_outcome_is_saved() -> None:
    harness = DispatcherHarness()
    outcomes = [harness.make_outcome(), harness.make_outcome()]
    accepted = finish.save_outcomes(outcomes[:1], using="default")
    assert harness.dispatcher.handle_accepted_outcomes(accepted) == 0
    assert harness.registry.keys() == [outcomes[1].lease.key]


def test_worker_drops_lease_without_retrying_if_job_outcome_is_rejected() -> None:
    harness = DispatcherHarness()
    outcome = harness.make_outcome()
    expire_and_reclaim(outcome.lease)
    assert not finish.save_outcomes([outcome], using="default")
    assert harness.dispatcher.handle_unaccepted_outcomes(is_stopping=False) == 0
    assert (harness.registry.keys(), harness.dispatcher.outcomes) == ([], [])


def test_saving_outcome_is_retried_if_job_row_is_locked() -> None:
    harness = DispatcherHarness()
    outcome = harness.make_outcome()
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [outcome.lease.job_id])
        assert not finish.save_outcomes([outcome], using="default")
        harness.dispatcher.handle_unaccepted_outcomes(is_stopping=False)
    assert harness.registry.keys() == [outcome.lease.key]
    assert harness.dispatcher.outcomes == [outcome]
    assert not harness.registry.pop_pending_outcomes()  # The prefetcher would count the outcome again.
    assert harness.dispatcher.seconds_until_wakeup is not None


def test_deferred_claim_is_made_only_if_the_transaction_unblocks_a_job() -> None:
    harness, plan = DispatcherHarness(), ClaimPlan(ClaimAction.DEFER, 2, 2)
    new_job(limit_key="key", limit_concurrency=1)
    first = claim_one()
    ready_id = new_job()
    assert harness.dispatcher.dispatch(plan).leases == []
    blocked_id = new_job(state="blocked", limit_key="key", limit_concurrency=1)
    LimitState.objects.create(key="key", concurrency=1)
    harness.dispatcher.add_outcomes([AttemptOutcome.done(first)], is_stopping=False)
    assert [lease.job_id for lease in harness.dispatcher.dispatch(plan).leases] == [ready_id, blocked_id]


@pytest.mark.parametrize("queues", [None, ("default", "reports")])
def test_empty_poll_is_one_statement_without_a_transaction(queues: tuple[str, ...] | None) -> None:
    harness = DispatcherHarness(queues)
    assert [len(harness.poll()) for _ in range(3)] == [1, 1, 1]
    new_job()
    harness.poll()
    assert Job.objects.get().state == "running"


def test_poll_checks_the_concurrency_limit_and_claims_in_one_transaction() -> None:
    Queue.objects.create(name="default", concurrency=1)
    new_job()
    _, begin, lock, count, claim, commit = DispatcherHarness().poll()
    assert (begin, commit) == ("BEGIN", "COMMIT")
    assert "FOR NO KEY UPDATE" in lock and "count(*)" in count and "SET state = 'running'" in claim


def test_outcomes_are_saved_in_the_transaction_of_the_next_claim() -> None:
    harness = DispatcherHarness()
    harness.make_outcome()
    new_job()
    begin, *statements, commit = harness.poll()
    assert (begin, len(statements), commit) == ("BEGIN", 3, "COMMIT")  # Save, look up the queues, claim.


def test_each_transaction_saves_one_batch_and_the_next_follows_without_a_pause(monkeypatch) -> None:
    monkeypatch.setattr(bulk, "MAX_BATCH_CHARS", 5)
    harness = DispatcherHarness()
    ids = [harness.make_outcome('"large"').lease.job_id for _ in range(3)]
    saved = [harness.save()]
    assert harness.dispatcher.seconds_until_wakeup == 0
    saved += [harness.save(), harness.save()]
    assert sorted(saved) == [[job_id] for job_id in ids]
    assert (len(harness.registry), harness.dispatcher.seconds_until_wakeup) == (0, None)


@pytest.mark.parametrize("position", range(3))
def test_locked_job_with_a_large_result_does_not_hold_up_the_others(monkeypatch, position) -> None:
    monkeypatch.setattr(bulk, "MAX_BATCH_CHARS", 5)
    harness = DispatcherHarness()
    ids = [harness.make_outcome('"large"').lease.job_id for _ in range(3)]
    locked = ids.pop(position)
    with session() as other, other.transaction():
        other.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [locked])
        assert sorted(harness.save() + harness.save() + harness.save()) == ids
    assert harness.save() == [locked]
