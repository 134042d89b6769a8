"""Flows under the hands of several: people who retry while others cancel, flows that take the same unique keys."""

from __future__ import annotations

import threading
from datetime import timedelta

import pytest
from django.db import connection, connections, transaction

from django_pgqueue import chain, consumer, group, operations
from django_pgqueue.constants import Verdict
from django_pgqueue.models import Failure, Job
from django_pgqueue.policies import workflows
from django_pgqueue.policies.workflows import cancel_dependents, resolve_dependents
from tests.support.tools import claim_one, session
from tests.worker.batches import run_worker

from .test_workflows import add, fail, states, unique

pytestmark = pytest.mark.django_db(transaction=True)


def test_what_was_cancelled_behind_a_locked_step_is_revived_too() -> None:
    first, second, _ = chain(fail.s(), add.s(1), add.s(2)).enqueue()
    lease = claim_one()
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [int(second.id)])
        consumer.fail(lease, ValueError("no"))
    assert states() == ["failed", "blocked", "cancelled"]
    assert f"Job {second.id} " in Failure.objects.get(kind="prerequisite").message
    assert operations.retry(first)
    assert states() == ["ready", "blocked", "blocked"]


def test_nothing_is_cancelled_for_a_job_that_somebody_is_just_retrying() -> None:
    first, _ = chain(fail.s(), add.s(1)).enqueue()
    Job.objects.filter(pk=int(first.id)).update(state="failed")

    def look() -> None:
        try:
            resolve_dependents([int(first.id)], using="default")
        finally:
            connections.close_all()

    with transaction.atomic():
        assert operations.retry(first)
        other = threading.Thread(target=look)
        other.start()
        other.join(20)
        assert not other.is_alive()
    assert states() == ["ready", "blocked"]


def test_flows_take_unique_keys_in_one_order_whatever_the_order_of_their_steps() -> None:
    """A second flow waits for the first at its first key, and so holds none that the first still needs."""
    errors: list[Exception] = []
    barrier = threading.Barrier(2)

    def enqueue(*keys: str) -> None:
        try:
            for number in range(30):
                barrier.wait(20)
                chain(*(unique.s(f"{number}{key}") for key in keys)).enqueue()
        except Exception as error:
            errors.append(error)
            barrier.abort()
        finally:
            connections.close_all()

    threads = [threading.Thread(target=enqueue, args=keys) for keys in ("abc", "cba")]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert errors == []
    assert Job.objects.count() == 90


def test_who_cancels_a_step_tells_of_those_that_are_cancelled_with_it(
    caplog: pytest.LogCaptureFixture,
) -> None:
    first, second = chain(add.s(1), add.s(2)).enqueue()
    operations.cancel(first)
    assert f"Job {second.id} ({add.module_path}): cancelled because a prerequisite job" in caplog.text


def test_the_result_of_a_job_that_is_run_again_is_an_error_and_not_a_none() -> None:
    first, last = chain(add.s(1), add.s(2)).enqueue()
    assert consumer.complete(claim_one(), 1) == Verdict.ACCEPTED
    operations.retry(first)
    operations.reschedule(first, timedelta(hours=1))
    Job.objects.filter(pk=int(last.id)).update(max_attempts=1)
    run_worker()
    assert states() == ["scheduled", "failed"]
    last.refresh()
    assert f"job {first.id}, because it was retried" in last.errors[-1].traceback


def test_many_that_are_cancelled_are_not_compared_with_each_other() -> None:
    """Whatever the planner believes of a table that was just filled: buffers grow as the flow does."""

    def buffers(count: int) -> int:
        first = chain(fail.s(), group(add.s(number) for number in range(count))).enqueue()[0]
        Job.objects.filter(pk=int(first.id)).update(state="failed")
        with connection.cursor() as cursor:
            given = {"ids": [int(first.id)], "limit": 5000}
            cursor.execute(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {workflows.CANCEL_DEPENDENTS}", given)
            plan = cursor.fetchone()[0][0]["Plan"]
        assert cancel_dependents([int(first.id)], using="default") == []
        return int(plan["Shared Hit Blocks"])

    assert buffers(1000) < 1000 * 60
