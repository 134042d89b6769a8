"""Moving and deleting by filter reach a workflow's settling job, in Python, the command and the admin."""

import pytest
from django.test import Client

from django_pgqueue import chain, get_workflow, group, operations
from django_pgqueue.constants import SETTLE_TASK
from django_pgqueue.models import Job, Prerequisite
from django_pgqueue.testing import run_jobs
from tests.admin.helpers import get_page_text
from tests.admin.paths import JOBS
from tests.admin.test_workflow_actions import (
    REMOVES_ONE,
    count_compensations,
    enqueue_half_finished,
    select_all,
    step,
    submit,
    undo,
)
from tests.support.commands import run_jobs_command

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.mark.nightly_variants
@pytest.mark.parametrize("has_finished", [False, True])
@pytest.mark.parametrize("form", ["python", "command", "select all", "ticked rows"])
def test_deleting_a_workflow_deletes_its_settling_job(
    form: str, has_finished: bool, superuser_client: Client
) -> None:
    *step_ids, settling_id = enqueue_half_finished(2)
    workflow_id = step_ids[0]
    if has_finished:
        run_jobs(until_idle=True)
    if form == "python":
        assert operations.delete(get_workflow(workflow_id).jobs).changed == 4
    elif form == "command":
        out, _ = run_jobs_command("delete", "--workflow", str(workflow_id))
        assert "4 jobs changed" in out and (REMOVES_ONE in out) != has_finished
    else:
        data = {"action": "delete_selected", "_selected_action": step_ids}
        page = superuser_client.post(
            f"{JOBS}?workflow={workflow_id}", data | {"select_across": int(form == "select all")}
        )
        assert (REMOVES_ONE in get_page_text(page)) != has_finished
        assert submit(superuser_client, page) == ["4 jobs changed (4 deleted)."]
    assert Job.objects.count() == Job.objects.filter(pk__lt=workflow_id).count() == 4
    assert not Prerequisite.objects.filter(job_id=settling_id).exists()
    assert count_compensations() == 0


def test_workflow_is_undone_if_a_filter_spares_one_of_its_steps() -> None:
    workflow_id, *_ = enqueue_half_finished()
    assert operations.delete(get_workflow(workflow_id).jobs.unfinished()).changed == 2
    assert count_compensations() == 1


@pytest.mark.parametrize("form", ["python", "command"])
def test_workflow_is_undone_if_its_steps_are_deleted_by_id(form: str) -> None:
    ids = group([step.s(), step.s()]).enqueue(on_failure=undo.s()).ids
    if form == "python":
        operations.delete(ids)
    else:
        run_jobs_command("delete", *map(str, ids))
    assert count_compensations() == 1


@pytest.mark.parametrize("form", ["python", "command", "admin"])
def test_moving_a_queue_also_moves_its_pending_compensations(form: str, superuser_client: Client) -> None:
    first_id = chain(step.s(), step.s()).enqueue(on_failure=undo.s()).ids[0]
    if form == "python":
        assert operations.move(Job.objects.filter(queue="default"), queue="reports", priority=5).changed == 3
    elif form == "command":
        out, _ = run_jobs_command("move", "--queue-name=default", "--to-queue=reports", "--to-priority=5")
        assert out.startswith("3 jobs changed")
    else:
        page = select_all(superuser_client, "move_jobs", "?queue=default")
        assert (
            submit(superuser_client, page, queue="reports", priority="5")[0]
            == "3 jobs changed (2 blocked, 1 ready)."
        )
    operations.cancel(first_id)
    assert count_compensations() == 1
    compensation = Job.objects.filter(task__in=[SETTLE_TASK, undo.module_path])
    assert list(compensation.values_list("queue", "priority")) == [("reports", 5)] * 2
