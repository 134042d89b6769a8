"""What people tell queues: to pause, to go on, how many of their jobs may run at once.

A queue is named as in `@task(queue_name=…)`, letter by letter: there are no wildcards, but `*` alone is every queue.
Workers heed it within one poll, at once if they listen.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any

from django.db.models import DurationField, Value
from django.db.models.functions import Now

from ..constants import ALL_QUEUES, LIMIT_CONCURRENCY, MAX_ACTOR, MAX_QUEUE_NAME
from ..db.notify import notify_queue_changed
from ..db.routing import queue_database
from ..models import Queue
from ..monitoring.status import QueueStatus, queue_status
from ..serialization import sanitize_text
from .base import time_given


def pause_queue(
    queue: str, /, *, until: datetime | timedelta | None = None, by: str = "", using: str | None = None
) -> QueueStatus:
    """Stop workers from starting jobs in a queue. Running jobs continue.

    Args:
        queue: The queue name, or `"*"` for all queues.
        until: When to resume, as a datetime or a timedelta from now. By default, the queue stays paused
            until `resume_queue()` is called.
        by: The name to record in `Queue.paused_by`.
        using: The database alias. Defaults to the queue's database.

    Returns:
        The queue's updated status.

    Raises:
        TypeError, ValueError: If `queue` or `until` is invalid.
    """
    end = None if until is None else time_given(until, name="until")
    resume_at = Now() + Value(end, DurationField()) if isinstance(end, timedelta) else end
    who = sanitize_text(str(by)[:MAX_ACTOR], MAX_ACTOR)
    return _tell(queue, using, paused_at=Now(), resume_at=resume_at, paused_by=who)


def resume_queue(queue: str, /, *, using: str | None = None) -> QueueStatus:
    """Let workers start jobs in a paused queue again.

    Args:
        queue: The queue name. `"*"` undoes `pause_queue("*")`, but queues paused by name stay paused.
        using: The database alias. Defaults to the queue's database.

    Returns:
        The queue's updated status.

    Raises:
        TypeError, ValueError: If `queue` is invalid.
    """
    return _tell(queue, using, paused_at=None, resume_at=None, paused_by="")


def set_queue_concurrency(queue: str, concurrency: int | None, /, *, using: str | None = None) -> QueueStatus:
    """Limit how many of a queue's jobs run concurrently across all workers. Running jobs continue.

    Args:
        queue: The queue name. `"*"` is not allowed.
        concurrency: A positive integer, or `None` to remove the limit.
        using: The database alias. Defaults to the queue's database.

    Returns:
        The queue's updated status.

    Raises:
        TypeError, ValueError: If `queue` or `concurrency` is invalid.
    """
    if isinstance(concurrency, bool) or not isinstance(concurrency, int | None):
        raise TypeError(f"concurrency must be a whole number or None, not {concurrency!r:.100}")
    if concurrency is not None and not 1 <= concurrency <= LIMIT_CONCURRENCY.maximum:
        raise ValueError(
            f"concurrency must be between 1 and {LIMIT_CONCURRENCY.maximum}, not {concurrency};"
            " to let none run, pause the queue"
        )
    if queue == ALL_QUEUES:
        raise ValueError("a concurrency is for one queue, not for *: name it, or start fewer workers")
    return _tell(queue, using, concurrency=concurrency)


def _tell(queue: str, using: str | None, **columns: Any) -> QueueStatus:
    using = queue_database(using)
    check_name(queue)
    Queue.objects.using(using).update_or_create(name=queue, defaults=columns)
    notify_queue_changed(using=using)
    (status,) = queue_status([queue], using=using)
    return status


def check_name(queue: object) -> None:
    """Raise TypeError or ValueError, naming the value, for what is no queue's name."""
    if not isinstance(queue, str) or not queue:
        raise TypeError(f"a queue is named by a non-empty str, not by {queue!r:.100}")
    if ALL_QUEUES in queue and queue != ALL_QUEUES:
        raise ValueError(
            f"{queue[:60]!r} is no queue's name: there are no wildcards, and * alone is every queue"
        )
    if len(queue) > MAX_QUEUE_NAME or sanitize_text(queue, MAX_QUEUE_NAME) != queue:
        raise ValueError(
            f"a queue's name has at most {MAX_QUEUE_NAME} storable characters, unlike {queue[:60]!r}"
        )
