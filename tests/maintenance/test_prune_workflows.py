"""A workflow is pruned as a whole, with its `on_failure` job."""

from datetime import timedelta
from importlib import import_module
from types import SimpleNamespace
from typing import Any

import pytest
from django.db import OperationalError, connection
from django.db.models.functions import Now
from django.test.utils import CaptureQueriesContext

from django_pgqueue import JobContext, chain, get_workflow, group, operations, task
from django_pgqueue.maintenance.prune import JobPruner, RetentionRule, count_prunable_jobs
from django_pgqueue.models import Job, Prerequisite
from django_pgqueue.models.prerequisite import RETURNED_BY_POSITION
from django_pgqueue.monitoring.job_story.workflows import find_compensation
from django_pgqueue.testing import run_jobs
from testproject.lab.waiting import until
from tests.maintenance.test_prune import delete_blocking_trigger, upload  # noqa: F401
from tests.policies.workflow_steps import add, fail, states
from tests.support.concurrency import DatabaseThread, session
from tests.support.pruning import DAY, get_remaining_job_ids, insert_finished_jobs, prune_until_done

pytestmark = pytest.mark.django_db(transaction=True)

RULES = [
    RetentionRule("", "*", "done", DAY),
    RetentionRule("", "*", "failed", 30 * DAY),
    RetentionRule("", "*", "cancelled", 14 * DAY),
    RetentionRule("", "*", "live", DAY),
]


@task(takes_context=True, max_attempts=1)
def fail_once(context: JobContext) -> int:
    if context.generation == 1:
        raise ConnectionError
    return 1


@pytest.fixture(params=[1, 2, 2000])
def page(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> int:
    monkeypatch.setattr("django_pgqueue.maintenance.prune.PREVIEW_PAGE", request.param)
    return request.param


def age_jobs(age: timedelta) -> None:
    Job.objects.update(enqueued_at=Now() - age)
    Job.objects.exclude(finished_at=None).update(finished_at=Now() - age)


def prune(page: int) -> int:
    """Run one scan, and check that a dry run predicts it."""
    predicted = count_prunable_jobs(RULES, using="default").total()
    assert prune_until_done(JobPruner(using="default", rules=RULES, page=page)) == predicted
    return predicted


def test_late_retry_resumes_the_workflow(page: int) -> None:
    results = chain(fail_once.s(), group(add.s(1), add.s(2)), add.s(3), add.s(4)).enqueue()
    run_jobs()
    age_jobs(20 * DAY)
    assert prune(page) == 0
    assert operations.retry(results[0])
    run_jobs()
    assert results.last.return_value == 12


def test_cancelled_steps_are_pruned_in_the_same_scan_as_the_failed_job(page: int) -> None:
    chain(fail_once.s(), *(add.s(number) for number in range(5))).enqueue()
    run_jobs()
    age_jobs(31 * DAY)
    assert prune(page) == 6
    assert not Prerequisite.objects.exists()


def test_each_workflow_is_kept_for_its_own_longest_retention(page: int) -> None:
    cancelled = chain(fail_once.s(), add.s(1), add.s(2)).enqueue()
    assert operations.cancel(cancelled[1])
    orphaned = chain(fail_once.s(), add.s(1), add.s(2)).enqueue()
    run_jobs()
    assert operations.delete(orphaned[0])
    age_jobs(20 * DAY)
    assert prune(page) == 2
    assert states() == ["failed", "cancelled", "cancelled"]


@pytest.mark.parametrize("position", range(3))
def test_workflow_is_kept_while_a_retry_has_locked_one_of_its_jobs(page: int, position: int) -> None:
    ids = chain(add.s(1), fail_once.s(), add.s(2)).enqueue().ids
    chain(add.s(1), add.s(2)).enqueue()
    run_jobs()
    age_jobs(31 * DAY)
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [ids[position]])
        prune_until_done(JobPruner(using="default", rules=RULES, page=page))
    assert get_remaining_job_ids() == set(ids)


@pytest.mark.slow
def test_retry_that_commits_after_the_workflow_was_read_keeps_it() -> None:
    """The pruner pauses between its snapshot and its locks."""
    results = chain(add.s(1), fail_once.s(), add.s(2)).enqueue()
    run_jobs()
    age_jobs(31 * DAY)

    def pause(execute: Any, sql: str, *args: Any) -> Any:
        gate = "FROM aged WHERE (SELECT pg_advisory_xact_lock(7)::text = '') GROUP BY workflow"
        return execute(sql.replace("FROM aged GROUP BY workflow", gate), *args)

    def run_pruner() -> int:
        with connection.execute_wrapper(pause):
            return prune_until_done(JobPruner(using="default", rules=RULES, wait=True))

    with session() as other:
        other.execute("SELECT pg_advisory_xact_lock(7)")
        pruner = DatabaseThread(run_pruner)
        until(
            lambda: other.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchone(), "the pruner waits"
        )
        assert operations.retry(results[1])
    assert pruner.result() == 0
    run_jobs()
    assert states() == ["done"] * 3


@task(takes_context=True)
def collect(context: JobContext) -> list[Any]:
    return context.results


@task
def undo_in_steps() -> Any:
    return chain(add.s(1), fail.s())


@task
def loop(rounds: int) -> Any:
    """Return a few more steps, and finally one that waits."""
    return chain(add.s(1), loop.s(rounds - 1) if rounds else LATER)


LATER = add.using(run_after=timedelta(hours=1)).s(1)


def run_due_jobs() -> None:
    run_jobs(until_idle=True, at=timedelta(minutes=1))


def test_waiting_workflows_keep_their_done_steps_between_other_jobs(page: int) -> None:
    waiting = [group(add.s(1), loop.s(1)).enqueue(), chain(add.s(1), add.s(1), add.s(1), LATER).enqueue()]
    insert_finished_jobs("done", DAY, 3)
    group(add.s(1), add.s(2)).enqueue()
    run_due_jobs()
    before = [get_workflow(each.workflow_id).counts for each in waiting]
    age_jobs(400 * DAY)
    assert prune(page) == 5
    assert [get_workflow(each.workflow_id).counts for each in waiting] == before


@pytest.mark.parametrize("name", ["first", "last"])
def test_workflow_that_has_lost_a_job_is_still_pruned_as_a_whole(page: int, name: str) -> None:
    """As after a deletion, or a worker of an earlier release."""
    ids = chain(add.s(1), add.s(1), fail.s(), add.s(1)).enqueue().ids
    run_jobs()
    Job.objects.filter(pk=ids[0 if name == "first" else -1]).delete()
    age_jobs(20 * DAY)
    assert prune(page) == 0
    age_jobs(31 * DAY)
    assert prune(page) == 3


@pytest.mark.parametrize("on_failure", [fail.s(), undo_in_steps.s()], ids=["fails", "its step fails"])
def test_workflow_stays_as_long_as_its_failed_compensation(page: int, on_failure: Any) -> None:
    results = chain(add.s(1), LATER).enqueue(on_failure=on_failure)
    run_due_jobs()
    get_workflow(results.workflow_id).cancel()
    run_due_jobs()
    age_jobs(20 * DAY)
    assert prune(page) == 0
    assert find_compensation(results.workflow_id, "default").task == on_failure.task.module_path
    age_jobs(31 * DAY)
    assert prune(page) and not Job.objects.exists() and not Prerequisite.objects.exists()


@pytest.mark.parametrize("on_failure", [add.s(1), loop.s(0)], ids=["one job", "returns steps"])
def test_done_compensation_stays_as_long_as_its_workflow(page: int, on_failure: Any) -> None:
    chain(fail.s()).enqueue(on_failure=on_failure)
    run_jobs(until_idle=True, at=3 * DAY)
    age_jobs(20 * DAY)
    assert prune(page) == 0
    age_jobs(31 * DAY)
    assert prune(page) and not Job.objects.exists()


@pytest.mark.parametrize("parent", ["text", -1, 10**30, 1.5, None, {"id": 1}])
def test_job_with_any_parent_header_is_pruned(parent: Any) -> None:
    Job.objects.filter(pk__in=insert_finished_jobs("done", 2 * DAY)).update(headers={"parent_job": parent})
    assert prune(2000) == 1


@pytest.fixture
def small_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_pgqueue.maintenance.prune.MAX_GROWN_WORKFLOW_JOBS", 8)


@pytest.mark.usefixtures("small_bound")
def test_long_loop_loses_only_the_done_steps_that_nobody_needs(page: int) -> None:
    results = group(loop.s(5), add.s(40)).then(collect.s()).enqueue(on_failure=fail.s())
    run_due_jobs()
    assert prune(page) == 0
    age_jobs(2 * DAY)
    assert prune(page) == 10
    assert get_workflow(results.workflow_id).counts == {"done": 3, "scheduled": 1, "blocked": 1}
    assert Prerequisite.objects.filter(depends_on_id=results.ids[0], position=RETURNED_BY_POSITION).exists()
    run_jobs(until_idle=True, at=3 * DAY)
    assert results.last.return_value == [2, 40]
    assert set(states()) == {"done"}
    age_jobs(2 * DAY)
    assert prune(page) and not Job.objects.exists() and not Prerequisite.objects.exists()


@pytest.mark.usefixtures("small_bound")
def test_bound_spares_short_loops_finished_loops_and_fixed_workflows(page: int) -> None:
    group(loop.s(5), fail.s()).enqueue()
    run_jobs(until_idle=True, at=3 * DAY)
    chain(loop.s(2)).enqueue()
    chain(*[add.s(1)] * 10, LATER).enqueue()
    run_due_jobs()
    age_jobs(2 * DAY)
    assert prune(page) == 0


def test_referenced_job_alone_outlasts_its_workflow(upload, page: int) -> None:  # noqa: F811
    ids = chain(add.s(1), add.s(1), add.s(1)).enqueue().ids
    run_jobs()
    age_jobs(2 * DAY)
    upload([ids[1]])
    assert prune(page) == 2
    assert get_remaining_job_ids() == {ids[1]}


def test_trigger_keeps_only_its_own_workflow(delete_blocking_trigger, caplog) -> None:  # noqa: F811
    _, kept, _ = (chain(add.s(1), add.using(priority=priority).s(1)).enqueue() for priority in (0, 7, 0))
    run_jobs()
    age_jobs(2 * DAY)
    pruner = JobPruner(using="default", rules=RULES)
    assert [prune_until_done(pruner) for _ in range(2)] == [4, 0]
    assert get_remaining_job_ids() == set(kept.ids)
    assert caplog.text.count("cannot be pruned") == 1


def test_workflow_whose_statement_times_out_does_not_stop_the_scan() -> None:
    results = chain(add.s(1), add.s(1)).enqueue()
    run_jobs()
    insert_finished_jobs("done", DAY, 3)
    age_jobs(2 * DAY)

    def time_out(execute: Any, sql: str, params: Any, *args: Any) -> Any:
        if "GROUP BY workflow" in sql:
            sql, params = "SET LOCAL statement_timeout = 1; SELECT pg_sleep(5)", None
        return execute(sql, params, *args)

    pruner = JobPruner(using="default", rules=RULES, page=2)
    with connection.execute_wrapper(time_out):
        with pytest.raises(OperationalError):
            pruner.run_once()
        assert [pruner.run_once() for _ in range(2)] == [2, 1]
    assert prune_until_done(pruner) == len(results)


@pytest.mark.parametrize(("steps", "seconds"), [(4, 20), (40, 200)])
def test_scan_rests_in_proportion_to_the_steps_that_it_has_kept(
    steps: int, seconds: int, monkeypatch
) -> None:
    """The workflow is due soon, so every scan reads it."""
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr("django_pgqueue.maintenance.prune.time", clock)
    monkeypatch.setattr("django_pgqueue.maintenance.prune.REST_ROWS", 4)
    chain(*[add.s(1)] * steps).enqueue()
    Job.objects.update(state="failed", finished_at=Now())
    age_jobs(30 * DAY - timedelta(minutes=30))
    pruner = JobPruner(using="default", rules=RULES)
    assert prune_until_done(pruner) == 0
    age_jobs(31 * DAY)
    clock.monotonic = lambda: seconds - 1
    with CaptureQueriesContext(connection) as queries:
        assert prune_until_done(pruner) == 0
    assert not queries
    clock.monotonic = lambda: seconds
    assert prune_until_done(pruner) == steps


def enqueue_without_id(workflow: Any) -> list[int]:
    """Store a workflow as the first release did."""
    ids = list(workflow.enqueue().ids)
    Job.objects.filter(pk__in=ids).update(workflow_id=None)
    return ids


def test_migration_identifies_the_workflows_of_the_first_release(page: int) -> None:
    branches = enqueue_without_id(group(chain(add.s(1), add.s(1)), add.s(1), loop.s(0)).then(collect.s()))
    failed = enqueue_without_id(chain(add.s(1), add.s(1), fail.s(), add.s(1)))
    current, lone = chain(add.s(1), add.s(1)).enqueue(), add.enqueue(1)
    run_due_jobs()
    with connection.schema_editor() as editor:
        import_module("django_pgqueue.migrations.0012_identify_old_workflows").identify_workflows(
            None, editor
        )
    assert get_workflow(branches[0]).counts == {"done": 5, "scheduled": 1, "blocked": 1}
    assert (
        get_workflow(failed[0]).counts.total() == 4 and get_workflow(current.workflow_id).counts.total() == 2
    )
    assert set(Job.objects.filter(workflow_id=None).values_list("pk", flat=True)) == {
        branches[0],
        failed[0],
        current.ids[0],
        int(lone.id),
    }
    age_jobs(20 * DAY)
    assert prune(page) == 3


def test_step_without_a_workflow_id_keeps_the_results_that_it_needs(page: int) -> None:
    ids = enqueue_without_id(group(add.s(5), loop.s(0)).then(collect.using(run_after=2 * DAY).s()))
    run_jobs(until_idle=True, at=DAY)
    age_jobs(2 * DAY)
    assert prune(page) == 0
    run_jobs(until_idle=True, at=3 * DAY)
    assert Job.objects.get(pk=ids[-1]).result == [5, 2]
