"""A stored callback with `"on_cancel": true` is enqueued in the transaction that cancels its job."""

import json
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from django.db import IntegrityError, connection
from django.tasks import task_backends

from django_pgqueue import chain, operations, task
from django_pgqueue.db.sql import fetch_all
from django_pgqueue.jobs.callbacks import DUE_CALLBACK, skip_callbacks_on_cancellation
from django_pgqueue.jobs.finish import save_outcomes
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.maintenance.expire import finalize_exhausted_jobs
from django_pgqueue.models import Job
from django_pgqueue.policies.dependents import unblock_or_cancel_dependents
from django_pgqueue.testing import run_jobs
from django_pgqueue.testing.memory import JOBS, collect_and_run_jobs
from testproject import consumer
from tests.support.jobs import cancel_expired_jobs, claim_one

pytestmark = pytest.mark.django_db

HOUR = timedelta(hours=1)
PAST = datetime(2000, 1, 1, tzinfo=UTC)
reported: list[str] = []


@task
def report(job_id: str) -> None:
    reported.append(job_id)


@task(on_failure=report.using(queue_name="reports"))
def work(value: object = None) -> None:
    pass


def add_flag(payload: dict[str, Any], value: object = True) -> dict[str, Any]:
    return {**payload, "on_failure": {**payload["on_failure"], "on_cancel": value}}


def enqueue_step(flag: object = True) -> int:
    """Enqueue a job with a callback. The job waits for nothing, but has a prerequisite that is done."""
    first, job = (Job.objects.get(pk=result.id) for result in chain(work.s(), work.s()).enqueue())
    Job.objects.filter(pk=first.pk).update(state="done", finished_at=PAST)
    payload = job.payload if flag is None else add_flag(job.payload, flag)
    Job.objects.filter(pk=job.pk).update(payload=payload, state="ready", awaits_prerequisites=None)
    return job.pk


def get_callbacks() -> list[tuple[int, str]]:
    jobs = Job.objects.filter(task=report.module_path).order_by("pk")
    return [(int(job.payload["args"][0]), job.queue) for job in jobs]


def claim_and_request_cancellation(job_id: int) -> Any:
    lease = claim_one("A")
    operations.cancel(job_id)
    assert get_callbacks() == []
    return lease


def revoke_lease(job_id: int) -> None:
    operations.revoke_lease(job_id, generation=claim_and_request_cancellation(job_id).generation)


def release(job_id: int) -> None:
    consumer.release(claim_and_request_cancellation(job_id))


def lose_lease(job_id: int) -> None:
    claim_and_request_cancellation(job_id)
    Job.objects.filter(pk=job_id).update(lease_until=PAST)
    finalize_exhausted_jobs()


def expire(job_id: int) -> None:
    Job.objects.filter(pk=job_id).update(expires_at=PAST)
    cancel_expired_jobs()


def lose_prerequisite(job_id: int) -> None:
    Job.objects.filter(pk=job_id).update(state="blocked", awaits_prerequisites=True)
    Job.objects.filter(pk=job_id - 1).update(state="failed")
    unblock_or_cancel_dependents([job_id - 1], using="default")


CANCELLATIONS = [operations.cancel, revoke_lease, release, lose_lease, expire, lose_prerequisite]


@pytest.mark.parametrize("flag", [True, None, "true"])
@pytest.mark.parametrize("cancel", CANCELLATIONS)
def test_cancellation_enqueues_only_a_flagged_callback(cancel: Callable[[int], Any], flag: object) -> None:
    job_id = enqueue_step(flag)
    cancel(job_id)
    assert Job.objects.get(pk=job_id).state == "cancelled"
    assert not operations.cancel(job_id)
    assert get_callbacks() == ([(job_id, "reports")] if flag is True else [])


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("cancel", CANCELLATIONS)
def test_job_is_not_cancelled_without_its_callback(cancel: Callable[[int], Any]) -> None:
    def refuse_callbacks(execute: Any, sql: str, *args: Any) -> Any:
        if "INSERT INTO django_pgqueue_job " in sql:
            raise IntegrityError
        return execute(sql, *args)

    job_id = enqueue_step()
    with connection.execute_wrapper(refuse_callbacks), suppress(IntegrityError):
        cancel(job_id)
    assert Job.objects.get(pk=job_id).state != "cancelled"


def test_bulk_cancellation_inserts_callbacks_in_batches(django_assert_max_num_queries: Any) -> None:
    work.enqueue_many(range(1500))
    Job.objects.update(payload=add_flag(Job.objects.earliest("pk").payload))
    ids = list(Job.objects.order_by("pk").values_list("pk", flat=True))
    with django_assert_max_num_queries(20):
        assert operations.cancel(Job.objects.all()).changed == 1500
    assert sorted(get_callbacks()) == [(job_id, "reports") for job_id in ids]


def test_statements_return_the_callback_without_the_arguments() -> None:
    operations.cancel(job_id := enqueue_step())
    sql = f"SELECT {DUE_CALLBACK} FROM django_pgqueue_job AS j WHERE id = {job_id}"
    assert list(json.loads(fetch_all(sql, None, "default")[0][0])) == ["on_failure"]


def test_successful_job_enqueues_no_callback() -> None:
    enqueue_step()
    run_jobs()
    assert get_callbacks() == []


def test_lease_without_a_payload_suppresses_the_callback() -> None:
    job_id = enqueue_step()
    lease = claim_and_request_cancellation(job_id)._replace(payload="{}")
    save_outcomes([AttemptOutcome.released(lease, started=False)], using="default", wait=True)
    assert Job.objects.get(pk=job_id).state == "cancelled"
    assert get_callbacks() == []


@pytest.mark.parametrize("expires", [False, True])
def test_in_memory_cancellation_runs_the_callback(expires: bool) -> None:
    reported.clear()
    backend: Any = task_backends["default"]
    request = backend.build_request(work.using(run_after=HOUR), [], {})
    request = request._replace(
        payload=json.dumps(add_flag(json.loads(request.payload))), expires_in=HOUR / 2 if expires else None
    )
    with collect_and_run_jobs() as queue:
        job_id = queue.insert(request, options=backend.conf, using="default").job_id
        JOBS.get(job_id).cancel()
    assert reported == [str(job_id)]


def test_callback_can_be_skipped_for_some_of_the_cancelled_jobs() -> None:
    skipped, kept = enqueue_step(), enqueue_step()
    skip_callbacks_on_cancellation(Job.objects.filter(pk=skipped))
    assert operations.cancel([skipped, kept]).changed == 2
    assert get_callbacks() == [(kept, "reports")]
