"""Flows in a test case: they run to their end, in the order and at the times that a worker would keep."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from django.test import TestCase
from django.utils import timezone

from django_pgqueue import Backoff, JobContext, chain, group, operations, task
from django_pgqueue.models import Job
from django_pgqueue.testing import arun_jobs, run_jobs

MINUTE = timedelta(minutes=1)
HOUR = timedelta(hours=1)


@task(takes_context=True)
def tell(context: JobContext, name: str = "") -> list[Any]:
    """Return the name and the results before."""
    return [name, *context.results]


@task(takes_context=True, max_attempts=2, backoff=Backoff(base=10 * MINUTE, jitter=0))
def stumble(context: JobContext, attempts: int = 1) -> int:
    """Fail in the first so many attempts."""
    if context.attempt <= attempts:
        raise ValueError
    return context.attempt


@task(takes_context=True, limit="one", concurrency=1)
def take_turns(context: JobContext, number: int) -> int:
    """Return how many jobs are in hand."""
    return Job.objects.filter(state__in=("ready", "running")).count()


@task
def enqueue_workflow() -> None:
    """Enqueue a flow."""
    chain(tell.s("a"), tell.s("b")).enqueue()


def states() -> list[str]:
    return list(Job.objects.order_by("pk").values_list("state", flat=True))


class FlowTests(TestCase):
    """In the transaction of a test case, whose commit nobody will see."""

    def test_one_call_runs_a_flow_to_its_end(self) -> None:
        results = chain(tell.s("a"), group(tell.s("b"), tell.s("c")), tell.s("d")).enqueue()
        assert len(run_jobs().done) == 4
        assert results.last.return_value == ["d", ["b", ["a"]], ["c", ["a"]]]

    def test_a_failure_cancels_what_follows_or_does_not(self) -> None:
        chain(stumble.using(max_attempts=1).s(), tell.s("never"), tell.s("never")).enqueue()
        anyway = chain(stumble.using(max_attempts=1).s()).then(tell.s("anyway"), on_failure="run").enqueue()
        ran = run_jobs()
        assert (len(ran.failed), len(ran.done)) == (2, 1)
        assert states() == ["failed", "cancelled", "cancelled", "failed", "done"]
        assert anyway.last.return_value == ["anyway", None]

    def test_a_step_that_the_test_cancels_or_deletes_takes_the_next_with_it(self) -> None:
        for end in (operations.cancel, operations.delete):
            results = chain(tell.s("a"), tell.using(run_after=timezone.now() + HOUR).s("b")).enqueue()
            end(int(results[0].id))
        run_jobs()
        assert states() == ["cancelled"] * 3

    def test_what_a_job_enqueues_is_run_until_idle(self) -> None:
        enqueue_workflow.enqueue()
        assert len(run_jobs().done) == 1
        assert len(run_jobs(until_idle=True).done) == 2

    def test_a_step_waits_for_the_retry_of_the_one_before(self) -> None:
        results = chain(stumble.s(), tell.s("b")).enqueue()
        assert len(run_jobs()) == 1
        assert states() == ["scheduled", "blocked"]
        assert "wait" in str(run_jobs())
        assert len(run_jobs(until_idle=True).done) == 2
        assert results.last.return_value == ["b", 2]

    def test_times_are_moved_as_for_any_job(self) -> None:
        """A delay counts from the end of the step before, a datetime from nothing."""
        at = timezone.now() + HOUR
        chain(
            tell.using(run_after=20 * MINUTE).s("a"),
            tell.using(run_after=20 * MINUTE).s("b"),
            tell.using(run_after=at).s("c"),
            tell.using(run_after=20 * MINUTE).s("d"),
        ).enqueue()
        assert len(run_jobs()) == 0
        assert len(run_jobs(at=39 * MINUTE).done) == 1
        assert states() == ["done", "scheduled", "scheduled", "blocked"]
        assert len(run_jobs(at=59 * MINUTE).done) == 1
        assert len(run_jobs(at=79 * MINUTE).done) == 1
        assert len(run_jobs(at=81 * MINUTE).done) == 1

    def test_steps_have_their_turns_in_a_limit(self) -> None:
        chain(tell.s(), group(take_turns.s(number) for number in range(3)), tell.s()).enqueue()
        ran = run_jobs()
        assert [attempt.value for attempt in ran.done[1:4]] == [1, 1, 1]
        assert len(ran.done) == 5

    async def test_an_async_test_awaits_it(self) -> None:
        results = await chain(tell.s("a"), tell.s("b")).aenqueue()
        assert len((await arun_jobs()).done) == 2
        assert [result.return_value async for result in results] == [["a"], ["b", ["a"]]]

    def test_whoever_runs_none_is_told_that_they_wait_for_others(self) -> None:
        results = chain(tell.using(queue_name="reports").s("a"), tell.s("b")).enqueue()
        assert "1 job(s) waiting for unfinished prerequisites" in str(run_jobs(queue="default"))
        results[0].cancel()
        assert "no jobs are due" in str(run_jobs())
