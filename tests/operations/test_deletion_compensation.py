"""A deletion by filter neither switches a workflow's `on_failure` step off by accident, nor starts it."""

from datetime import timedelta

import psycopg
import pytest
from django.db import connection

from django_pgqueue import chain, get_workflow, group, operations
from django_pgqueue.constants import FINISHED_STATES, SETTLE_TASK
from django_pgqueue.models import Event, Job
from django_pgqueue.operations.batching import apply_operation_in_batches
from django_pgqueue.operations.deletion import DeleteOperation
from django_pgqueue.operations.selection import read_selection
from django_pgqueue.testing import run_jobs
from tests.admin.test_workflow_actions import count_compensations, enqueue_half_finished, step, undo
from tests.support.commands import run_jobs_command
from tests.support.jobs import claim_one

pytestmark = pytest.mark.django_db(transaction=True)


def test_deleting_finished_jobs_keeps_a_compensation_that_is_due() -> None:
    operations.cancel(enqueue_half_finished()[1])
    assert operations.delete(Job.objects.filter(state__in=FINISHED_STATES)).changed == 3
    assert count_compensations() == 1


def test_command_that_deletes_one_state_keeps_a_compensation_that_is_due() -> None:
    operations.cancel(chain(step.s(), step.s()).enqueue(on_failure=undo.s()).ids[0])
    assert run_jobs_command("delete", "--state=cancelled")[0].endswith("2 jobs changed (2 deleted)\n")
    assert count_compensations() == 1


def test_deletion_that_skips_every_step_keeps_the_compensation() -> None:
    group([step.s(), step.s()]).enqueue(on_failure=undo.s())
    claim_one()
    claim_one()
    assert not operations.delete(Job.objects.filter(task=step.module_path))
    assert Job.objects.filter(task=SETTLE_TASK).exists()


@pytest.mark.parametrize("is_undone", [False, True])
def test_settling_job_stays_until_its_step_is_done(is_undone: bool) -> None:
    on_failure = undo.using(run_after=timedelta(hours=0 if is_undone else 1)).s()
    workflow_id = chain(step.s(), step.s()).enqueue(on_failure=on_failure).ids[0]
    operations.cancel(workflow_id)
    run_jobs()
    run_jobs()
    assert Job.objects.get(task=undo.module_path).state == ("done" if is_undone else "scheduled")
    assert operations.delete(get_workflow(workflow_id).jobs).changed == (3 if is_undone else 2)
    assert not operations.cancel(Job.objects.all())


@pytest.mark.slow
def test_batch_that_a_lock_splits_does_not_start_the_compensation() -> None:
    _, last_id = chain(step.s(), step.s()).enqueue(on_failure=undo.s()).ids
    Event.objects.create(job_id=last_id, generation=0, kind="moved")
    selection = read_selection(Job.objects.all(), None, include_settling=True)
    with psycopg.connect(**connection.get_connection_params()) as session:
        session.execute("SELECT FROM django_pgqueue_event FOR UPDATE")
        for results in apply_operation_in_batches(DeleteOperation(), selection, by="", using=selection.using):
            assert not Job.objects.filter(task=SETTLE_TASK, state="ready").exists()
            if any(results.values()):
                session.rollback()
    assert not Job.objects.exists()
