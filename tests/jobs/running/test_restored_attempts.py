"""Tests for the rule that an attempt that saves a new `once()` value counts as the job's first."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext
from django.urls import reverse

from django_pgqueue import JobContext, Snooze, operations, task
from django_pgqueue.jobs.reclaim import reclaim
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.policies.test_limits_ordered import explain
from tests.support.jobs import claim_one, expire, expire_and_reclaim, finalize_and_report, new_job, row
from tests.support.leases import build_job_context

pytestmark = pytest.mark.django_db(transaction=True)

attempts: list[int] = []
backoffs: list[int] = []


@pytest.fixture(autouse=True)
def _clear_records() -> None:
    attempts.clear()
    backoffs.clear()


@pytest.fixture(params=["run_jobs", "immediate"])
def run(request: pytest.FixtureRequest, settings: Any) -> Callable[[], object]:
    if request.param == "run_jobs":
        return lambda: run_jobs(until_idle=True, timeout=timedelta(minutes=2))
    settings.TASKS = {"default": {"BACKEND": "django_pgqueue.testing.ImmediateBackend"}}
    return lambda: None


def record_backoff(attempt: int, error: BaseException) -> timedelta:
    backoffs.append(attempt)
    return timedelta(0)


@task(takes_context=True, max_attempts=3, backoff=record_backoff)
def progress_until(context: JobContext, last: int) -> None:
    attempts.append(context.attempt)
    for number in range(min(context.attempt, last)):
        context.once(f"step-{number}", int)
    assert (context.attempt, context.task_result.task.max_attempts) in ((attempts[-1], 3), (1, 1))
    raise ConnectionError


@task(takes_context=True, max_attempts=3, backoff=record_backoff)
def snooze_after_progress(context: JobContext) -> None:
    attempts.append(context.attempt)
    if context.generation == 3:
        context.once("step", int)
        raise Snooze(timedelta(0))
    raise ConnectionError


@task(takes_context=True)
def save_in_call(context: JobContext, number: int) -> None:
    context.once("step", int, number)


@task(takes_context=True, max_attempts=2, backoff=record_backoff)
def progress_in_call(context: JobContext) -> None:
    attempts.append(context.attempt)
    for number in range(min(context.attempt, 3)):
        save_in_call.call(number)
    raise ConnectionError


def test_new_value_restores_attempts_and_backoff_but_saved_value_does_not(run) -> None:
    result = progress_until.enqueue(5)
    run()
    assert progress_until.get_result(result.id).task.max_attempts == 3
    assert attempts == [1, 2, 3, 4, 5, 6, 7]
    assert backoffs == [1, 1, 1, 1, 1, 2]


@pytest.mark.slow
def test_progress_stops_counting_after_100_failures(run) -> None:
    progress_until.enqueue(1000)
    run()
    assert attempts == list(range(1, 103))


def test_job_with_a_single_attempt_runs_once(run) -> None:
    progress_until.using(max_attempts=1).enqueue(5)
    run()
    assert attempts == [1]


def test_snooze_after_progress_leaves_all_attempts(run) -> None:
    snooze_after_progress.enqueue()
    run()
    assert attempts == [1, 2, 3, 3, 4, 5]


def test_value_of_a_direct_call_is_progress(run) -> None:
    progress_in_call.enqueue()
    run()
    assert attempts == [1, 2, 3, 4]


@task(takes_context=True, max_attempts=3, backoff=record_backoff)
def invoice_new_row(context: JobContext, how: str) -> None:
    """Each attempt creates a row, whose ID is new."""
    attempts.append(context.attempt)
    context.once("first", int)
    if how == "call":
        save_in_call.call(len(attempts))
    else:
        getattr(context, how)(f"invoice-{len(attempts)}", int)
    raise ConnectionError


@pytest.mark.parametrize("how", ["once", "fence_once", "call"])
def test_name_that_changes_in_each_attempt_restores_nothing(run, how: str) -> None:
    invoice_new_row.enqueue(how)
    run()
    assert attempts == [1, 2, 3]


@task(takes_context=True, max_attempts=2, backoff=record_backoff)
def progress_backwards(context: JobContext, method: str) -> None:
    """Go on after a failed step. The steps that succeed later come earlier."""
    attempts.append(context.attempt)
    for number in range(4):
        if number >= 4 - context.attempt:
            getattr(context, method)(f"step-{number}", int)
    raise ConnectionError


@pytest.mark.parametrize("method", ["once", "fence_once"])
def test_newest_value_can_be_read_after_the_new_one_is_saved(run, method: str) -> None:
    progress_backwards.enqueue(method)
    run()
    assert attempts == [1, 2, 3, 4, 5]


def test_manual_retry_starts_at_the_first_attempt() -> None:
    job_id = int(progress_until.enqueue(2).id)
    run_jobs(until_idle=True)
    operations.retry(job_id)
    run_jobs(until_idle=True)
    assert attempts == [1, 2, 3, 4, 1, 2, 3]


def test_manual_retry_by_older_code_keeps_the_raised_maximum() -> None:
    progress_until.enqueue(1)
    Job.objects.update(max_attempts=5, declared_max_attempts=3)
    run_jobs(until_idle=True)
    assert (attempts, backoffs) == ([1, 2, 3, 4, 5], [1, 1, 1, 2])


def test_replaced_job_starts_at_the_first_attempt() -> None:
    unique = progress_until.using(unique_key="key")
    unique.enqueue(5)
    Job.objects.update(attempts=5, max_attempts=7, declared_max_attempts=3)
    unique.using(on_duplicate="replace").enqueue(1)
    run_jobs(until_idle=True)
    assert attempts == [1, 2, 3]


def test_progress_survives_a_lost_lease_and_the_job_is_still_isolated() -> None:
    job_id = new_job(max_attempts=2)
    lease = expire_and_reclaim(claim_one())
    assert lease.is_last_attempt
    build_job_context(lease).once("step", int)
    lease = expire_and_reclaim(lease)
    assert (lease.attempt, lease.is_last_attempt, lease.needs_isolation) == (3, True, True)
    expire(job_id)
    assert not reclaim(worker="C")
    assert finalize_and_report() == 1
    assert "the last of 3 attempts" in row(job_id).failures.get(generation=3).message


def test_first_attempt_does_not_update_its_job() -> None:
    new_job()
    context = build_job_context(claim_one())
    with CaptureQueriesContext(connection) as queries:
        context.once("step", int)
    assert not [query for query in queries if "declared_max_attempts" in query["sql"]]


def test_log_admin_and_explanation_agree_with_the_maximum(admin_client, caplog) -> None:
    job_id = int(progress_until.enqueue(5).id)
    run_jobs(until_idle=True)
    assert "attempt 4 of 6 failed:" in caplog.text
    assert "attempt 7 of 7 failed permanently" in caplog.text
    assert "on attempt 7, with no attempts left" in explain(job_id)
    for url in (
        reverse("admin:django_pgqueue_job_changelist"),
        reverse("admin:django_pgqueue_job_change", args=[job_id]),
    ):
        assert "7 of 7" in admin_client.get(url, follow=True).text
