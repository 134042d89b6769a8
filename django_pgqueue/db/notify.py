"""Wake workers with a PostgreSQL `NOTIFY` after jobs are enqueued or changed.

Notifications are throttled per channel and process. They only reduce latency: polling guarantees that jobs
are found. They are sent after the commit, because transactions that contain a `NOTIFY` commit one at a time.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from functools import lru_cache

from django.db import connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from psycopg.sql import Literal

from ..constants import State

CHANNELS: dict[str, str] = {
    State.READY: "django_pgqueue_ready",
    State.BLOCKED: "django_pgqueue_blocked",
    State.SCHEDULED: "django_pgqueue_scheduled",
}
CANCELLED = "django_pgqueue_cancelled"
QUEUE_CHANGED = "django_pgqueue_retold"
THROTTLE_SECONDS = 0.05

_lock = threading.Lock()
_sent_at: dict[tuple[str, str], float] = {}


def notify_after_commit(state: str, *, using: str, key: str | None = None) -> None:
    """Tell listening workers, once the caller's transaction has committed, that a job is ready, blocked or scheduled.

    `key` is the limit key of a blocked one, or of one that has freed its place: they ask that one.

    Registers one callback for each in a transaction, whatever the clock says: tests count them.
    """
    channel = CHANNELS.get(state)
    if channel is None:
        return
    connection = connections[using]
    if not connection.in_atomic_block and (_is_throttled(using, channel) or not connection.get_autocommit()):
        return  # without autocommit Django knows of no commit: polling finds the job
    connection.on_commit(_get_commit_callback(channel, using, key if state == State.BLOCKED else None), robust=True)


def notify_cancellation(*, using: str) -> None:
    """Tell listening workers, once the caller's transaction has committed, that running jobs are to be cancelled.

    Each time: none of them polls for that, and a hint left out would cost a heartbeat. One does for many jobs.
    """
    connection = connections[using]
    if connection.in_atomic_block or connection.get_autocommit():
        transaction.on_commit(lambda: _send(CANCELLED, connections[using]), using=using, robust=True)


def notify_queue_changed(*, using: str) -> None:
    """Tell listening workers, once the caller's transaction has committed, that a queue was told something."""
    connection = connections[using]
    if connection.in_atomic_block or connection.get_autocommit():
        transaction.on_commit(lambda: _send(QUEUE_CHANGED, connections[using]), using=using, robust=True)


@lru_cache(maxsize=32)
def _get_commit_callback(channel: str, using: str, key: str | None) -> Callable[[], None]:
    """Return what a commit calls: one object for all jobs of a large transaction."""
    # No partial: Django 5.2 cannot log one that raises, and raises in turn, into the enqueuing code.
    return lambda: _notify(channel, using, key)


def _is_throttled(using: str, channel: str) -> bool:
    """Whether a hint went out so lately that workers are still polling fast."""
    return time.monotonic() - _sent_at.get((using, channel), -THROTTLE_SECONDS) < THROTTLE_SECONDS


def _notify(channel: str, using: str, key: str | None) -> None:
    if _is_throttled(using, channel):
        return
    with _lock:
        if _is_throttled(using, channel):
            return
        _sent_at[using, channel] = time.monotonic()
    _send(channel if key is None else f"{channel}, {Literal(key).as_string()}", connections[using])


def _send(channel: str, connection: BaseDatabaseWrapper) -> None:
    """Send the hint past Django's cursors, which count queries: whether there is one depends on the clock."""
    connection.ensure_connection()
    with connection.wrap_database_errors, connection.connection.cursor() as cursor:
        cursor.execute(f"NOTIFY {channel}")
