"""Tests for `Workflow.enqueue(on_failure=…)`."""

from datetime import timedelta
from decimal import Decimal
from random import Random
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.db import connection
from django.db.models import Case, When, Window
from django.db.models.functions import Now, RowNumber
from django.tasks.exceptions import InvalidTask

from django_pgqueue import DoNotRetry, chain, get_workflow, group, operations, task
from django_pgqueue.constants import SETTLE_TASK
from django_pgqueue.models import Job, Prerequisite
from django_pgqueue.monitoring.job_story.workflows import get_workflow_progress
from django_pgqueue.policies.compensation import REFUSE_RETRIES
from django_pgqueue.testing import run_jobs
from tests.admin.helpers import get_page_text
from tests.policies.test_growth import run  # noqa: F401
from tests.policies.test_limits_ordered import explain
from tests.support.concurrency import DatabaseThread
from tests.support.jobs import claim_one
from tests.support.pruning import build_job_pruner, prune_until_done

pytestmark = pytest.mark.django_db(transaction=True)

calls: list[Any] = []


@task(takes_context=True)
def work(context, name: str) -> None:
    calls.append(name)
    if name == "fails" and context.generation == 1:
        raise DoNotRetry


@task
def undo(value: Any = "undo") -> None:
    calls.append(value)


@task
def grow() -> Any:
    return group(work.s("fails"), work.using(run_after=timedelta(hours=1)).s("slow")).then(work.s("never"))


@task
def grow_at_random(seed: int, depth: int) -> Any:
    """Fail, or return a random graph of such jobs."""
    random = Random(seed)
    calls.append("fails" if (has_failed := random.random() < 0.1) else "works")
    if has_failed:
        raise DoNotRetry
    steps: list[Any] = []
    for _ in range(random.randint(0, 3) if depth else 0):
        needs = random.sample(steps, random.randint(0, len(steps)))
        steps.append(grow_at_random.s(random.getrandbits(30), depth - 1).after(*needs))
    return chain(*steps) if steps and random.random() < 0.5 else group(steps)


@pytest.fixture(autouse=True)
def _clear_calls() -> None:
    calls.clear()


def test_step_runs_once_after_all_jobs_with_its_own_arguments(run) -> None:  # noqa: F811
    value = {"b": Decimal("1.5"), "a": 1}
    results = group(work.s("fails"), work.s("fails"), chain(work.s("a"), work.s("b"))).enqueue(
        on_failure=undo.s(value)
    )
    run()
    assert calls[4:] == [value] and list(calls[4]) == ["b", "a"]
    assert len(results) == 4 and get_workflow(results.workflow_id).counts == {"failed": 2, "done": 2}


def test_successful_workflow_is_not_undone(run) -> None:  # noqa: F811
    async_to_sync(chain(work.s("a")).aenqueue)(on_failure=undo.s())
    run()
    assert calls == ["a"] and not Job.objects.unfinished().exists()


def test_step_waits_for_a_returned_branch_that_outlasts_the_failure() -> None:
    chain(grow.s()).enqueue(on_failure=undo.s())
    run_jobs(until_idle=True, at=timedelta(minutes=1))
    assert calls == ["fails"]
    operations.run_now(Job.objects.filter(task=work.module_path))
    run_jobs(until_idle=True)
    assert calls == ["fails", "slow", "undo"]


@pytest.mark.parametrize("stop", [lambda pk: get_workflow(pk).cancel(), operations.delete])
def test_cancelled_or_deleted_job_is_undone(stop) -> None:
    stop(chain(work.s("a")).enqueue(on_failure=undo.s()).workflow_id)
    run_jobs(until_idle=True)
    assert calls == ["undo"]


@task
def fan_out(*names: str) -> Any:
    return group(work.s(name) for name in names).then(work.s("last"), run_anyway=True)


def delete_by_rank(jobs) -> None:
    """Delete the same jobs through a window function, whose ranks any further filter would change."""
    ranked = Job.objects.annotate(
        rank=Window(RowNumber(), order_by=Case(When(state="done", then=1), default=0))
    )
    ranked.filter(rank__gt=Job.objects.count() - jobs.count()).delete()


@pytest.mark.parametrize(
    "delete",
    [
        operations.delete,
        lambda jobs: jobs.delete(),
        lambda jobs: [job.delete() for job in jobs],
        delete_by_rank,
    ],
)
def test_deleting_done_jobs_is_no_failure(delete) -> None:
    later = work.using(run_after=timedelta(hours=1)).s("later")
    group(work.s("a"), fan_out.s("b"), later).enqueue(on_failure=undo.s())
    run_jobs(until_idle=True, at=timedelta(minutes=1))
    delete(Job.objects.filter(state="done"))
    assert Job.objects.count() == 2
    run_jobs(until_idle=True, at=timedelta(hours=2))
    assert calls == ["a", "b", "last", "later"] and not Job.objects.unfinished().exists()


@pytest.mark.parametrize("has_failed", [False, True])
def test_deleting_an_unsuccessful_returned_step_is_a_failure(has_failed: bool) -> None:
    later = work.using(run_after=timedelta(hours=1)).s("later")
    group(fan_out.s("fails"), later).enqueue(on_failure=undo.s())
    for _ in range(1 + has_failed):
        run_jobs()
    assert operations.delete(Job.objects.get(task=work.module_path, payload__args=["fails"]))
    run_jobs(until_idle=True, at=timedelta(hours=2))
    assert calls[-3:] == ["last", "later", "undo"]


@pytest.mark.parametrize("name", ["works", "fails"])
def test_pruning_does_not_change_the_decision(name: str) -> None:
    later = work.using(run_after=timedelta(hours=1)).s("later")
    group(fan_out.s(name), later).enqueue(on_failure=undo.s())
    run_jobs(until_idle=True, at=timedelta(minutes=1))
    prune_until_done(build_job_pruner(timedelta(0), timedelta(0)))
    run_jobs(until_idle=True, at=timedelta(hours=2))
    assert ("undo" in calls) == (name == "fails")
    for _ in range(2):  # A done job outlives its unsuccessful later steps.
        prune_until_done(build_job_pruner(timedelta(0), timedelta(0)))
    assert not Job.objects.exists() and not Prerequisite.objects.exists()


def test_external_id_names_the_step_alone() -> None:
    chain(work.s("fails")).enqueue(on_failure=undo.using(headers={"external_id": "u-1", "tenant": 7}).s())
    assert Job.objects.latest("pk").headers == {"tenant": 7}
    run_jobs(until_idle=True)
    assert Job.objects.with_external_id("u-1").get().task == undo.module_path


def test_no_job_can_be_retried_afterwards() -> None:
    results = chain(work.s("a"), work.s("fails"), work.s("b")).enqueue(on_failure=undo.s())
    run_jobs(until_idle=True)
    for job in Job.objects.exclude(task=undo.module_path):
        assert not operations.retry(job.pk)
    assert "The on_failure step of its workflow has been enqueued" in explain(results[1].id)
    assert len(get_workflow_progress(results.ids[0], using="default").stages) == 3


def test_workflow_and_its_step_name_each_other(admin_client) -> None:
    results = chain(work.s("a"), work.s("fails")).enqueue(on_failure=undo.s())
    assert f"Its on_failure step, {undo.module_path}, is pending" in explain(results[0].id)
    run_jobs(until_idle=True)
    settling_id, step_id = results.ids[-1] + 1, Job.objects.get(task=undo.module_path).pk
    for job_id in (*results.ids, settling_id):
        assert f"Its on_failure step is job {step_id}: {undo.module_path}, done" in explain(job_id)
        page = get_page_text(admin_client.get(f"/admin/django_pgqueue/job/{job_id}/change/"))
        assert f"Its on_failure step: #{step_id}" in page and "Enqueue a new workflow instead" in page
    assert f"Enqueued by job {settling_id}" in explain(step_id)
    assert f"Workflow {results.workflow_id}:" in explain(settling_id)


def test_single_step_says_how_to_enqueue_it() -> None:
    with pytest.raises(AttributeError, match=r"Use chain\(step\).enqueue\(\)"):
        work.s("a").enqueue(on_failure=undo.s())


def test_retry_that_commits_before_the_rows_are_locked_prevents_the_step() -> None:
    results = chain(work.s("fails")).enqueue(on_failure=undo.s())

    def retry_first(execute: Any, sql: str, *args: Any) -> Any:
        if sql == REFUSE_RETRIES:
            assert DatabaseThread(lambda: operations.retry(results.ids[0])).result()
        return execute(sql, *args)

    with connection.execute_wrapper(retry_first):
        assert len(run_jobs().snoozed) == 1
    assert "retry_refusal" not in Job.objects.get(pk=results.ids[0]).payload
    run_jobs(until_idle=True)
    assert calls == ["fails", "fails"] and not Job.objects.unfinished().exists()


def test_unsuitable_step_is_refused_before_any_query(django_assert_num_queries) -> None:
    first = work.s("a")
    for on_failure, error, message in (
        (undo, TypeError, r"Use undo.s\(\)"),
        (chain(undo.s()), TypeError, "must be a step"),
        (undo.s().after(first), TypeError, "cannot use after"),
        (undo.using(unique_key="k").s(), InvalidTask, "unique_key"),
    ):
        with django_assert_num_queries(0), pytest.raises(error, match=message):
            chain(first).enqueue(on_failure=on_failure)


@pytest.mark.slow
@pytest.mark.nightly_variants
def test_random_growing_graphs_are_undone_last_and_only_after_a_failure(run) -> None:  # noqa: F811
    outcomes = set()
    for seed in range(25):
        calls.clear()
        results = chain(grow_at_random.s(seed, 2)).enqueue(on_failure=undo.s())
        while run() or operations.run_now(Job.objects.filter(state="scheduled")):
            pass
        assert get_workflow(results.workflow_id).is_finished, f"seed {seed}"
        assert calls.count("undo") == ("fails" in calls) and "undo" not in calls[:-1], f"seed {seed}"
        outcomes.add("undo" in calls)
    assert outcomes == {True, False}


def enqueue_half_finished_workflows(count: int) -> None:
    later = work.using(run_after=timedelta(hours=1))
    for number in range(count):
        chain(work.s("reserve"), later.s("charge"), work.s("ship")).enqueue(on_failure=undo.s(number))
    run_jobs()
    calls.clear()


@pytest.mark.parametrize(
    ("select", "skipped"),
    [(lambda jobs: jobs, 0), (list, 4), (lambda jobs: jobs.values_list("pk", flat=True)[:999], 0)],
)
def test_cancelling_a_queue_undoes_every_workflow(select, skipped: int) -> None:
    enqueue_half_finished_workflows(4)
    result = operations.cancel(select(Job.objects.filter(queue="default").unfinished()))
    assert (result.changed, sum(result.skipped.values())) == (8, skipped)
    run_jobs(until_idle=True)
    assert sorted(calls) == [0, 1, 2, 3]


def test_settling_job_can_be_moved_by_its_id_but_not_cancelled() -> None:
    enqueue_half_finished_workflows(1)
    settling = Job.objects.get(task=SETTLE_TASK)
    assert "only deleting it prevents" in str(operations.cancel(settling, force=True))
    assert operations.move(settling, queue="reports")
    assert Job.objects.get(task=SETTLE_TASK).state == "blocked"


def test_deleting_a_queue_also_deletes_the_arguments_of_on_failure() -> None:
    enqueue_half_finished_workflows(2)
    assert operations.delete(Job.objects.filter(queue="default")).changed == 8
    assert not Job.objects.exists() and not Prerequisite.objects.exists()


def test_retry_never_undoes_a_workflow_that_has_succeeded() -> None:
    first_id = chain(work.s("a"), work.s("b")).enqueue(on_failure=undo.s()).ids[0]
    run_jobs(until_idle=True)
    with connection.cursor() as cursor:  # As earlier releases pruned it.
        cursor.execute("DELETE FROM django_pgqueue_job WHERE id = %s", [first_id])
    assert "repeating this job could undo it" in str(operations.retry(first_id + 2, include_done=True))
    assert not operations.retry(Job.objects.filter(state="done", queue="default"), include_done=True)
    run_jobs(until_idle=True)
    assert calls == ["a", "b"]


@pytest.mark.parametrize("state", ["failed", "cancelled"])
def test_unsuccessful_settling_job_is_retried_with_its_queue(state: str) -> None:
    workflow_id = chain(work.s("a")).enqueue(on_failure=undo.s()).workflow_id
    get_workflow(workflow_id).cancel()
    Job.objects.filter(task=SETTLE_TASK).update(state=state, finished_at=Now())
    assert operations.retry(Job.objects.filter(pk__gt=workflow_id)).changed == 1
    run_jobs(until_idle=True)
    assert calls == ["undo"]


def test_step_is_neither_cancelled_nor_repeated_with_its_queue() -> None:
    workflow = chain(work.s("fails")).enqueue(on_failure=undo.using(run_after=timedelta(minutes=5)).s())
    run_jobs(until_idle=True, at=timedelta(minutes=1))
    queue = Job.objects.filter(queue="default", pk__gt=workflow.workflow_id)
    for force in (False, True):
        assert "only deleting it prevents that" in str(operations.cancel(queue, force=force))
    run_jobs(at=timedelta(hours=1))
    assert "repeating this job could undo it" in str(operations.retry(queue, include_done=True))
    run_jobs(at=timedelta(hours=1))
    assert calls == ["fails", "undo"]


def test_running_step_is_stopped_only_by_force_and_can_then_be_retried() -> None:
    chain(work.s("fails")).enqueue(on_failure=undo.s())
    run_jobs()
    job_id = claim_one().job_id
    assert Job.objects.get(pk=job_id).task == undo.module_path
    assert not operations.cancel(job_id)
    assert operations.cancel(job_id, force=True).state == "running"
    Job.objects.filter(pk=job_id).update(state="cancelled", lease_until=None, finished_at=Now())
    assert operations.retry(job_id)
