"""What people ask of worker processes.

Nothing about ownership or recovery depends on what these say of themselves.
"""

from __future__ import annotations

from django.db.models.functions import Now
from django.utils.translation import gettext as _

from ..constants import MAX_ACTOR
from ..db.routing import queue_database
from ..models import Worker
from ..monitoring.status import WorkerHealth, WorkerStatus, fetch_workers
from ..serialization import sanitize_text


def worker_status(*, using: str | None = None) -> list[WorkerStatus]:
    """Return the workers of the last day, those that are there first."""
    return fetch_workers(using=queue_database(using))


def queue_has_worker(queue: str, /, *, using: str | None = None) -> bool:
    """Return whether a worker that is alive and not draining serves a queue.

    Args:
        queue: The queue name.
        using: The database alias. Defaults to the queue's database.
    """
    return any(worker.serves(queue) for worker in worker_status(using=using))


def drain_worker(worker_id: str, /, *, by: str = "", using: str | None = None) -> WorkerStatus:
    """Request a worker's graceful shutdown, as SIGTERM does. The worker reacts at its next heartbeat.

    Args:
        worker_id: The worker's ID, as listed by `worker_status()`.
        by: The name to record in `Worker.drain_requested_by`.
        using: The database alias. Defaults to the queue's database.

    Returns:
        The worker's status. If its `health` is `dead`, it may never receive the request.

    Raises:
        ValueError: If the worker does not exist.
    """
    using = queue_database(using)
    if not isinstance(worker_id, str) or sanitize_text(worker_id, len(worker_id)) != worker_id:
        raise _unknown(worker_id)
    asked = Worker.objects.using(using).filter(pk=worker_id, drain_requested_at=None)
    asked.update(drain_requested_at=Now(), drain_requested_by=sanitize_text(str(by)[:MAX_ACTOR], MAX_ACTOR))
    for status in fetch_workers(worker_id, using=using):
        return status
    raise _unknown(worker_id)


def answer_of(worker: WorkerStatus) -> str:
    """Return what comes of a request to drain, for whoever made it."""
    if worker.health == WorkerHealth.DEAD:
        return _(
            "not seen for longer than a lease lasts: drains only on coming back. The jobs of a dead worker run again by"
            " themselves."
        )
    return _(
        "asked to drain: no new jobs from the next heartbeat on, and an end after the running ones. What a supervisor"
        " starts instead is another worker, which works on."
    )


def _unknown(worker_id: object) -> ValueError:
    return ValueError(
        f"there is no worker {worker_id!r:.210}: it has ended, or its id is another one;"
        " `manage.py pgqueue workers list` has them"
    )
