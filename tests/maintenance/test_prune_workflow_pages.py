"""A workflow that is larger than a page is pruned in several transactions, and counts as pruned from the first."""

from collections.abc import Iterator
from contextlib import contextmanager
from io import StringIO
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import connection
from django.db.models.functions import Now
from django.tasks.exceptions import TaskResultDoesNotExist
from django.urls import reverse

from django_pgqueue import chain, get_workflow, group, operations, task
from django_pgqueue.constants import SETTLE_TASK
from django_pgqueue.maintenance.prune import PAGE_SIZE, JobPruner
from django_pgqueue.models import Job, Prerequisite
from django_pgqueue.models.prerequisite import PRUNED_POSITION
from django_pgqueue.policies.workflows import StuckWorkflowScanner
from django_pgqueue.testing import run_jobs
from testproject.lab.waiting import until
from tests.maintenance.test_prune import delete_blocking_trigger, upload  # noqa: F401
from tests.policies.workflow_steps import add, fail
from tests.support.concurrency import DatabaseThread, run_concurrently, session
from tests.support.pruning import DAY, build_job_pruner, get_remaining_job_ids, prune_until_done

pytestmark = pytest.mark.django_db(transaction=True)

REFUSAL = "Its workflow has been pruned."


@task
def grow() -> Any:
    return chain(add.s(1), group(add.s(1), add.s(2)), add.s(3))


@task
def undo() -> Any:
    return group(add.s(1), add.s(2), add.s(3))


def finish(workflow: Any, **options: Any) -> list[int]:
    """Run a workflow, make all of it due, and return the IDs of its declared steps."""
    ids = list(workflow.enqueue(**options).ids)
    run_jobs(until_idle=True)
    Job.objects.update(enqueued_at=Now() - 2 * DAY, finished_at=Now() - 2 * DAY)
    return ids


def finish_with_every_kind_of_step() -> list[int]:
    steps = chain(group(grow.s(), fail.s(), add.s(1)), add.s(1)).then(add.s(1), run_anyway=True)
    return finish(steps.then(add.s(1)), on_failure=undo.s())


def run_command(*args: object) -> str:
    output = StringIO()
    try:
        call_command("pgqueue", *map(str, args), stdout=output, stderr=output)
    except CommandError as error:
        output.write(str(error))
    return output.getvalue()


def assert_nothing_is_left() -> None:
    assert not Job.objects.exists()
    assert not Prerequisite.objects.exists()


@contextmanager
def without_marks() -> Iterator[None]:
    """Act like an earlier release, which ignores the marks."""
    marks = list(Prerequisite.objects.filter(position=PRUNED_POSITION))
    Prerequisite.objects.filter(position=PRUNED_POSITION).delete()
    yield
    Prerequisite.objects.bulk_create(marks)


@pytest.mark.parametrize("crashes", [False, True], ids=["one worker", "a new worker for each page"])
@pytest.mark.parametrize("has_first_job", [True, False], ids=["complete", "first job deleted"])
def test_workflow_is_pruned_and_inert_between_pages(crashes: bool, has_first_job: bool) -> None:
    first_id = finish_with_every_kind_of_step()[0]
    assert has_first_job or operations.delete(first_id)
    pruner = build_job_pruner(page=2)
    while Job.objects.exists():
        pruner = build_job_pruner(page=2) if crashes else pruner
        assert pruner.run_once() in (1, 2)
        with pytest.raises(TaskResultDoesNotExist):
            get_workflow(first_id)
        assert not operations.retry(Job.objects.all(), include_done=True)
        StuckWorkflowScanner(using="default").scan_all()
        assert not Job.objects.unfinished().exists()
    assert_nothing_is_left()


def test_commands_refuse_a_retry_and_show_no_progress() -> None:
    first_id, failed_id, *_ = finish(group(add.s(1), fail.s(), add.s(1), add.s(1)))
    assert build_job_pruner(page=1).run_once() == 1
    assert REFUSAL in str(operations.retry(failed_id))
    assert REFUSAL in run_command("jobs", "retry", failed_id)
    for job_id in (first_id, failed_id):
        output = run_command("jobs", "explain", job_id)
        assert REFUSAL in output
        assert f"Workflow {first_id}" not in output and "Prerequisites" not in output
    assert "fail" not in run_command("jobs", "list", "--workflow", first_id)
    assert not Job.objects.unfinished().exists()


def test_admin_refuses_a_retry_and_shows_no_progress(admin_client) -> None:
    first_id, *_ = finish(chain(add.s(1), add.s(1), add.s(1), add.s(1)))
    job_url = reverse("admin:django_pgqueue_job_change", args=[first_id])
    list_url = reverse("admin:django_pgqueue_job_workflows")
    assert "4 of 4 done" in admin_client.get(job_url).text and job_url in admin_client.get(list_url).text
    assert build_job_pruner(page=1).run_once() == 1
    page = admin_client.get(job_url).text
    assert REFUSAL in page and "<progress" not in page and " of 3 done" not in page
    assert job_url not in admin_client.get(list_url).text
    assert not Job.objects.repeated_by_retry().exists()


def test_earlier_release_can_neither_repeat_the_compensation_nor_read_all_done() -> None:
    first_id = finish_with_every_kind_of_step()[0]
    pruner = build_job_pruner(page=2)
    while pruner.run_once() and Job.objects.exists():
        with without_marks():
            assert set(get_workflow(first_id).counts) != {"done"}
            assert not operations.retry(Job.objects.filter(task=undo.module_path), include_done=True)


def test_failed_settling_job_is_gone_before_any_step() -> None:
    """After a retry by an earlier release, it would take the deleted steps for failures."""
    finish(chain(grow.s(), add.s(1)), on_failure=undo.s())
    Job.objects.filter(task=SETTLE_TASK).update(state="failed")
    assert build_job_pruner(page=1).run_once() == 1
    assert not Job.objects.filter(task=SETTLE_TASK).exists()


def test_job_that_an_earlier_release_retries_keeps_its_row_and_its_prerequisite() -> None:
    ids = finish(group(add.s(1), add.s(1), chain(add.s(1), fail.s())))
    pruner = build_job_pruner(page=1)
    assert pruner.run_once() == 1
    with without_marks():
        assert operations.retry(ids[-1])
    assert prune_until_done(pruner) == 0
    assert get_remaining_job_ids() == {ids[0], *ids[2:]}


def test_retry_that_waits_for_the_first_page_is_refused() -> None:
    *_, failed_id = finish(group(add.s(1), add.s(1), fail.s()))
    retries = []

    def retry_before_the_commit(execute: Any, sql: str, *args: Any) -> Any:
        if "DELETE FROM django_pgqueue_job" in sql and "waits AS" in sql:
            retries.append(DatabaseThread(lambda: operations.retry(failed_id)))
            with session() as other:
                waits = "SELECT 1 FROM pg_locks WHERE NOT granted"
                until(lambda: other.execute(waits).fetchone(), "the retry waits")
        return execute(sql, *args)

    with connection.execute_wrapper(retry_before_the_commit):
        assert build_job_pruner(page=1).run_once() == 1
    assert not retries[0].result()
    assert not Job.objects.unfinished().exists()


def test_workers_take_turns_with_one_workflow() -> None:
    finish_with_every_kind_of_step()
    total, pruners = Job.objects.count(), [build_job_pruner(page=2), build_job_pruner(page=3)]
    assert sum(pruner.run_once() for _ in range(total) for pruner in pruners) == total
    assert_nothing_is_left()


def test_commands_prune_one_workflow_concurrently() -> None:
    finish(group(*[add.s(1)] * 30))
    rules = build_job_pruner().rules

    def prune() -> int:
        return prune_until_done(JobPruner(using="default", rules=rules, page=2, wait=True))

    assert sum(run_concurrently(prune, prune)) == 30
    assert_nothing_is_left()


def test_reference_to_a_later_page_keeps_only_its_job_which_stays_pruned(upload) -> None:  # noqa: F811
    ids = finish(group(add.s(1), add.s(1), add.s(1), add.s(1), fail.s()))
    upload([ids[3]])
    assert prune_until_done(build_job_pruner(page=2)) == 4
    assert REFUSAL in str(operations.retry(ids[3]))
    with pytest.raises(TaskResultDoesNotExist):
        get_workflow(ids[0])


def test_trigger_in_a_later_page_stops_only_its_workflow(delete_blocking_trigger, caplog) -> None:  # noqa: F811
    kept = finish(chain(add.s(1), add.s(1), add.using(priority=7).s(1)))
    finish(chain(add.s(1), add.s(1)))
    assert prune_until_done(build_job_pruner(page=1)) == 3
    assert get_remaining_job_ids() == {kept[0], kept[2]}
    assert caplog.text.count("cannot be pruned") == 1


def test_command_deletes_a_page_in_each_transaction() -> None:
    total = 2 * PAGE_SIZE + 1
    group(*[add.s(1)] * total).enqueue()
    Job.objects.update(state="done", enqueued_at=Now() - 2 * DAY, finished_at=Now() - 2 * DAY)
    committed_counts = set()

    with session() as other:

        def count_jobs(execute: Any, *args: Any) -> Any:
            committed_counts.update(other.execute("SELECT count(*) FROM django_pgqueue_job").fetchone())
            return execute(*args)

        assert "Would delete 4,001 jobs" in run_command("prune", "--dry-run")
        with connection.execute_wrapper(count_jobs):
            assert "Deleted 4,001 jobs" in run_command("prune")
    assert committed_counts == {total, 2 * PAGE_SIZE, PAGE_SIZE, 0}
    assert_nothing_is_left()
