"""Tests for tasks that return a step or a workflow."""

from __future__ import annotations

from io import StringIO
from typing import Any

import pytest
from django.core.management import call_command

from django_pgqueue import DoNotRetry, chain, get_workflow, group, operations, task
from django_pgqueue.models import Job
from django_pgqueue.operations import workflows
from django_pgqueue.testing import run_jobs
from tests.support.jobs import claim_one
from tests.worker.batches import run_worker

pytestmark = pytest.mark.django_db(transaction=True)

visited: list[str] = []
broken: set[str] = set()


@task
def echo(value: Any) -> Any:
    return value


@task(takes_context=True)
def summary(context) -> list[Any]:
    return [len(visited), *context.results]


@task
def crawl(url: str) -> Any:
    """Visit 15 pages, in four levels."""
    if url in broken:
        raise DoNotRetry
    visited.append(url)
    return group(crawl.s(url + name) for name in "ab" if len(url) < 4)


@task
def returns() -> Any:
    return chain(echo.s(1), echo.s(2))


@task
async def returns_async() -> Any:
    return echo.s(2)


@task(transactional=True)
def returns_in_transaction() -> Any:
    return returns.s()


@task(takes_context=True)
def completes(context) -> Any:
    with context.complete(result=(step := echo.s(2))):
        pass
    return step


@task(takes_context=True)
def returns_late(context, result: Any) -> Any:
    with context.complete(result):
        pass
    return echo.s(2)


@task(takes_context=True, max_attempts=1)
def misbehaves(context, how: str) -> Any:
    if how == "cancelled":
        misbehaves.get_result(str(context.job_id)).cancel()
    elif how == "unique":
        return echo.using(unique_key="k").s(1)
    elif how == "stale":
        Job.objects.filter(pk=context.job_id).update(generation=9)
    return echo.s(1)


@pytest.fixture(autouse=True)
def _reset() -> None:
    visited.clear()
    broken.clear()


@pytest.fixture(params=["run_jobs", "worker", "immediate"])
def run(request, settings) -> Any:
    if request.param == "immediate":
        settings.TASKS = {"default": {"BACKEND": "django_pgqueue.testing.ImmediateBackend"}}
        return lambda: None
    if request.param == "worker":
        return lambda: run_worker("--pool", "threads")
    return lambda: run_jobs(until_idle=True)


@pytest.mark.essential
def test_later_step_gets_the_result_of_the_last_returned_step(run, caplog) -> None:
    growing = (returns, returns_async, returns_in_transaction, completes)
    results = group(each.s() for each in growing).then(summary.s()).enqueue()
    run()
    assert [result.return_value for result in results] == [None] * 4 + [[0, 2, 2, 2, 2]]
    assert get_workflow(results.workflow_id).counts == {"done": 12}
    assert "after its complete() block" not in caplog.text


def test_later_step_waits_for_every_level_of_returned_groups(run) -> None:
    results = crawl.s("r").then(summary.s()).enqueue()
    run()
    assert results.last.return_value == [15, None]
    assert get_workflow(results.workflow_id).counts == {"done": 16}


def test_failed_page_cancels_a_strict_step_while_one_that_runs_anyway_waits_for_the_rest(run) -> None:
    broken.add("ra")
    results = crawl.s("r").then(group(summary.s(), group([]).then(summary.s(), run_anyway=True))).enqueue()
    run()
    assert results[1].status == "FAILED"
    assert results[2].return_value == [8]


def test_retry_of_a_returned_step_restores_the_later_steps() -> None:
    broken.add("rab")
    results = crawl.s("r").then(summary.s()).enqueue()
    run_jobs(until_idle=True)
    broken.clear()
    operations.retry(get_workflow(results.workflow_id).jobs.filter(state="failed"))
    run_jobs(until_idle=True)
    assert results.last.return_value == [15, None]


def test_lone_job_starts_a_workflow_and_needs_no_join() -> None:
    result = crawl.enqueue("r")
    run_jobs(until_idle=True)
    assert get_workflow(result.id).counts.total() == Job.objects.count() == 15


@pytest.mark.parametrize("result", [None, "saved"])
def test_workflow_returned_after_complete_is_enqueued_and_reported(run, result, caplog) -> None:
    results = returns_late.s(result).then(summary.s()).enqueue()
    run()
    assert get_workflow(results.workflow_id).counts == {"done": 3}
    assert caplog.text.count("returned a workflow after its complete() block") == 1


@pytest.mark.parametrize(("how", "state"), [("cancelled", "cancelled"), ("unique", "failed")])
def test_cancelled_job_and_invalid_workflow_add_nothing(run, how, state) -> None:
    results = chain(misbehaves.using(max_attempts=3).s(how)).enqueue()
    run()
    assert get_workflow(results.workflow_id).counts == {state: 1}
    assert results[0].attempts == 1


def test_stale_attempt_adds_nothing() -> None:
    misbehaves.enqueue("stale")
    assert len(run_jobs().rejected) == Job.objects.count() == 1


def test_cancel_catches_the_steps_that_are_added_meanwhile(monkeypatch) -> None:
    results = crawl.s("r").then(summary.s(), run_anyway=True).enqueue()

    def grow_and_cancel(*args: Any, **kwargs: Any) -> Any:
        if not visited:
            run_jobs()
        return operations.cancel(*args, **kwargs)

    monkeypatch.setattr(workflows, "cancel", grow_and_cancel)
    assert get_workflow(results.workflow_id).cancel() == 3
    run_jobs(until_idle=True)
    assert get_workflow(results.workflow_id).counts == {"done": 1, "cancelled": 3}


def test_command_also_stops_the_running_jobs_of_a_workflow() -> None:
    results = crawl.s("r").then(summary.s()).enqueue()
    claim_one()
    call_command("pgqueue", "jobs", "cancel", "--workflow", str(results.workflow_id), stdout=StringIO())
    assert not Job.objects.unfinished().filter(cancel_requested_at=None).exists()
