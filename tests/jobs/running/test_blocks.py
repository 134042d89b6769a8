"""`with context.fence()`: the block's writes commit only if their writer still owns the job."""

import contextlib
import logging
import queue
import threading
from unittest import mock

import pytest
from django.db import DatabaseError, connection, transaction

from django_pgqueue import LeaseLost
from django_pgqueue.jobs import reclaim
from django_pgqueue.jobs.running.guards import WorkerShutdown
from django_pgqueue.models import Job, Rejection
from testproject import consumer
from tests.jobs.running.fenced_writes import create_order, for_fence_and_complete, order_numbers
from tests.support.concurrency import DatabaseThread
from tests.support.jobs import expire, expire_and_reclaim, only_rejection, row
from tests.support.leases import LEASE_LOSS_CASES, build_job_context

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


class IntentionalError(Exception):
    """Raised by a test to abort a fenced block."""


@for_fence_and_complete
def test_transaction_commits_if_worker_still_owns_job(block, context):
    with getattr(context, block)():
        create_order()
    assert order_numbers() == {"1"}
    assert row(context.job_id).state == ("done" if block == "complete" else "running")
    assert not Rejection.objects.exists()


@for_fence_and_complete
@pytest.mark.parametrize("move", LEASE_LOSS_CASES)
def test_transaction_body_does_not_run_if_worker_lost_the_job(block, move, context):
    """The exception gives the reason, and exactly one rejection is recorded."""
    lose_lease, verdict = LEASE_LOSS_CASES[move]
    lose_lease(context.claimed_job.lease)
    before = list(Job.objects.values())
    with pytest.raises(LeaseLost) as caught, getattr(context, block)():
        pytest.fail("the block was entered")
    assert (caught.value.job_id, caught.value.generation, caught.value.verdict) == (
        context.job_id,
        1,
        verdict,
    )
    assert list(Job.objects.values()) == before
    rejection = only_rejection(context.job_id)
    assert (rejection.action, rejection.verdict, rejection.worker) == (block, verdict, "A")
    assert context.lease_lost


def test_record_of_rejected_write_survives_caller_rollback(context):
    expire_and_reclaim(context.claimed_job.lease)
    with pytest.raises(LeaseLost), transaction.atomic():
        create_order("before")
        with context.fence():
            create_order("inside")
    assert order_numbers() == set()
    assert only_rejection(context.job_id).action == "fence"


def test_outer_transaction_stays_usable_after_lost_lease_error(context):
    expire_and_reclaim(context.claimed_job.lease)
    with transaction.atomic():
        create_order("before")
        with pytest.raises(LeaseLost), context.fence():
            create_order("inside")
        create_order("after")
    assert order_numbers() == {"before", "after"}
    assert only_rejection(context.job_id).action == "fence"


@for_fence_and_complete
def test_exception_rolls_back_transaction_and_leaves_job_running(block, context):
    with pytest.raises(IntentionalError), getattr(context, block)():
        create_order()
        raise IntentionalError
    assert order_numbers() == set()
    assert row(context.job_id).state == "running"
    assert not Rejection.objects.exists()
    with context.complete():  # The context is still usable.
        create_order("2")
    assert order_numbers() == {"2"}


@for_fence_and_complete
def test_transaction_commits_nothing_after_suppressed_database_error(block, context):
    with pytest.raises(DatabaseError), getattr(context, block)():
        create_order()
        with connection.cursor() as cursor, contextlib.suppress(DatabaseError):
            cursor.execute("SELECT 1/0")
        create_order("2")
    assert order_numbers() == set()
    assert row(context.job_id).state == "running"


@for_fence_and_complete
def test_job_cannot_be_reclaimed_during_lease_checked_transaction(block, context):
    expire(context.job_id)
    with getattr(context, block)():
        create_order()
        DatabaseThread(lambda: assert_row_locked(context.job_id)).result()
        assert DatabaseThread(lambda: reclaim.reclaim(worker="B")).result() == []
    assert order_numbers() == {"1"}
    assert not Rejection.objects.exists()


def assert_row_locked(job_id):
    """Assert that another transaction has locked the job's row."""
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SELECT id FROM django_pgqueue_job WHERE id = %s FOR UPDATE SKIP LOCKED", [job_id])
        assert cursor.fetchall() == []


def test_worker_can_write_with_expired_lease_if_nobody_reclaimed_the_job(context):
    expire(context.job_id)
    with context.fence():
        create_order()
    with context.complete():
        create_order("2")
    assert order_numbers() == {"1", "2"}
    assert row(context.job_id).state == "done"


@for_fence_and_complete
def test_strict_lease_checking_rejects_writes_after_lease_expiry(block, context):
    context = build_job_context(context.claimed_job.lease._replace(fencing="strict"))
    with context.fence():
        create_order()
    expire(context.job_id)
    with pytest.raises(LeaseLost) as caught, getattr(context, block)():
        create_order("2")
    assert caught.value.verdict == "expired"
    assert order_numbers() == {"1"}
    assert row(context.job_id).state == "running"
    assert (only_rejection(context.job_id).action, only_rejection(context.job_id).verdict) == (
        block,
        "expired",
    )


def test_lease_checked_transactions_can_be_nested(context):
    with context.complete({"ok": True}):
        with context.fence():
            create_order("1")
            with context.fence():
                create_order("2")
        with pytest.raises(IntentionalError), context.fence():
            create_order("3")
            raise IntentionalError
    assert order_numbers() == {"1", "2"}
    assert row(context.job_id).result == {"ok": True}


def test_rejected_write_logs_one_warning_without_traceback(context, caplog):
    expire_and_reclaim(context.claimed_job.lease)
    with caplog.at_level(logging.DEBUG, "django_pgqueue"), pytest.raises(LeaseLost), context.fence():
        pass
    (record,) = [item for item in caplog.records if item.name == "django_pgqueue"]
    assert (record.levelname, record.exc_info, record.event) == ("WARNING", None, "rejected")
    assert "\n" not in record.getMessage()


# Interaction with the worker


def test_committed_writes_persist_if_job_fails_later(context):
    with context.fence():
        create_order()
    consumer.fail(context.claimed_job.lease, ValueError("later"))
    assert order_numbers() == {"1"}
    assert row(context.job_id).state == "failed"


def test_late_heartbeat_does_not_lose_lease_while_job_locks_its_row(context):
    """`check()` raises because no renewal was confirmed in time, but the row lock proves ownership."""
    context.claimed_job.set_validity(context.claimed_job.validity._replace(deadline=0.0))
    with pytest.raises(LeaseLost) as caught, context.fence():
        context.check()
    assert caught.value.verdict == ""
    assert context.claimed_job.validity.is_lost is False  # The heartbeat must keep renewing it.
    assert not Rejection.objects.exists()


@for_fence_and_complete
def test_block_neither_commits_nor_begins_after_the_shutdown_timeout(block, context):
    context.claimed_job.stopping.set()
    with pytest.raises(WorkerShutdown), getattr(context, block)():
        create_order()
        context.claimed_job.end(None)
    with pytest.raises(WorkerShutdown), getattr(context, block)():
        pytest.fail("the block was entered")
    assert (order_numbers(), row(context.job_id).state) == (set(), "running")


@pytest.mark.compat
@pytest.mark.parametrize("error", [None, IntentionalError, SystemExit])
@pytest.mark.parametrize("blocks", ["fence", "complete", "complete fence", "atomic fence"])
def test_block_abandoned_at_shutdown_is_rolled_back(blocks, error, context):
    context.claimed_job.stopping.set()
    with (
        pytest.raises(SystemExit if error is SystemExit else WorkerShutdown),
        contextlib.ExitStack() as stack,
    ):
        for block in blocks.split():
            stack.enter_context(transaction.atomic() if block == "atomic" else getattr(context, block)())
        create_order()
        context.claimed_job.end(None)
        if error:
            raise error
    create_order("cleanup")  # As in a `finally` block.
    assert order_numbers() == {"cleanup"}


def test_aborting_a_block_does_not_wait_for_an_unresponsive_server(context):
    """The worker loop aborts the blocks one after another, and each cancellation can take a second."""
    job, has_returned, waits = context.claimed_job, threading.Event(), queue.SimpleQueue()
    job.stopping.set()
    with (
        mock.patch(
            "django_pgqueue.db.connections.cancel_running_query", lambda raw: waits.put(has_returned.wait(10))
        ),
        pytest.raises(WorkerShutdown),
        context.fence(),
    ):
        job.end(None)
        job.abort_open_block()
        has_returned.set()
        has_returned_first = waits.get(timeout=30)
        join_abort_threads()
    assert has_returned_first


@pytest.mark.compat
def test_aborting_a_finished_block_does_not_affect_a_later_transaction(context):
    with pytest.raises(IntentionalError), transaction.atomic():
        with context.fence():
            create_order()
        raise IntentionalError
    with transaction.atomic():
        context.claimed_job.abort_open_block()
        join_abort_threads()
        create_order("cleanup")
    assert order_numbers() == {"cleanup"}


def join_abort_threads():
    for thread in threading.enumerate():
        if thread.name == "pgqueue-abort":
            thread.join()


def test_outer_transaction_abandoned_between_two_blocks_is_rolled_back(context):
    context.claimed_job.stopping.set()
    with pytest.raises(WorkerShutdown), transaction.atomic():
        with context.fence():
            create_order()
        context.claimed_job.end(None)
        with context.fence():
            pytest.fail("the block was entered")
    assert order_numbers() == set()


@for_fence_and_complete
def test_block_does_not_begin_if_the_shutdown_timeout_passes_while_it_takes_the_lock(block, context):
    def end_attempt_during_query(execute, *args):
        context.claimed_job.stopping.set()
        context.claimed_job.end(None)
        return execute(*args)

    with (
        pytest.raises(WorkerShutdown),
        connection.execute_wrapper(end_attempt_during_query),
        getattr(context, block)(),
    ):
        pytest.fail("the block was entered")


@for_fence_and_complete
def test_block_that_fails_before_the_shutdown_timeout_keeps_its_connection(block, context):
    context.claimed_job.stopping.set()
    with pytest.raises(IntentionalError), getattr(context, block)():
        raw = connection.connection
        raise IntentionalError
    assert connection.connection is raw and not raw.closed


def test_side_effect_is_saved_if_the_attempt_ends_during_it(context):
    context.claimed_job.stopping.set()
    assert context.once("charge", context.claimed_job.end, None) is True
    assert row(context.job_id).effects.get().key == "charge"
