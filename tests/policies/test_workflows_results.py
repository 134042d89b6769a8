"""What a step of a flow finds when it runs, when that is, and what becomes of it if it cannot."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest
from django.utils import timezone

from django_pgqueue import JobContext, chain, group, task
from django_pgqueue.models import Failure, Job
from tests.worker.batches import run_until_all_finished, run_worker, succeed

pytestmark = pytest.mark.django_db(transaction=True)
HOUR = timedelta(hours=1)
BROKEN: set[str] = set()


@pytest.fixture(autouse=True)
def nothing_is_broken() -> None:
    BROKEN.clear()


@task(takes_context=True, max_attempts=1)
def tell(context: JobContext, name: str = "") -> list[Any]:
    """Return the name and the results before, unless it is broken."""
    if name in BROKEN:
        raise ValueError(name)
    return [name, *context.results]


@task(takes_context=True)
async def tell_async(context: JobContext) -> list[Any]:
    """Return the results before."""
    return await context.aresults()


def states() -> list[str]:
    return list(Job.objects.order_by("pk").values_list("state", flat=True))


def why(job_id: str) -> str:
    """Return why a job was cancelled for another's sake."""
    return Failure.objects.get(job_id=job_id, kind="prerequisite").message


# Results


def test_an_async_step_awaits_the_results_before_it() -> None:
    results = group(succeed.s("a"), succeed.s("b")).then(tell_async.s()).enqueue()
    run_worker()
    assert results.last.return_value == ["a", "b"]


def test_an_empty_group_is_over_as_soon_as_it_may_begin() -> None:
    """It has no results, and what follows it waits for what is before it."""
    first = group().then(tell.s("first")).enqueue()
    after = chain(tell.s("a"), group(), tell.s("after")).enqueue()
    BROKEN.add("broken")
    anyway = chain(tell.s("broken")).then(group(), on_failure="run").then(tell.s("anyway")).enqueue()
    never = chain(tell.s("broken"), group(), tell.s("never")).enqueue()
    assert states() == ["ready", *["ready", "blocked"] * 3]
    run_worker()
    assert [each.last.return_value for each in (first, after, anyway)] == [["first"], ["after"], ["anyway"]]
    assert never.last.is_finished
    assert why(never.last.id).endswith("has failed.")


# Times


def test_a_delay_counts_from_the_end_of_what_the_step_needs() -> None:
    results = chain(succeed.s(), tell.using(run_after=HOUR).s("later"), tell.s("last")).enqueue()
    assert states() == ["ready", "blocked", "blocked"]
    Job.objects.update(run_after=timezone.now() - 3 * HOUR, enqueued_at=timezone.now() - 3 * HOUR)
    run_worker()
    assert states() == ["done", "scheduled", "blocked"]
    ended, later = Job.objects.order_by("pk")[:2]
    assert HOUR <= later.run_after - ended.finished_at < HOUR + timedelta(minutes=1)
    run_until_all_finished()
    assert results.last.return_value == ["last", ["later", None]]


def test_a_datetime_is_a_datetime_whenever_the_step_before_ends() -> None:
    at = timezone.now() + HOUR
    chain(tell.s("a"), tell.using(run_after=at).s("b")).enqueue()
    chain(tell.using(run_after=at).s("c"), tell.using(run_after=at - 2 * HOUR).s("d")).enqueue()
    run_worker()
    assert states() == ["done", "scheduled", "scheduled", "blocked"]
    assert Job.objects.order_by("pk")[1].run_after == at
    run_until_all_finished()
    assert states() == ["done"] * 4


# Failures


def test_whoever_waits_is_told_which_job_is_to_blame() -> None:
    BROKEN.add("b")
    results = chain(tell.s("a"), tell.s("b"), tell.s("c"), tell.s("d")).enqueue()
    run_worker()
    assert states() == ["done", "failed", "cancelled", "cancelled"]
    assert why(results[2].id) == f"Job {results[1].id} ({tell.module_path}), a prerequisite of this job, has failed."
    assert why(results[3].id) == f"Job {results[2].id} ({tell.module_path}), a prerequisite of this job, was cancelled."
    assert results.last.errors[0].exception_class.__name__ == "PrerequisiteFailed"
