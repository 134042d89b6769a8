"""Lock order of batches, and the bounded retry after a deadlock."""

import threading
from datetime import timedelta
from itertools import count

import pytest
from django.db import connection, transaction
from django.db.utils import DatabaseError

from django_pgqueue import operations
from django_pgqueue.db.errors import get_sqlstate, retry_on_conflict
from django_pgqueue.jobs import claim, finish, outcomes, reclaim
from django_pgqueue.jobs.claim import ClaimSize
from django_pgqueue.maintenance import expire
from django_pgqueue.maintenance.promote import promote_due_jobs
from django_pgqueue.models import Failure, Job
from django_pgqueue.tracebacks import format_exception_as_text
from testproject import consumer
from testproject.shop.models import Order
from tests.support.concurrency import WAIT_TIMEOUT, run_concurrently
from tests.support.jobs import new_jobs

pytestmark = pytest.mark.django_db(transaction=True)


def shorten_deadlock_timeout():
    """Lower deadlock_timeout from one second to 20 ms for the current transaction."""
    with connection.cursor() as cursor:
        cursor.execute("SET LOCAL deadlock_timeout = '20ms'")


def retry_after_winner(work, committed):
    """Delay the retry until the other transaction has committed, so that they cannot deadlock again."""
    tries = count()

    def run():
        if next(tries):
            assert committed.wait(WAIT_TIMEOUT.total_seconds())
        result = work()
        committed.set()
        return result

    return retry_on_conflict(run)


def test_deadlocked_queue_transactions_are_retried_and_apply_once():
    """Each transaction fails its own job and then cancels the other's job. PostgreSQL aborts one of them."""
    new_jobs(2)
    one, two = claim.claim(worker="A", size=ClaimSize(limit=2))
    barrier, committed, runs = threading.Barrier(2), threading.Event(), []

    def fail_own_then_cancel_the_other(own, other):
        def work():
            first_run = own not in runs
            runs.append(own)
            with transaction.atomic():
                shorten_deadlock_timeout()
                error = format_exception_as_text(ValueError("once"))
                finish.save_outcomes(
                    [outcomes.AttemptOutcome.failed(own, error, None)], using="default", wait=True
                )
                if first_run:
                    barrier.wait(WAIT_TIMEOUT.total_seconds())
                return operations.cancel(other.job_id)

        return retry_after_winner(work, committed)

    replies = run_concurrently(
        lambda: fail_own_then_cancel_the_other(one, two), lambda: fail_own_then_cancel_the_other(two, one)
    )
    assert len(runs) == 3
    assert Failure.objects.count() == 2
    # The aborted transaction's retry sees the other's commit, so both results match the rows.
    assert sorted(reply.message for reply in replies) == [
        "cancellation requested",
        "the job has already finished as failed",
    ]
    assert Job.objects.filter(state="failed").count() == 2


def test_deadlock_on_application_rows_is_retried_atomically():
    """Locks on application tables can deadlock even when the queue's own locking is correct."""
    new_jobs(2)
    one, two = claim.claim(worker="A", size=ClaimSize(limit=2))
    orders = [Order.objects.create(number=str(number), amount=1) for number in range(2)]
    barrier, committed, runs = threading.Barrier(2), threading.Event(), []

    def update_orders_then_complete(lease, first, second):
        def work():
            first_run = lease not in runs
            runs.append(lease)
            with transaction.atomic():
                shorten_deadlock_timeout()
                for order, wait in ((first, True), (second, False)):
                    changed = Order.objects.select_for_update().get(pk=order.pk)
                    changed.customer += f"{lease.job_id} "
                    changed.save()
                    if first_run and wait:
                        barrier.wait(WAIT_TIMEOUT.total_seconds())
                return consumer.complete(lease)

        return retry_after_winner(work, committed)

    verdicts = run_concurrently(
        lambda: update_orders_then_complete(one, orders[0], orders[1]),
        lambda: update_orders_then_complete(two, orders[1], orders[0]),
    )
    assert verdicts == ["accepted", "accepted"]
    assert len(runs) == 3
    for order in Order.objects.all():
        assert sorted(order.customer.split()) == sorted(str(lease.job_id) for lease in (one, two))


def test_batches_in_opposite_orders_do_not_deadlock():
    """Both batches lock their rows in ID order."""
    new_jobs(30)
    leases = claim.claim(worker="A", size=ClaimSize(limit=30))

    def renew_and_release(batch):
        def work():
            for _ in range(50):
                consumer.renew(batch)
                with transaction.atomic():
                    shorten_deadlock_timeout()
                    finish.save_outcomes(
                        [outcomes.AttemptOutcome.done(item) for item in batch], using="default", wait=True
                    )
                    transaction.set_rollback(True)

        return work

    run_concurrently(renew_and_release(leases), renew_and_release(leases[::-1]))


@pytest.mark.slow
def test_mixed_concurrent_queue_operations_never_deadlock():
    job_ids = new_jobs(300, max_attempts=3)
    errors = []

    def repeat_recording_errors(work):
        def run():
            for number in range(40):
                try:
                    work(number)
                except DatabaseError as error:
                    errors.append(get_sqlstate(error))

        return run

    def claim_and_abandon(number):
        claim.claim(worker="A", size=ClaimSize(limit=30), lease=timedelta(milliseconds=1))

    def claim_and_fail(number):
        for item in claim.claim(worker="B", size=ClaimSize(limit=5)):
            consumer.fail(item, ValueError(), delay=timedelta(milliseconds=1))

    def operate(number):
        promote_due_jobs(limit=50)
        for job_id in job_ids[number::40]:
            operations.cancel(job_id)
            operations.retry(job_id, include_done=True)

    run_concurrently(
        repeat_recording_errors(claim_and_abandon),
        repeat_recording_errors(claim_and_fail),
        repeat_recording_errors(lambda number: reclaim.reclaim(worker="C", limit=20)),
        repeat_recording_errors(lambda number: expire.finalize_exhausted_jobs(limit=50)),
        repeat_recording_errors(operate),
    )
    assert errors == []
