"""Tasks that observe the listener of the child that runs them."""

import threading
import time

from django_pgqueue import JobContext, task
from django_pgqueue.db.sockets import wait_for_data
from django_pgqueue.worker.pools import child
from tests.integration.processes.notes import note


@task()
def get_listener_id() -> int | None:
    return next(each.native_id for each in threading.enumerate() if each.name == "pgqueue-parent")


@task(takes_context=True)
def hang_without_periodic_checks(context: JobContext) -> None:
    """Leave only the bell to wake the listener, and note the interruption."""
    is_waiting = threading.Event()

    def wait_without_timeout(seconds: float, bell: int) -> object:
        is_waiting.set()
        return wait_for_data(3600, bell)

    child.wait_for_data = wait_without_timeout
    is_waiting.wait()
    try:
        note("started", job=context.job_id)
        time.sleep(3600)
    finally:
        note("interrupted", job=context.job_id)
