"""Deleting and pruning steps changes neither what can be repeated nor when a workflow is undone."""

from datetime import timedelta
from typing import Any

import pytest

from django_pgqueue import get_workflow, group, operations, task
from django_pgqueue.models import Job, Prerequisite
from django_pgqueue.testing import run_jobs
from tests.maintenance.test_prune_workflows import age_jobs, loop, prune, run_due_jobs, small_bound  # noqa: F401
from tests.policies.workflow_steps import add, fail
from tests.support.pruning import DAY

pytestmark = pytest.mark.django_db(transaction=True)


@task
def finish(*args: Any) -> None: ...


def test_job_cannot_be_repeated_after_its_first_returned_step_was_deleted() -> None:
    job_id = int(loop.enqueue(1).id)
    run_due_jobs()
    assert operations.delete(job_id + 1)
    assert "has returned steps" in str(operations.retry(job_id, include_done=True))
    assert operations.delete(Job.objects.all())
    assert not Prerequisite.objects.exists()


@pytest.mark.usefixtures("small_bound")
def test_deleting_a_pruned_loop_leaves_no_dependencies() -> None:
    job_id = int(loop.enqueue(6).id)
    run_due_jobs()
    age_jobs(2 * DAY)
    assert prune(2000)
    assert "has returned steps" in str(operations.retry(job_id, include_done=True))
    assert operations.delete(Job.objects.all())
    assert not Prerequisite.objects.exists()


@pytest.mark.slow
@pytest.mark.usefixtures("small_bound")
def test_cleanup_and_compensation_wait_for_a_pruned_loop() -> None:
    steps = group(fail.s(), loop.s(6)).then(finish.s()).then(finish.s("cleanup"), run_anyway=True)
    results = steps.enqueue(on_failure=add.s(7))
    run_due_jobs()
    age_jobs(2 * DAY)
    assert prune(2000)
    run_due_jobs()
    assert get_workflow(results.workflow_id).counts["blocked"] == 1
    run_jobs(until_idle=True, at=timedelta(days=3))
    *_, last_step, cleanup, _settle, undo = Job.objects.order_by("finished_at")
    assert (last_step.result, cleanup.pk, undo.result) == (2, results.ids[-1], 7)
