"""Tests that a `run_anyway` step waits for the steps that it depends on only indirectly."""

from datetime import timedelta
from typing import Any

import pytest
from django.db import connection

from django_pgqueue import DoNotRetry, Snooze, chain, group, operations, task
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.models import Job, Prerequisite
from django_pgqueue.policies.dependents import unblock_or_cancel_dependents
from django_pgqueue.testing import run_jobs
from tests.integration.property.stepped_worker import SteppedWorker
from tests.support.concurrency import DatabaseThread
from tests.worker.batches import run_worker

pytestmark = pytest.mark.django_db(transaction=True)

calls: list[Any] = []


@task(takes_context=True)
def work(context, name: str) -> Any:
    if name == "snoozes" and context.generation < 4:
        raise Snooze(timedelta(0))
    calls.append(name)
    if name == "fails":
        raise DoNotRetry
    return name


@task(takes_context=True)
def cleanup(context) -> None:
    calls.append(list(context.results))


@task
def returns(shape: str) -> Any:
    return SHAPES[shape]


fails, merge, slow = work.s("fails"), work.s("merge"), work.using(run_after=timedelta(hours=1)).s("slow")
SHAPES = {
    "slow step": slow,
    "group": group(fails, slow).then(merge),
    "long chain": group(fails, slow).then(merge).then(merge).then(group(merge, merge)).then(merge),
    "slow step is returned": group(fails, returns.s("slow step")).then(merge),
    "group is returned": returns.s("group").then(merge),
    "all is returned": returns.s("group"),
}


@pytest.fixture(autouse=True)
def _clear_calls() -> None:
    calls.clear()


def finish_slow_step() -> None:
    operations.run_now(Job.objects.filter(state="scheduled"))


@pytest.mark.parametrize("shape", list(SHAPES)[1:])
def test_step_waits_for_a_slow_step_behind_a_cancelled_one(shape: str) -> None:
    SHAPES[shape].then(cleanup.s(), run_anyway=True).enqueue()
    run_worker()
    assert calls == ["fails"]
    finish_slow_step()
    run_worker()
    assert calls == ["fails", "slow", [None]]


def test_simulated_time_runs_the_step_after_the_slow_one() -> None:
    SHAPES["group"].then(cleanup.s(), run_anyway=True).enqueue()
    run_jobs(until_idle=True, at=timedelta(hours=2))
    assert calls == ["fails", "slow", [None]]


def test_immediate_backend_runs_the_step_after_the_slow_one(settings) -> None:
    settings.TASKS = {"default": {"BACKEND": "django_pgqueue.testing.ImmediateBackend"}}
    group(fails, work.s("snoozes")).then(merge).then(cleanup.s(), run_anyway=True).enqueue()
    assert calls == ["fails", "snoozes", [None]]


@pytest.mark.parametrize("remove", [operations.cancel, operations.delete, lambda jobs: jobs.delete()])
def test_step_waits_for_every_step_behind_removed_ones(remove) -> None:
    chain(group(slow, slow, slow), merge, merge).then(cleanup.s(), run_anyway=True).enqueue()
    remove(Job.objects.filter(payload__args=["merge"]))
    for job in Job.objects.filter(state="scheduled"):
        assert [None] not in calls
        operations.run_now(job)
        run_jobs(until_idle=True, at=timedelta(minutes=1))
    assert calls == ["slow", "slow", "slow", [None]]


def test_step_does_not_wait_for_another_branch() -> None:
    group(slow, chain(fails, merge).then(cleanup.s(), run_anyway=True)).enqueue()
    run_jobs(until_idle=True, at=timedelta(minutes=1))
    assert calls == ["fails", [None]]


def test_retried_step_waits_for_the_slow_step() -> None:
    *_, merge_id, cleanup_id = chain(slow, merge).then(cleanup.s(), run_anyway=True).enqueue().ids
    operations.cancel([merge_id, cleanup_id])
    assert operations.retry(cleanup_id).state == "blocked"
    finish_slow_step()
    run_jobs(until_idle=True)
    assert calls == ["slow", [None]]


def test_rows_stay_in_proportion_to_the_workflow() -> None:
    workflow = group(fails, *[work.s("member")] * 40).then(merge)
    workflow.then(group([cleanup.s()] * 10), run_anyway=True).enqueue()
    before = Prerequisite.objects.count()
    run_jobs(until_idle=True)
    assert calls == ["fails", *["member"] * 40, *[[None]] * 10]
    assert Prerequisite.objects.count() - before <= 10 * 12


def test_slow_step_that_finishes_while_the_dependency_is_added_unblocks_the_step() -> None:
    *_, merge_id, cleanup_id = chain(work.s("a"), merge).then(cleanup.s(), run_anyway=True).enqueue().ids
    worker = SteppedWorker("worker")
    worker.dispatch(1)
    worker.handle_results()
    (job,) = worker.running
    job.end(AttemptOutcome.done(job.lease))
    operations.cancel([merge_id, cleanup_id])
    Job.objects.filter(pk=cleanup_id).update(state="blocked", finished_at=None, cancel_requested_at=None)
    connection.set_autocommit(False)
    worker.dispatch(0)  # The completion stays uncommitted, and does not see the new dependency.
    DatabaseThread(lambda: unblock_or_cancel_dependents([merge_id], using="default")).result()
    connection.commit()
    connection.set_autocommit(True)
    worker.handle_results()
    assert Job.objects.get(pk=cleanup_id).state == "blocked"
    worker.dispatch(0)
    assert Job.objects.get(pk=cleanup_id).state == "ready"
