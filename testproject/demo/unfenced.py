"""A queue as many projects write it by hand: careful, but without a fence.

SKIP LOCKED keeps two workers from taking a job at once, a lease that expires brings back the job of a worker that has
died, and what a job writes commits together with its end. What is missing: DONE says which job has ended, and not
which claim of it. A heartbeat, or one more look before the mail, only narrows the gap: a worker can be frozen right
after either. A unique constraint closes it for rows that can have one, as receipts could; a counter cannot. Nor does
a fence stop a mail: that takes a key by which the receiver drops the second one, and there is none here.
"""

import os
import threading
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
    """How far the job of an order is."""

    state: str
    attempts: int
    receipts: int


@contextmanager
def create_queue_tables() -> Iterator[None]:
    """Have the queue's two tables for the length of the block, and nothing of them after it."""
    try:
        _query(DROP)  # A demo that was killed has left them.
        _query(CREATE)
        yield
    finally:
        connection.close()  # A session that a signal cut off in the middle of a statement takes no other.
        _query(DROP)


def enqueue(order: Order) -> None:
    _query(ENQUEUE, order.pk)


def get_progress(order: Order) -> Progress:
    return Progress(*_query(PROGRESS, order.pk)[0])


def run_worker(lease: timedelta, log: Callable[[str], object]) -> None:
    """Run jobs until killed, or until whoever started this is gone."""
    parent = os.getppid()
    while os.getppid() == parent:
        claimed = _query(CLAIM, lease)
        for job_id, order_id in claimed:
            order = Order.objects.get(pk=order_id)
            log(JOB_STARTED_MESSAGE)
            _send_receipt(job_id, order)
        if not claimed:
            threading.Event().wait(0.1)


def _send_receipt(job_id: int, order: Order) -> None:
    receipts.mail(order, receipts.render(order))
    with transaction.atomic():
        _query(RECEIPT, order.pk)
        _query(DONE, job_id)


def _query(statement: str, *parameters: Any) -> list[tuple[Any, ...]]:
    with connection.cursor() as cursor:
        cursor.execute(statement, parameters or None)
        return cursor.fetchall() if cursor.description else []
