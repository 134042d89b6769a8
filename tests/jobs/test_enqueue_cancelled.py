"""A running job gives up its unique key as soon as its cancellation is requested."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.db import transaction

from django_pgqueue import operations, task
from django_pgqueue.jobs.lease import Lease
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.maintenance.expire import finalize_exhausted_jobs
from django_pgqueue.models import Job, Schedule
from django_pgqueue.policies.schedules import Scheduler
from django_pgqueue.testing import run_jobs
from testproject import consumer
from tests.support.concurrency import DatabaseThread, wait_until_blocked
from tests.support.jobs import claim_one, expire, row, save_outcome_batch

pytestmark = pytest.mark.django_db(transaction=True)


@task(unique_key="report")
def export(text: str) -> str:
    return text


@task(unique_key="report", takes_context=True)
def restart(context: Any, text: str) -> str:
    if text == "old":
        restart.get_result(context.task_result.id).cancel()
        return str(restart.enqueue("new").id)
    return text


def start_and_cancel(unique_task: Any = export) -> Lease:
    unique_task.enqueue("old")
    lease = claim_one()
    assert operations.cancel(lease.job_id).state == "running"
    return lease


@pytest.mark.parametrize(
    "enqueue",
    [
        pytest.param(lambda task: task.enqueue("new"), id="enqueue"),
        pytest.param(lambda task: async_to_sync(task.aenqueue)("new"), id="aenqueue"),
        pytest.param(lambda task: task.enqueue_many([("new",), ("new",)])[0], id="enqueue_many"),
        pytest.param(transaction.atomic(lambda task: task.enqueue("new")), id="transaction"),
    ],
)
@pytest.mark.parametrize("options", [{}, {"unique_until": "start"}, {"on_duplicate": "replace"}], ids=str)
def test_request_after_cancellation_of_running_job_runs(enqueue: Callable[[Any], Any], options: Any) -> None:
    lease = start_and_cancel(export.using(**options))
    result = enqueue(export.using(**options))
    assert not result.existing
    assert enqueue(export.using(**options)).id == result.id
    assert Job.objects.with_unique_key(export.module_path, "report").get().pk == int(result.id)
    save_outcome_batch([AttemptOutcome.released(lease)])
    assert [attempt.value for attempt in run_jobs()] == ["new"]


def test_request_waits_for_uncommitted_cancellation_and_then_runs() -> None:
    export.enqueue("old")
    lease = claim_one()
    with transaction.atomic():
        operations.cancel(lease.job_id)
        enqueuing = DatabaseThread(lambda: export.enqueue("new"))
        wait_until_blocked(enqueuing.pid)
    assert not enqueuing.result().existing


@pytest.mark.parametrize(
    ("end", "state"),
    [
        pytest.param(consumer.complete, "done", id="complete"),
        pytest.param(lambda lease: consumer.fail(lease, OSError(), delay=None), "failed", id="fail"),
        pytest.param(
            lambda lease: consumer.fail(lease, OSError(), delay=timedelta(0)), "cancelled", id="retry"
        ),
        pytest.param(
            lambda lease: save_outcome_batch([AttemptOutcome.snoozed(lease, timedelta(hours=1))]),
            "cancelled",
            id="snooze",
        ),
        pytest.param(consumer.release, "cancelled", id="release"),
        pytest.param(
            lambda lease: operations.revoke_lease(lease.job_id, generation=lease.generation),
            "cancelled",
            id="revoke",
        ),
        pytest.param(
            lambda lease: (expire(lease.job_id), finalize_exhausted_jobs()), "cancelled", id="crash"
        ),
    ],
)
def test_cancelled_job_never_takes_its_key_back(end: Callable[[Lease], Any], state: str) -> None:
    lease = start_and_cancel()
    new_id = int(export.enqueue("new").id)
    end(lease)
    assert (row(lease.job_id).state, row(new_id).state) == (state, "ready")
    assert operations.retry(lease.job_id, include_done=True).holder == new_id
    run_jobs()
    assert operations.retry(lease.job_id, include_done=True)
    assert int(export.enqueue("newer").id) == lease.job_id


def test_finished_job_can_be_retried_while_a_job_with_its_key_is_being_cancelled() -> None:
    finished = export.enqueue("first")
    run_jobs()
    start_and_cancel()
    assert operations.retry(finished, include_done=True)


def test_schedule_enqueues_job_while_a_job_with_its_key_is_being_cancelled() -> None:
    lease = start_and_cancel()
    Schedule.objects.create(
        name="export",
        task=export.module_path,
        arguments={"args": ["new"], "kwargs": {}},
        rule="* * * * *",
        next_run_at="2000-01-01T00:00Z",
        overlap="allow",
    )
    Scheduler(using="default").run_once()
    save_outcome_batch([AttemptOutcome.released(lease)])
    assert [attempt.value for attempt in run_jobs()] == ["new"]


def test_immediate_backend_runs_request_after_cancellation_of_running_job(settings: Any) -> None:
    settings.TASKS = {"default": {"BACKEND": "django_pgqueue.testing.ImmediateBackend"}}
    result = restart.enqueue("old")
    result.refresh()
    assert restart.get_result(result.return_value).return_value == "new"


@task(max_attempts=1, expires=timedelta(hours=1))
def plain_export(text: str) -> str:
    return text


@pytest.mark.parametrize(
    "unique_task", [export, plain_export.using(unique_key="report")], ids=["task", "using"]
)
@pytest.mark.parametrize("end", ["stops", "loses its lease"])
def test_new_job_waits_for_the_cancelled_job_without_using_an_attempt(unique_task: Any, end: str) -> None:
    lease = start_and_cancel(unique_task)
    result = unique_task.enqueue("new")
    expires_at = row(int(result.id)).expires_at
    assert not run_jobs().done
    job = row(int(result.id))
    assert (job.state, job.attempts, job.expires_at) == ("scheduled", 0, expires_at)
    if end == "stops":
        save_outcome_batch([AttemptOutcome.released(lease)])
    else:
        expire(lease.job_id)
    assert [attempt.value for attempt in run_jobs().done] == ["new"]


def test_jobs_with_another_key_or_task_do_not_wait_for_a_cancelled_job() -> None:
    start_and_cancel()
    export.using(unique_key="other").enqueue("other key")
    export.using(unique_key=None).enqueue("no key")
    plain_export.using(unique_key="report").enqueue("other task")
    assert [attempt.value for attempt in run_jobs()] == ["other key", "no key", "other task"]
