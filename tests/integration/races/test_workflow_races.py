"""The last two that a job needs end at the same moment: it is released, and once."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import pytest
from django.db import transaction

from django_pgqueue import group, operations, task
from django_pgqueue.jobs import claim
from django_pgqueue.jobs.finish import save_outcomes
from django_pgqueue.jobs.lease import Lease
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.models import Event, Job
from django_pgqueue.policies.workflows import DependencyResolver, unblock_dependents
from tests.support.tools import in_step

pytestmark = pytest.mark.django_db(transaction=True)

ROUNDS = 1000


@task
def member(number: int) -> int:
    """Return a number."""
    return number


def worker_with(held: list[Lease]) -> Callable[[int], int]:
    """Return what a worker's loop does in a round: it ends its job, and looks once more after the commit.

    Each round counts the jobs that it has released.
    """
    following = DependencyResolver(using="default", send=None)  # type: ignore[arg-type]  # nothing is cancelled here

    def exchange(endings: list[AttemptOutcome]) -> int:
        asked = following.get_due_check(endings)
        if asked is None:
            return 0
        with transaction.atomic():
            assert len(save_outcomes(endings, using="default")) == len(endings)
            released = unblock_dependents(asked.finished, children=asked.children, using="default")
        following.record_result(asked, released)
        return len(released.ready)

    def run(number: int) -> int:
        count = exchange([AttemptOutcome.done(held[number])])
        while following.has_pending_checks:
            count += exchange([])
        return count

    return run


@pytest.mark.slow
def test_two_last_members_that_end_at_the_same_moment_release_the_next_once_a_thousand_times() -> None:
    with transaction.atomic():
        for number in range(ROUNDS):
            group(member.s(number), member.s(number)).then(member.s(number)).enqueue()
    held = sorted(claim.claim(worker="w", limit=2 * ROUNDS), key=lambda lease: lease.job_id)
    assert len(held) == 2 * ROUNDS
    replies = in_step(ROUNDS, worker_with(held[::2]), worker_with(held[1::2]))
    assert Counter(map(sum, zip(*replies, strict=True))) == {1: ROUNDS}
    assert Counter(Job.objects.values_list("state", flat=True)) == {"done": 2 * ROUNDS, "ready": ROUNDS}


@pytest.mark.slow
def test_a_cancel_against_the_last_end_leaves_the_next_job_cancelled_or_ready_and_never_blocked() -> None:
    rounds = 200
    flows = [
        group(member.s(number), member.s(number)).then(member.s(number)).enqueue() for number in range(rounds)
    ]
    held = {lease.job_id: lease for lease in claim.claim(worker="w", limit=2 * rounds)}
    ends = [worker_with([held[int(flow[place].id)] for flow in flows]) for place in (0, 1)]
    in_step(rounds, *ends, lambda number: operations.cancel(flows[number].last))
    after = Counter(
        Job.objects.filter(pk__in=[int(flow.last.id) for flow in flows]).values_list("state", flat=True)
    )
    assert after == {"cancelled": rounds}
    assert Event.objects.filter(kind="cancel_requested").count() == rounds
