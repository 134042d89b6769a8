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
QUEUE_CHANGED = "django_pgqueue_queue_changed"
THROTTLE_SECONDS = 0.05

_lock = threading.Lock()
_sent_at: dict[tuple[str, str], float] = {}


def notify_after_commit(state: str, *, using: str, key: str | None = None) -> None:
    """Wake workers with a PostgreSQL NOTIFY about a waiting job, once the current transaction commits.

    If the job waits for a concurrency or rate limit, `key` identifies that limit. The notification is skipped
    if this process sent one very recently. In a transaction, an `on_commit()` callback is registered either
    way, so that tests can count callbacks reliably.
    """
    channel = CHANNELS.get(state)
    if channel is None:
        return
    connection = connections[using]
    if not connection.in_atomic_block and (
        _is_channel_throttled(using, channel) or not connection.get_autocommit()
    ):
        return  # on_commit() is unavailable without autocommit. Polling finds the job.
    connection.on_commit(
        _get_commit_callback(channel, using, key if state == State.BLOCKED else None), robust=True
    )


def notify_cancellation(*, using: str) -> None:
    """Notify workers that running jobs should be cancelled, after the current transaction commits.

    This is not throttled, because workers would otherwise only notice at their next heartbeat. One
    notification covers any number of jobs.
    """
    connection = connections[using]
    if connection.in_atomic_block or connection.get_autocommit():
        transaction.on_commit(
            lambda: _send_notification(CANCELLED, connections[using]), using=using, robust=True
        )


def notify_queue_changed(*, using: str) -> None:
    """Notify workers that a queue's settings have changed, after the current transaction commits."""
    connection = connections[using]
    if connection.in_atomic_block or connection.get_autocommit():
        transaction.on_commit(
            lambda: _send_notification(QUEUE_CHANGED, connections[using]), using=using, robust=True
        )


@lru_cache(maxsize=32)
def _get_commit_callback(channel: str, using: str, key: str | None) -> Callable[[], None]:
    """Return an `on_commit()` callback that sends a notification to the workers on `channel`.

    The callback is cached, so that a transaction that enqueues many jobs does not create one per job.
    """
    # Avoid partial(): if it raises, Django 5.2 fails while logging the error and raises into the caller.
    return lambda: _notify_unless_throttled(channel, using, key)


def _is_channel_throttled(using: str, channel: str) -> bool:
    """Return whether this process notified `channel` too recently to send another notification.

    Skipping the notification is safe, because workers poll frequently just after receiving one.
    """
    return time.monotonic() - _sent_at.get((using, channel), -THROTTLE_SECONDS) < THROTTLE_SECONDS


def _notify_unless_throttled(channel: str, using: str, key: str | None) -> None:
    if _is_channel_throttled(using, channel):
        return
    with _lock:
        if _is_channel_throttled(using, channel):
            return
        _sent_at[using, channel] = time.monotonic()
    _send_notification(
        channel if key is None else f"{channel}, {Literal(key).as_string()}", connections[using]
    )


def _send_notification(channel: str, connection: BaseDatabaseWrapper) -> None:
    """Send a PostgreSQL `NOTIFY` on the given channel.

    The statement bypasses Django's query log. Whether a notification is sent depends on timing, so logging it
    would make `assertNumQueries()` unreliable.
    """
    connection.ensure_connection()
    with connection.wrap_database_errors, connection.connection.cursor() as cursor:
        cursor.execute(f"NOTIFY {channel}")
