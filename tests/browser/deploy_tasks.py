"""The tasks that a real worker runs in `test_bad_deploy.py`."""

import logging
import time

import psutil

from django_pgqueue import JobContext, task

logger = logging.getLogger(__name__)
SUNDAY = 6
_leaked: list[bytes] = []


@task(limit="customer-{customer_id}", concurrency=1)
def export_orders(customer_id: int) -> None:
    time.sleep(600)  # The customer's other jobs stay blocked.


@task(max_attempts=1)
def charge(order_id: int, currency: str) -> None:
    """Charge the customer for an order."""
    if currency != "EUR":
        logger.warning("The gateway has no exchange rate for %s", currency)
        raise ValueError("The payment was declined")


@task
def leak_memory(total_mb: int) -> None:
    _leaked.append(b"x" * (total_mb * 2**20 - psutil.Process().memory_info().rss))


@task(takes_context=True, max_attempts=1)
def close_books(context: JobContext) -> None:
    assert context.scheduled_for is not None
    if context.scheduled_for.weekday() == SUNDAY:
        raise ConnectionError("The ledger is offline")
