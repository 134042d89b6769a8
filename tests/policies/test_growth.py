"""Tests for tasks that return a step or a workflow."""

import re
import threading
from datetime import timedelta
from html import unescape
from io import StringIO
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, transaction
from django.tasks.signals import task_enqueued

from django_pgqueue import DoNotRetry, chain, get_workflow, group, operations, task
from django_pgqueue.admin.jobs import actions
from django_pgqueue.models import Job
from django_pgqueue.monitoring.demand import fetch_worker_demand_by_queue
from django_pgqueue.operations import batching, transitions, workflows
from django_pgqueue.policies import growth
from django_pgqueue.policies.workflows import StuckWorkflowScanner
from django_pgqueue.testing import run_jobs
from tests.policies.test_limits_ordered import explain
from tests.support.concurrency import DatabaseThread
from tests.support.jobs import claim_one
from tests.worker.batches import run_worker

pytestmark = pytest.mark.django_db(transaction=True)

visited: list[str] = []
broken: set[str] = set()
has_started, may_return = threading.Event(), threading.Event()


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
    with context.complete(*result):
        pass
    return echo.s(2)


@task(takes_context=True, max_attempts=1)
def misbehaves(context, how: str) -> Any:
    if how == "cancelled":
        misbehaves.get_result(str(context.job_id)).cancel()
    elif how == "unique":
        return echo.using(unique_key="k").s(1)
    elif how == "list":
        return [echo.s(1)]
    elif how == "enqueued":
        return chain(echo.s(1)).enqueue()
    elif how == "stale":
        Job.objects.filter(pk=context.job_id).update(generation=9)
    return echo.s(1)


@pytest.fixture(autouse=True)
def _reset() -> None:
    visited.clear()
    has_started.clear()
    may_return.clear()
    broken.clear()


@pytest.fixture(params=["run_jobs", "worker", "immediate"])
def run(request, settings) -> Any:
    if request.param == "immediate":
        settings.TASKS = {"default": {"BACKEND": "django_pgqueue.testing.ImmediateBackend"}}
        return lambda: None
    if request.param == "worker":
        return lambda: run_worker("--pool", "threads")
    return lambda: run_jobs(until_idle=True)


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


def test_lone_job_starts_a_workflow() -> None:
    result = crawl.enqueue("r")
    run_jobs(until_idle=True)
    assert get_workflow(result.id).counts.total() == Job.objects.count() == 15


@pytest.mark.parametrize(("result", "received"), [([], 2), (["saved"], "saved"), ([None], None)])
def test_workflow_returned_after_complete_is_enqueued_and_reported(run, result, received, caplog) -> None:
    results = returns_late.s(result).then(summary.s()).enqueue()
    run()
    assert get_workflow(results.workflow_id).counts == {"done": 3}
    assert results.last.return_value == [0, received]
    assert caplog.text.count("returned a workflow, which a crash could have lost") == 1


@pytest.mark.parametrize(("how", "state"), [("cancelled", "cancelled"), ("unique", "failed")])
def test_cancelled_job_and_invalid_workflow_add_nothing(run, how, state) -> None:
    results = chain(misbehaves.using(max_attempts=3).s(how)).enqueue()
    run()
    assert get_workflow(results.workflow_id).counts == {state: 1}
    assert results[0].attempts == 1


@pytest.mark.parametrize(("how", "found"), [("list", "Step"), ("enqueued", "JobResult")])
def test_mistaken_return_value_names_its_type(how, found) -> None:
    results = chain(misbehaves.s(how)).enqueue()
    run_jobs()
    assert f".{found}; JSON supports" in results[0].errors[0].traceback


def test_stale_attempt_adds_nothing() -> None:
    misbehaves.enqueue("stale")
    assert len(run_jobs().rejected) == Job.objects.count() == 1


def test_cancel_catches_the_steps_that_are_added_meanwhile() -> None:
    results = crawl.s("r").then(summary.s(), run_anyway=True).enqueue()

    def grow_first(execute: Any, sql: str, *args: Any) -> Any:
        if "'cancel_requested'" in sql and not visited:
            DatabaseThread(run_jobs).result()
        return execute(sql, *args)

    with connection.execute_wrapper(grow_first):
        assert get_workflow(results.workflow_id).cancel() == 3
    run_jobs(until_idle=True)
    assert get_workflow(results.workflow_id).counts == {"done": 1, "cancelled": 3}


@task(transactional=True)
def grows_slowly() -> Any:
    has_started.set()
    assert may_return.wait(30)
    return echo.s(1)


@pytest.fixture
def _short_lock_waits(monkeypatch) -> None:
    monkeypatch.setattr(batching, "LOCK_RETRY_PERIOD", timedelta(milliseconds=50))
    monkeypatch.setattr(actions, "LOCK_TIMEOUT", timedelta(milliseconds=50))


@pytest.mark.usefixtures("_short_lock_waits")
@pytest.mark.parametrize("how", ["python", "command", "admin"])
def test_job_whose_row_is_locked_cannot_grow_until_it_is_retried(how, admin_client) -> None:
    workflow = get_workflow(chain(grows_slowly.s()).enqueue().workflow_id)
    worker = DatabaseThread(run_jobs)
    assert has_started.wait(30)
    if how == "python":
        assert workflow.cancel() == 0
    elif how == "command":
        with pytest.raises(CommandError, match="not changed"):
            call_command("pgqueue", "jobs", "cancel", "--workflow", str(workflow.id), stdout=StringIO())
    else:
        url = f"/admin/django_pgqueue/job/{workflow.id}/cancel-workflow/"
        fields = re.findall(
            r'<input type="hidden" name="([^"]+)" value="([^"]*)"', admin_client.post(url).text
        )
        admin_client.post(url, {name: unescape(value) for name, value in fields})
    may_return.set()
    worker.result()
    assert get_workflow(workflow.id).counts == {"cancelled": 1}
    operations.retry(workflow.jobs)
    run_jobs(until_idle=True)
    assert get_workflow(workflow.id).counts == {"done": 2}


@pytest.mark.usefixtures("_short_lock_waits")
def test_cancel_waits_for_a_job_that_is_inserting_its_steps() -> None:
    def pause(**kwargs: Any) -> None:
        has_started.set()
        assert may_return.wait(30)

    def resume(execute: Any, sql: str, *args: Any) -> Any:
        result = execute(sql, *args)
        if sql == growth.TRY_LOCK_GROWTH:
            may_return.set()
        return result

    workflow = get_workflow(chain(returns.s()).enqueue().workflow_id)
    task_enqueued.connect(pause)
    try:
        worker = DatabaseThread(run_jobs)
        assert has_started.wait(30)
        with connection.execute_wrapper(resume):
            assert workflow.cancel() == 2
        worker.result()
    finally:
        task_enqueued.disconnect(pause)
    assert get_workflow(workflow.id).counts == {"done": 1, "cancelled": 2}


@pytest.mark.nightly_variants
@pytest.mark.parametrize("batch_size", [1, 1000])
@pytest.mark.parametrize("run_anyway", [False, True])
@pytest.mark.parametrize(("first", "expected"), [(crawl.s("r"), [15, None]), (returns.s(), [0, 2])])
def test_retry_resumes_a_cancelled_workflow_in_order(
    first, expected, run_anyway, batch_size, monkeypatch
) -> None:
    monkeypatch.setattr(transitions, "BATCH_SIZE", batch_size)
    results = first.then(summary.s(), run_anyway=run_anyway).enqueue()
    run_jobs()
    workflow = get_workflow(results.workflow_id)
    assert workflow.cancel() == 3
    operations.retry(workflow.jobs)
    assert Job.objects.get(pk=results.ids[1]).state == "blocked"
    run_jobs(until_idle=True)
    assert results.last.return_value == expected


def test_later_steps_of_a_returned_group_are_the_users_own() -> None:
    results = crawl.s("r").then(summary.s()).enqueue()
    run_jobs()
    assert operations.cancel(Job.objects.ready()[0]).later_steps == {results.ids[1]}
    assert Job.objects.count() == 4


def test_deleting_a_done_member_of_a_returned_group_cancels_nothing() -> None:
    results = crawl.s("ra").then(summary.s()).enqueue()
    run_jobs()
    run_jobs()
    assert not operations.delete(
        Job.objects.filter(state="done", workflow_id=results.workflow_id)
    ).later_steps
    run_jobs(until_idle=True)
    assert results.last.return_value == [7, None]


def test_returned_group_must_not_exceed_the_maximum_of_dependencies(monkeypatch) -> None:
    monkeypatch.setattr(growth, "MAX_DEPENDENCIES", 3)
    results = crawl.s("r").then(group(echo.s(1), echo.s(2))).enqueue()
    run_jobs(until_idle=True)
    assert "Put a single step after the group" in results[0].errors[0].traceback
    assert Job.objects.count() == 3


def test_step_that_was_unblocked_before_a_late_workflow_keeps_its_result() -> None:
    results = returns_late.s(["saved"]).then(summary.s()).enqueue()

    def unblock_first(execute: Any, sql: str, *args: Any) -> Any:
        if sql == growth.LOCK_GROWTH:
            DatabaseThread(StuckWorkflowScanner(using="default").run_once).result()
        return execute(sql, *args)

    with connection.execute_wrapper(unblock_first):
        run_jobs(until_idle=True)
    assert (results.last.return_value, results.last.attempts) == ([0, "saved"], 1)


def test_command_also_stops_the_running_jobs_of_a_workflow() -> None:
    results = crawl.s("r").then(summary.s()).enqueue()
    claim_one()
    call_command("pgqueue", "jobs", "cancel", "--workflow", str(results.workflow_id), stdout=StringIO())
    assert not Job.objects.unfinished().filter(cancel_requested_at=None).exists()


@task
def plans(minutes: int = 0) -> Any:
    return count_visits.using(run_after=timedelta(minutes=minutes)).s()


@task
def count_visits() -> int:
    if broken:
        raise DoNotRetry
    return len(visited)


@pytest.mark.parametrize("returned_state", ["done", "failed", "scheduled"])
def test_job_that_has_returned_steps_is_not_repeated(returned_state: str) -> None:
    if returned_state == "failed":
        broken.add("step")
    origin_id = plans.s(60 * (returned_state == "scheduled")).then(summary.s()).enqueue().ids[0]
    run_jobs(until_idle=True, at=timedelta(minutes=1))
    assert Job.objects.latest("pk").state == returned_state
    refusal = "The job has returned steps, so it cannot be repeated. Retry those steps"
    assert refusal in str(operations.retry(origin_id, include_done=True))
    assert refusal in str(operations.retry([origin_id], include_done=True))
    assert refusal in explain(origin_id)
    assert not Job.objects.filter(pk=origin_id).repeated_by_retry().exists()


def test_later_step_gets_the_new_result_of_a_returned_step_that_is_repeated_with_it() -> None:
    results = plans.s().then(summary.s()).enqueue()
    run_jobs(until_idle=True)
    visited.append("later")
    assert operations.retry(get_workflow(results.workflow_id).jobs, include_done=True).changed == 2
    run_jobs(until_idle=True)
    assert Job.objects.get(pk=results.ids[1]).result == [1, 1]


def test_cancel_takes_no_advisory_lock_for_a_waiting_job() -> None:
    ids = group(echo.s(number) for number in range(5)).enqueue().ids
    claim_one()
    with transaction.atomic(), connection.cursor() as cursor:
        growth.wait_for_growth(ids, within=timedelta(0), using="default")
        cursor.execute("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()")
        assert cursor.fetchone() == (1,)


def test_cancel_gives_up_on_a_worker_that_stalls_while_it_inserts_steps(monkeypatch) -> None:
    def stall(**kwargs: Any) -> None:
        has_started.set()
        may_return.wait(60)

    monkeypatch.setattr(batching, "LOCK_RETRY_PERIOD", timedelta(milliseconds=50))
    monkeypatch.setattr(workflows, "MAX_GROWTH_WAIT_SECONDS", 0.05)
    workflow = get_workflow(chain(returns.s()).enqueue().workflow_id)
    task_enqueued.connect(stall)
    try:
        worker = DatabaseThread(run_jobs)
        assert has_started.wait(20)
        assert workflow.cancel() == 0
        assert Job.objects.count() == 1
    finally:
        may_return.set()
        task_enqueued.disconnect(stall)
    worker.result()


@task
def returns_later() -> Any:
    return group([echo.using(run_after=timedelta(days=1)).s(1)])


def test_step_that_waits_for_returned_jobs_is_no_demand() -> None:
    group(returns_later.s() for _ in range(25)).then(summary.s()).enqueue()
    run_jobs()
    assert fetch_worker_demand_by_queue(using="default") == {}
