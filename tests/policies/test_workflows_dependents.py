"""What waits for a job that has ended: one look releases it, or cancels it with all that needs it."""

from __future__ import annotations

from datetime import timedelta

import pytest

from django_pgqueue import chain, group, task
from django_pgqueue.models import Failure, Job
from django_pgqueue.policies.workflows import cancel_dependents, resolve_dependents, unblock_dependents

pytestmark = pytest.mark.django_db


@task
def plain() -> None:
    """Do nothing."""


@task(limit="bank", concurrency=1)
def limited() -> None:
    """Do nothing."""


def end(*ids: int, state: str = "done") -> None:
    Job.objects.filter(pk__in=ids).update(state=state)


def states() -> list[str]:
    return list(Job.objects.order_by("pk").values_list("state", flat=True))


def test_a_look_says_what_can_be_claimed_what_waits_for_a_limit_and_what_for_its_time() -> None:
    later = plain.using(run_after=timedelta(hours=1))
    steps = group(plain.using(priority=5).s(), limited.s(), later.s())
    first, ready, *_ = chain(plain.s(), steps).enqueue().ids
    end(first)
    look = unblock_dependents([first], using="default")
    assert (look.ready, look.keys, look.recheck_ids) == (
        [("default", (-5, ready))],
        [f"{limited.module_path}:bank"],
        [],
    )
    assert look.is_scheduled
    assert states() == ["done", "ready", "blocked", "scheduled"]


def test_what_still_needs_something_is_to_be_looked_at_again_once() -> None:
    """Whatever it needs may just be ending in another transaction."""
    first, _, child = group(plain.s(), plain.s()).then(plain.s()).enqueue().ids
    end(first)
    assert unblock_dependents([first], using="default").recheck_ids == [child]
    assert unblock_dependents(children=[child], using="default").recheck_ids == []
    assert states()[-1] == "blocked"


def test_a_lost_job_takes_all_with_it_that_needs_it_done() -> None:
    first, second, third, _ = (
        chain(plain.s(), plain.s(), plain.s()).then(plain.s(), on_failure="run").enqueue().ids
    )
    assert cancel_dependents([first], using="default") == []  # it may still be done
    end(first, state="failed")
    assert [job.job_id for job in cancel_dependents([first], using="default")] == [second, third]
    assert states() == ["failed", "cancelled", "cancelled", "blocked"]
    assert list(Failure.objects.order_by("job_id").values_list("kind", flat=True)) == ["prerequisite"] * 2


def test_following_a_lost_job_releases_what_may_follow_any_end() -> None:
    first, second, _ = chain(plain.s(), plain.s()).then(plain.s(), on_failure="run").enqueue().ids
    end(first, state="cancelled")
    assert [job.job_id for job in resolve_dependents([first], using="default")] == [second]
    assert states() == ["cancelled", "cancelled", "ready"]
