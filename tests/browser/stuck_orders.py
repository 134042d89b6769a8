"""Two workflows that need an operator: one whose compensation has failed, and one that waits for an approval."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

from django.db import connections

from django_pgqueue import JobContext, chain, task, use_database
from django_pgqueue.testing import run_jobs
from tests.databases.shards import ROUTERS, build_tasks_setting


@task(max_attempts=1)
def charge_card(order: int) -> None:
    raise ValueError("card declined")


@task(max_attempts=1)
def restock(order: int) -> None:
    raise ConnectionError("the warehouse is unavailable")


@task
def undo_order(order: int) -> Any:
    return chain(notify.s(order), restock.s(order))


@task
def notify(order: int) -> None: ...


@task(takes_context=True)
def await_approval(context: JobContext, order: int) -> None:
    context.receive_answer(f"approval={order}", timeout=timedelta(days=1))


def create_stuck_orders(settings: Any, *, using: str) -> tuple[int, int]:
    """Give the queue two databases, run both workflows in one of them, and return the failed and the waiting ID."""
    settings.TASKS, settings.DATABASE_ROUTERS = build_tasks_setting(), ROUTERS

    def run() -> tuple[int, int]:
        try:
            with use_database(using):
                failed = chain(charge_card.s(11), notify.s(11)).enqueue(on_failure=undo_order.s(11))
                waiting = chain(await_approval.s(12), notify.s(12)).enqueue(on_failure=undo_order.s(12))
                run_jobs(until_idle=True, at=timedelta(minutes=1))
                return failed.workflow_id, waiting.workflow_id
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as executor:  # Playwright runs an event loop in this thread.
        return executor.submit(run).result()
