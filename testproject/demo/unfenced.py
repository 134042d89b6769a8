"""A typical hand-written job queue without fencing, which the demo uses for comparison.

SKIP LOCKED prevents concurrent claims, lease expiry recovers the jobs of dead workers, and a job's writes
commit with its completion. The flaw is that the DONE statement identifies the job but not the claim, so a
stale worker can complete the job again.

A heartbeat or an extra lease check only narrows the race, because a worker can freeze directly after either.
A unique constraint could protect rows such as receipts, but not a counter. Even fencing cannot prevent a
duplicate email: that requires an idempotency key, which this queue also lacks.
"""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, NamedTuple

from django.db import connection, transaction

from testproject.shop import receipts
from testproject.shop.models import Order

DROP = "DROP TABLE IF EXISTS unfenced_job, unfenced_receipt"
CREATE = """
CREATE TABLE unfenced_job (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, order_id bigint NOT NULL,
    state text NOT NULL DEFAULT 'ready', attempts int NOT NULL DEFAULT 0, lease_until timestamptz
);
CREATE TABLE unfenced_receipt (order_id bigint NOT NULL)
"""
ENQUEUE = "INSERT INTO unfenced_job (order_id) VALUES (%s)"
CLAIM = """
UPDATE unfenced_job SET state = 'running', attempts = attempts + 1, lease_until = clock_timestamp() + %s
WHERE id = (
    SELECT id FROM unfenced_job
    WHERE state = 'ready' OR state = 'running' AND lease_until < clock_timestamp()
    ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED
)
RETURNING id, order_id
"""
RECEIPT = "INSERT INTO unfenced_receipt (order_id) VALUES (%s)"
DONE = "UPDATE unfenced_job SET state = 'done' WHERE id = %s"
PROGRESS = """
SELECT state, attempts, (SELECT count(*) FROM unfenced_receipt WHERE order_id = job.order_id)
FROM unfenced_job job WHERE order_id = %s
"""
JOB_STARTED_MESSAGE = "preparing a receipt"


class Progress(NamedTuple):
    """The state, attempt count and receipt count of an order's job."""

    state: str
    attempts: int
    receipts: int


@contextmanager
def create_queue_tables() -> Iterator[None]:
    """Create the queue's two tables, and drop them on exit."""
    try:
        _query(DROP)  # A killed demo may have left the tables behind.
        _query(CREATE)
        yield
    finally:
        connection.close()  # The connection is unusable if a signal interrupted a query.
        _query(DROP)


def enqueue(order: Order) -> None:
    _query(ENQUEUE, order.pk)


def get_progress(order: Order) -> Progress:
    return Progress(*_query(PROGRESS, order.pk)[0])


def run_worker(lease: timedelta, log: Callable[[str], object]) -> None:
    """Run jobs until this process is killed or its parent exits."""
    parent = os.getppid()
    while os.getppid() == parent:
        claimed = _query(CLAIM, lease)
        for job_id, order_id in claimed:
            order = Order.objects.get(pk=order_id)
            log(JOB_STARTED_MESSAGE)
            _send_receipt(job_id, order)
        if not claimed:
            time.sleep(0.1)


def _send_receipt(job_id: int, order: Order) -> None:
    receipts.mail(order, receipts.render(order))
    with transaction.atomic():
        _query(RECEIPT, order.pk)
        _query(DONE, job_id)


def _query(statement: str, *parameters: Any) -> list[tuple[Any, ...]]:
    with connection.cursor() as cursor:
        cursor.execute(statement, parameters or None)
        return cursor.fetchall() if cursor.description else []
