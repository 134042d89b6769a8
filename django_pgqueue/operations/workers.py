"""Public operations that list workers and request their graceful shutdown.

Worker rows are informational. Job ownership and recovery do not depend on them.
"""

from django.db.models.functions import Now
from django.utils.translation import gettext as _

from ..constants import MAX_ACTOR
from ..db.routing import get_queue_database
from ..models import Worker
from ..monitoring.workers import WorkerHealth, WorkerStatus, describe_served_queues, fetch_workers
from ..serialization import sanitize_text
from .changes import record_change


def worker_status(*, using: str | None = None) -> list[WorkerStatus]:
    """Return the status of the workers seen in the last day.

    Args:
        using: The database alias. Defaults to the queue's database.

    Returns:
        The status of each worker, most recently seen first.
    """
    return fetch_workers(using=get_queue_database(using))


def queue_has_worker(queue: str, /, *, using: str | None = None) -> bool:
    """Return whether a queue is served by a live worker that is not shutting down.

    Args:
        queue: The queue name.
        using: The database alias. Defaults to the queue's database.

    Returns:
        `True` if at least one such worker exists.
    """
    return any(worker.serves(queue) for worker in worker_status(using=using))


def drain_worker(worker_id: str, /, *, by: str = "", using: str | None = None) -> WorkerStatus:
    """Request a worker's graceful shutdown, as SIGTERM does. The worker reacts at its next heartbeat.

    Jobs that are still running at the worker's shutdown timeout are stopped and released.

    Args:
        worker_id: The worker's ID, as listed by `worker_status()`.
        by: The name to record in `Worker.drain_requested_by` and the admin's history.
        using: The database alias. Defaults to the queue's database.

    Returns:
        The worker's status. If its `health` is `dead`, it may never receive the request.

    Raises:
        ValueError: If the worker does not exist.
    """
    status = request_drain(worker_id, by=by, using=get_queue_database(using))
    record_change(Worker, worker_id, describe_drain(status), by=by, using=using)
    return status


def describe_drain(worker: WorkerStatus) -> str:
    """Return the entry for the admin's history. It names the queues, because the worker's row will be deleted."""
    return f"{_('Drain')} ({describe_served_queues(worker.queues, worker.excluded)})"


def request_drain(worker_id: str, *, by: str, using: str) -> WorkerStatus:
    """Drain a worker without recording the change, which the admin does in Django's log."""
    if isinstance(worker_id, str) and sanitize_text(worker_id, len(worker_id)) == worker_id:
        queryset = Worker.objects.using(using).filter(pk=worker_id, drain_requested_at=None)
        actor = sanitize_text(str(by)[:MAX_ACTOR], MAX_ACTOR)
        queryset.update(drain_requested_at=Now(), drain_requested_by=actor)
        for status in fetch_workers(worker_id, using=using):
            return status
    raise ValueError(
        f"There is no worker {worker_id!r:.210}. It may have exited. operations.worker_status() lists the workers."
    )


def describe_worker_shutdown_request(worker: WorkerStatus) -> str:
    """Return a translated message that says how the worker will react to a graceful shutdown request."""
    if worker.health == WorkerHealth.DEAD:
        return _(
            "no recent heartbeat. The worker will drain only if it reconnects. If it has died, its jobs are"
            " reclaimed automatically."
        )
    return _(
        "drain requested. At its next heartbeat, the worker will stop claiming jobs. It exits when its jobs have"
        " finished, or stops them at its shutdown timeout. A replacement started by a supervisor is not affected."
    )
