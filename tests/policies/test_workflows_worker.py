"""What a worker looks at for the sake of jobs that wait for those which it ends."""

from __future__ import annotations

import pytest
from django.db import transaction

from django_pgqueue import chain, consumer, group, task
from django_pgqueue.constants import Verdict
from django_pgqueue.jobs import finish
from django_pgqueue.jobs.lease import Lease
from django_pgqueue.jobs.outcomes import AttemptOutcome, WriteResult
from django_pgqueue.models import Job
from django_pgqueue.policies.workflows import DependencyCheck, DependencyResolver, UnblockedJobs, unblock_dependents
from django_pgqueue.worker.reporter import Reporter
from tests.support.tools import claim_one

pytestmark = pytest.mark.django_db(transaction=True)


@task
def plain() -> None:
    """Do nothing."""


@pytest.fixture
def following() -> DependencyResolver:
    return DependencyResolver(using="default", send=Reporter(name="test").send)


def exchange(following: DependencyResolver, *endings: AttemptOutcome) -> UnblockedJobs | None:
    """End these jobs and look at what waits for them, as an exchange does; None if there was nothing to look at."""
    asked = following.get_due_check(endings)
    with transaction.atomic():
        finish.save_outcomes(endings, using="default")
        released = asked and unblock_dependents(asked.finished, children=asked.children, using="default")
    if asked and released:
        following.record_result(asked, released)
    return released or None


def states() -> list[str]:
    return list(Job.objects.order_by("pk").values_list("state", flat=True))


def test_the_ends_of_plain_jobs_cost_nothing(following: DependencyResolver, lease: Lease) -> None:
    assert following.get_due_check([]) is following.get_due_check([AttemptOutcome.done(lease)]) is None
    assert not following.has_pending_checks


def test_a_child_that_still_needs_something_is_looked_at_once_more_after_the_commit(
    following: DependencyResolver,
) -> None:
    """Another worker may have ended the rest in the meantime: neither has seen the other's end."""
    *_, child = group(plain.s(), plain.s()).then(plain.s()).enqueue().ids
    first, second = claim_one(), claim_one()
    exchange(following, AttemptOutcome.done(first))
    assert (following.has_pending_checks, states()) == (True, ["done", "running", "blocked"])
    with transaction.atomic():
        finish.save_outcomes(
            [AttemptOutcome.done(second)], using="default"
        )  # the other worker's, which looks at nothing yet
    assert following.get_due_check([]) == DependencyCheck([], [child])
    exchange(following)
    assert (following.has_pending_checks, states()) == (False, ["done", "done", "ready"])


def test_an_end_whose_reply_was_lost_is_made_up_for(following: DependencyResolver) -> None:
    chain(plain.s(), plain.s()).enqueue()
    ending = AttemptOutcome.done(claim_one())
    with transaction.atomic():
        finish.save_outcomes([ending], using="default")
    following.record_finished_jobs([WriteResult(ending, Verdict.ALREADY_ACCEPTED, "done")])
    assert following.has_pending_checks
    exchange(following)
    assert (following.has_pending_checks, states()) == (False, ["done", "ready"])


def test_what_needs_a_lost_job_is_cancelled_apart_from_the_exchange(following: DependencyResolver) -> None:
    chain(plain.s(), plain.s(), plain.s()).enqueue()
    lease = claim_one()
    assert consumer.fail(lease, ValueError("no")) == Verdict.ACCEPTED
    ending = AttemptOutcome.done(lease)._replace(state="failed")
    assert following.get_due_check([ending]) is None
    following.record_finished_jobs([WriteResult(ending, Verdict.ACCEPTED, "failed")])
    assert following.has_pending_checks
    following.resolve_unsuccessful_jobs()
    assert (following.has_pending_checks, states()) == (False, ["failed", "cancelled", "cancelled"])
