"""Tests for concurrent retries, cancellations and enqueues of workflows."""

import threading
from datetime import timedelta

import pytest
from django.db import connections, transaction

from django_pgqueue import chain, group, operations
from django_pgqueue.constants import Verdict
from django_pgqueue.models import Failure, Job
from django_pgqueue.policies.dependents import unblock_or_cancel_dependents
from testproject import consumer
from tests.integration.plans.explain import explain_all
from tests.support.concurrency import session
from tests.support.jobs import claim_one
from tests.worker.batches import run_worker

from .workflow_steps import add, fail, states

pytestmark = pytest.mark.django_db(transaction=True)


def test_retrying_failed_job_restores_partly_cancelled_workflow() -> None:
    first, second, _ = chain(fail.s(), add.s(1), add.s(2)).enqueue()
    lease = claim_one()
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [int(second.id)])
        consumer.fail(lease, ValueError("no"))
    assert states() == ["failed", "blocked", "cancelled"]
    assert f"Job {second.id}, " in Failure.objects.get(kind="prerequisite").message
    assert operations.retry(first)
    assert states() == ["ready", "blocked", "blocked"]


def test_dependents_are_not_cancelled_during_concurrent_retry() -> None:
    first, _ = chain(fail.s(), add.s(1)).enqueue()
    Job.objects.filter(pk=int(first.id)).update(state="failed")

    def resolve_in_thread() -> None:
        try:
            unblock_or_cancel_dependents([int(first.id)], using="default")
        finally:
            connections.close_all()

    with transaction.atomic():
        assert operations.retry(first)
        other = threading.Thread(target=resolve_in_thread)
        other.start()
        other.join(20)
        assert not other.is_alive()
    assert states() == ["ready", "blocked"]


def test_cancelling_step_logs_cancelled_dependents(
    caplog: pytest.LogCaptureFixture,
) -> None:
    first, second = chain(add.s(1), add.s(2)).enqueue()
    operations.cancel(first)
    assert f"Job {second.id} ({add.module_path}): cancelled because a prerequisite job" in caplog.text


def test_reading_result_of_retried_prerequisite_raises() -> None:
    first, last = chain(add.s(1), add.s(2)).enqueue()
    assert consumer.complete(claim_one(), 1) == Verdict.ACCEPTED
    operations.retry(first, include_done=True)
    operations.reschedule(first, timedelta(hours=1))
    Job.objects.filter(pk=int(last.id)).update(max_attempts=1)
    run_worker()
    assert states() == ["scheduled", "failed"]
    last.refresh()
    assert f"job {first.id}, because it was retried" in last.errors[-1].traceback


@pytest.mark.slow
@pytest.mark.compat
def test_cancelling_dependents_scales_linearly() -> None:
    """Buffer hits stay proportional to the workflow's size, even with stale planner statistics."""

    def count_buffer_hits(count: int) -> int:
        first = chain(fail.s(), group(add.s(number) for number in range(count))).enqueue()[0]
        Job.objects.filter(pk=int(first.id)).update(state="failed")
        plans = explain_all(
            lambda: unblock_or_cancel_dependents([int(first.id)], using="default"), using="default"
        )
        assert max(plan.rows for _, plan in plans) >= count
        return sum(plan.buffers for _, plan in plans)

    assert count_buffer_hits(1000) < 1000 * 60
