"""A job is unblocked exactly once when its last two prerequisites finish concurrently."""

from collections import Counter
from collections.abc import Callable

import pytest
from django.db import transaction

from django_pgqueue import group, operations, task
from django_pgqueue.jobs import claim
from django_pgqueue.jobs.claim import ClaimSize
from django_pgqueue.jobs.finish import save_outcomes
from django_pgqueue.jobs.lease import Lease
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.models import Event, Job
from django_pgqueue.policies.workflows import DependencyResolver
from tests.support.concurrency import run_in_lockstep

pytestmark = pytest.mark.django_db(transaction=True)


@task
def member(number: int) -> int:
    """Return a number."""
    return number


def make_worker_step(leases: list[Lease]) -> Callable[[int], int]:
    """Return a function that simulates one iteration of the worker loop.

    The function completes a job, checks its dependents again after the commit, and returns the number of jobs
    that it unblocked.
    """
    resolver = DependencyResolver(using="default", send=None, on_blocked=list)  # type: ignore[arg-type]  # nothing is cancelled here

    def dispatch(outcomes: list[AttemptOutcome]) -> int:
        request = resolver.prepare_batch(outcomes)
        if request is None:
            return 0
        with transaction.atomic():
            assert len(save_outcomes(outcomes, using="default")) == len(outcomes)
            return len(resolver.unblock_batch(request))

    def run(number: int) -> int:
        count = dispatch([AttemptOutcome.done(leases[number])])
        while resolver.has_pending_checks:
            count += dispatch([])
        return count

    return run


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("rounds", [200, 1000])
def test_concurrent_prerequisite_completions_unblock_dependent_once(rounds: int) -> None:
    with transaction.atomic():
        for number in range(rounds):
            group(member.s(number), member.s(number)).then(member.s(number)).enqueue()
    leases = sorted(claim.claim(worker="w", size=ClaimSize(limit=2 * rounds)), key=lambda lease: lease.job_id)
    assert len(leases) == 2 * rounds
    replies = run_in_lockstep(rounds, make_worker_step(leases[::2]), make_worker_step(leases[1::2]))
    assert Counter(map(sum, zip(*replies, strict=True))) == {1: rounds}
    assert Counter(Job.objects.values_list("state", flat=True)) == {"done": 2 * rounds, "ready": rounds}


@pytest.mark.slow
def test_job_cancelled_just_as_its_prerequisites_finish_stays_cancelled() -> None:
    rounds = 200
    workflows = [
        group(member.s(number), member.s(number)).then(member.s(number)).enqueue() for number in range(rounds)
    ]
    leases = {lease.job_id: lease for lease in claim.claim(worker="w", size=ClaimSize(limit=2 * rounds))}
    worker_steps = [
        make_worker_step([leases[int(workflow[index].id)] for workflow in workflows]) for index in (0, 1)
    ]
    run_in_lockstep(rounds, *worker_steps, lambda number: operations.cancel(workflows[number].last))
    after = Counter(
        Job.objects.filter(pk__in=[int(workflow.last.id) for workflow in workflows]).values_list(
            "state", flat=True
        )
    )
    assert after == {"cancelled": rounds}
    assert Event.objects.filter(kind="cancel_requested").count() == rounds
