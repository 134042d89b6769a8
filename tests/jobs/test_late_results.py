"""The result of a task whose `complete()` block stores none is pending until the task returns."""

from datetime import timedelta
from functools import partial
from io import StringIO

import pytest
import time_machine
from django.core.management import call_command
from django.db import connection, transaction
from django.db.models import F
from django.db.models.functions import Now
from django.tasks.signals import task_finished
from django.utils import timezone

from django_pgqueue import chain, get_workflow, group, operations, task
from django_pgqueue.exceptions import LeaseLost
from django_pgqueue.jobs.finish import resolve_outcomes, save_outcomes, save_outcomes_individually
from django_pgqueue.jobs.late_results import renew_pending_results
from django_pgqueue.jobs.running.blocks import accept_late_result
from django_pgqueue.jobs.running.claimed_job import AttemptOptions
from django_pgqueue.models import Failure, Job, Rejection
from django_pgqueue.policies.workflows import StuckWorkflowScanner
from django_pgqueue.testing import run_jobs
from tests.admin.helpers import get_page_text
from tests.support.concurrency import session
from tests.support.jobs import claim_one, save_outcome_batch
from tests.support.leases import build_job_context

pytestmark = pytest.mark.django_db(transaction=True)

LOST = "after its complete\\(\\) block"


@task(takes_context=True)
def complete_then(context, action):
    with context.complete():
        if action == "callback":
            transaction.on_commit(lambda: 1 / 0)
    if action == "raise":
        raise KeyError("no receipt")
    return object() if action == "object" else action


@task(takes_context=True, max_attempts=1)
def read_results(context):
    return context.results


@task
def echo(value):
    return value


@pytest.fixture(params=["run_jobs", "immediate"])
def run(request, settings):
    if request.param == "immediate":
        settings.TASKS = {"default": {"BACKEND": "django_pgqueue.testing.ImmediateBackend"}}
        return lambda: None
    return lambda: run_jobs(until_idle=True)


def pause_after_block():
    """Return the results of a chain whose first task has left its block, and that task's job."""
    results = chain(complete_then.s(7), read_results.s()).enqueue()
    context = build_job_context(claim_one())
    with context.complete():
        pass
    return results, context.claimed_job


def return_value(job, value):
    accept_late_result(job, value)
    return job.build_committed_outcome()


def get_states():
    StuckWorkflowScanner(using="default").scan_all()
    return list(Job.objects.order_by("pk").values_list("state", flat=True))


@pytest.mark.parametrize("value", [7, None, {2: "b", 1: "a"}])
def test_readers_and_later_steps_wait_until_the_task_returns(value):
    results, job = pause_after_block()
    assert (results[0].status, results[0].finished_at) == ("RUNNING", None)
    with pytest.raises(TimeoutError):
        results[0].wait(timeout=0)
    assert get_workflow(results.workflow_id).counts == {"running": 1, "blocked": 1}
    assert get_states() == ["done", "blocked"]

    job.options = AttemptOptions(extended_types=True)
    save_outcome_batch([return_value(job, value)])

    assert repr(results[0].wait(timeout=0).return_value) == repr(value)
    assert get_states() == ["done", "ready"]
    run_jobs()
    assert results.last.return_value == [value]


@pytest.mark.parametrize(
    ("action", "error"),
    [("raise", "KeyError"), ("callback", "ZeroDivisionError"), ("object", "TypeError")],
)
def test_error_after_the_block_is_recorded_and_only_reading_the_result_raises(run, action, error):
    results = complete_then.s(action).then(group(echo.s(1), read_results.s())).enqueue()
    run()
    first, independent, reader = results
    assert first.wait(timeout=0).status == "SUCCESSFUL"
    assert [each.exception_class.__name__ for each in first.errors] == [error]
    with pytest.raises(ValueError, match=LOST):
        _ = first.return_value
    assert independent.return_value == 1
    assert "after its complete() block" in reader.errors[0].traceback


def explain(result):
    call_command("pgqueue", "jobs", "explain", result.id, stdout=(output := StringIO()))
    return " ".join(output.getvalue().split())


def test_explanation_follows_the_result():
    results, job = pause_after_block()
    assert "The result is pending until the task returns." in explain(results[0])
    assert f"waiting for job {results[0].id} (running)" in explain(results.last)
    save_outcome_batch([return_value(job, object())])
    assert "failed after it had completed the job (TypeError). The result is lost" in explain(results[0])
    assert explain(results[0]).index("Finished as done") < explain(results[0]).index("Generation 1 failed")
    assert "LeaseLost" not in explain(results[0])


def test_workflows_page_counts_a_pending_step_as_running(admin_client):
    results, _job = pause_after_block()
    text = get_page_text(admin_client.get(f"/admin/django_pgqueue/job/{results[0].id}/change/"))
    assert (text.count("1 running"), text.count("1 of 1 done")) == (2, 0)


def test_history_shows_the_death_of_the_worker():
    results, _job = pause_after_block()
    assert "LeaseLost" not in explain(results[0])
    Job.objects.update(result_pending_until=Now())

    assert "LeaseLost: The worker died or stalled before the task returned." in explain(results[0])
    assert [error.exception_class for error in results[0].wait(timeout=0).errors] == [LeaseLost]


def test_receiver_gets_the_error_and_no_return_value():
    seen = []

    def receiver(task_result, **kwargs):
        seen.append(task_result)

    task_finished.connect(receiver)
    complete_then.enqueue("raise")
    run_jobs()
    task_finished.disconnect(receiver)
    assert (seen[0].status, seen[0].errors[-1].exception_class) == ("SUCCESSFUL", KeyError)
    with pytest.raises(ValueError, match=LOST):
        _ = seen[0].return_value


def test_pending_ends_with_the_lease_but_a_later_value_is_still_saved():
    results, job = pause_after_block()
    Job.objects.update(result_pending_until=F("result_pending_until") - job.lease.duration)
    with pytest.raises(ValueError, match=LOST):
        _ = results[0].wait(timeout=0).return_value
    assert get_states() == ["done", "ready"]

    save_outcome_batch([return_value(job, 7)])
    assert results[0].return_value == 7


def test_renewal_does_not_revive_a_lost_or_saved_result():
    for get_outcome in (lambda job: job.build_committed_outcome(), lambda job: return_value(job, None)):
        Job.objects.all().delete()
        results, job = pause_after_block()
        save_outcome_batch([get_outcome(job)])
        renew_pending_results([job.lease], using="default")
        assert results[0].status == "SUCCESSFUL"


def test_lost_result_stays_lost_after_a_mocked_clock_is_restored():
    with time_machine.travel(timezone.now() + timedelta(days=1)):
        result = complete_then.enqueue("raise")
        run_jobs()
    assert result.wait(timeout=0).status == "SUCCESSFUL"


def test_retry_replaces_a_lost_result():
    result = complete_then.enqueue("raise")
    run_jobs()
    Job.objects.update(task=echo.module_path, payload={"args": [None], "kwargs": {}})
    assert operations.retry(result, include_done=True)
    run_jobs()
    assert result.wait(timeout=0).return_value is None


def test_locked_row_delays_the_result_without_losing_it():
    results, job = pause_after_block()
    outcome = return_value(job, 7)
    with session() as other, other.transaction():
        other.execute("SELECT FROM django_pgqueue_job FOR UPDATE")
        accepted = save_outcomes([outcome], using="default")
        assert resolve_outcomes([outcome], accepted, using="default", from_worker=True)[0].was_blocked_by_lock
    assert save_outcome_batch([outcome])[0].is_saved
    assert results[0].return_value == 7


@pytest.mark.parametrize(
    "change",
    [partial(operations.retry, include_done=True), lambda job_id: Job.objects.filter(pk=job_id).delete()],
)
@pytest.mark.parametrize("value", [7, echo.s(7)], ids=["value", "step"])
def test_nothing_is_saved_for_a_job_that_was_retried_or_deleted_meanwhile(change, value):
    results, job = pause_after_block()
    change(job.lease.job_id)
    assert save_outcome_batch([return_value(job, value)])[0].is_saved
    assert not Job.objects.filter(result__isnull=False).exists()
    assert not Job.objects.filter(task=echo.module_path).exists()
    assert (Failure.objects.filter(job_id=job.lease.job_id).count(), Rejection.objects.count()) == (0, 0)


def test_result_that_the_database_refuses_is_lost_and_explained():
    results, job = pause_after_block()
    outcome = return_value(job, 7)
    with transaction.atomic():
        connection.cursor().execute("ALTER TABLE django_pgqueue_job ADD CHECK (result <> '7')")
        accepted = save_outcomes_individually([outcome], using="default")
        assert resolve_outcomes([outcome], accepted, using="default")[0].is_saved
        assert "could not be stored" in results[0].errors[0].traceback
        with pytest.raises(ValueError, match=LOST):
            _ = results[0].return_value
        transaction.set_rollback(True)


def test_cancelled_workflow_does_not_grow_through_a_pending_result():
    results, job = pause_after_block()
    assert get_workflow(results.workflow_id).cancel() == 1
    save_outcome_batch([return_value(job, echo.s(7))])
    assert get_states() == ["done", "cancelled"]


def test_placeholder_of_the_previous_release_reads_as_none_and_briefly_holds_later_steps():
    results, job = pause_after_block()
    Job.objects.update(result_pending_until=None)
    assert (results[0].return_value, get_states()) == (None, ["done", "blocked"])
    with pytest.raises(
        LookupError, match="has not returned yet"
    ):  # That release's workers unblock it anyway.
        job.store.get_prerequisite_results(job.lease._replace(job_id=int(results.last.id)))
    Job.objects.update(finished_at=F("finished_at") - timedelta(seconds=30))
    assert get_states() == ["done", "ready"]
    run_jobs()
    assert results.last.return_value == [None]
