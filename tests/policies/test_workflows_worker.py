"""Tests for how a worker resolves the dependents of the jobs that it finishes."""

import pytest
from django.db import transaction

from django_pgqueue import chain, group, task
from django_pgqueue.constants import Verdict
from django_pgqueue.jobs import finish
from django_pgqueue.jobs.lease import Lease
from django_pgqueue.jobs.outcomes import AttemptOutcome, OutcomeSaveResult
from django_pgqueue.models import Job
from django_pgqueue.policies.workflows import (
    DependencyCheckBatch,
    DependencyResolver,
)
from django_pgqueue.worker.reporter import JobOutcomeReporter
from testproject import consumer
from tests.support.jobs import claim_one

pytestmark = pytest.mark.django_db(transaction=True)


@task
def plain() -> None:
    """Do nothing."""


@pytest.fixture
def resolver() -> DependencyResolver:
    return DependencyResolver(using="default", send=JobOutcomeReporter(name="test").send, on_blocked=list)


def dispatch(resolver: DependencyResolver, *outcomes: AttemptOutcome) -> None:
    """Save the outcomes and unblock dependents, as the dispatcher does."""
    pending = resolver.prepare_batch(outcomes)
    with transaction.atomic():
        finish.save_outcomes(outcomes, using="default")
        if pending:
            resolver.unblock_batch(pending)


def states() -> list[str]:
    return list(Job.objects.order_by("pk").values_list("state", flat=True))


def test_finishing_job_without_dependents_triggers_no_dependency_check(
    resolver: DependencyResolver, lease: Lease
) -> None:
    assert resolver.prepare_batch([]) is resolver.prepare_batch([AttemptOutcome.done(lease)]) is None
    assert not resolver.has_pending_checks


def test_blocked_dependent_is_rechecked_after_commit(
    resolver: DependencyResolver,
) -> None:
    """Two workers may finish the last prerequisites concurrently, without seeing each other's update."""
    *_, child = group(plain.s(), plain.s()).then(plain.s()).enqueue().ids
    first, second = claim_one(), claim_one()
    dispatch(resolver, AttemptOutcome.done(first))
    assert (resolver.has_pending_checks, states()) == (True, ["done", "running", "blocked"])
    with transaction.atomic():
        finish.save_outcomes(
            [AttemptOutcome.done(second)], using="default"
        )  # The other worker saves its outcome without checking dependents.
    assert resolver.prepare_batch([]) == DependencyCheckBatch([first.job_id], [child])
    dispatch(resolver)
    assert (resolver.has_pending_checks, states()) == (False, ["done", "done", "ready"])


def test_workflow_continues_if_database_reply_to_commit_is_lost(resolver: DependencyResolver) -> None:
    chain(plain.s(), plain.s()).enqueue()
    outcome = AttemptOutcome.done(claim_one())
    with transaction.atomic():
        finish.save_outcomes([outcome], using="default")
    resolver.record_saved_outcomes([OutcomeSaveResult(outcome, Verdict.ALREADY_ACCEPTED, "done")])
    assert resolver.has_pending_checks
    dispatch(resolver)
    assert (resolver.has_pending_checks, states()) == (False, ["done", "ready"])


def test_dependents_of_failed_job_are_cancelled_after_its_failure_is_saved(
    resolver: DependencyResolver,
) -> None:
    chain(plain.s(), plain.s(), plain.s()).enqueue()
    lease = claim_one()
    assert consumer.fail(lease, ValueError("no")) == Verdict.ACCEPTED
    outcome = AttemptOutcome.done(lease)._replace(state="failed")
    assert resolver.prepare_batch([outcome]) is None
    resolver.record_saved_outcomes([OutcomeSaveResult(outcome, Verdict.ACCEPTED, "failed")])
    assert resolver.has_pending_checks
    resolver.update_dependents_of_unsuccessful_jobs()
    assert (resolver.has_pending_checks, states()) == (False, ["failed", "cancelled", "cancelled"])


def test_check_stays_pending_if_its_transaction_is_rolled_back(resolver: DependencyResolver) -> None:
    chain(plain.s(), plain.s()).enqueue()
    outcome = AttemptOutcome.done(claim_one())
    finish.save_outcomes([outcome], using="default")
    resolver.record_saved_outcomes([OutcomeSaveResult(outcome, Verdict.ALREADY_ACCEPTED, "done")])
    with transaction.atomic():
        assert resolver.unblock_batch(resolver.prepare_batch([]))
        transaction.set_rollback(True)
    assert (resolver.seconds_until_wakeup, states()) == (0, ["done", "blocked"])
