"""Detect that tasks have leaked all the connections of one of Django's connection pools.

Django returns a connection to its pool only when the thread that used it closes it. After a task's own threads have
taken every connection, later jobs wait for one and time out. Only a new process recovers from that.

Any thread that takes a connection records the checkout. The process's main thread looks for leaks.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import psycopg
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created

from ..jobs.lease import ClaimedJob, seconds_since_boot
from ..log import log_extra, logger

CHECKOUT_TIMEOUT_SECONDS = 1.0
CONNECT_TIMEOUT_SECONDS = 2  # The shortest timeout that libpq supports.


class PoolSnapshot(NamedTuple):
    """A connection pool's error counts at the time `at`, in seconds since the host booted."""

    pool: Any
    at: float
    failed_checkouts: int
    failed_connects: int

    @classmethod
    def take(cls, pool: Any, at: float) -> PoolSnapshot:
        """Read the pool's current counts."""
        stats = pool.get_stats()
        return cls(pool, at, stats.get("requests_errors", 0), stats.get("connections_errors", 0))


class PoolLeakDetector:
    """Tells a leaked connection pool apart from a pool that is too small and from a database outage."""

    def __init__(self) -> None:
        self._last_checkouts: dict[str, PoolSnapshot] = {}  # By database alias.

    @contextmanager
    def record_checkouts(self) -> Iterator[None]:
        """Record each connection that a thread takes from a pool during the block."""
        for alias in connections:
            if connections.settings[alias].get("OPTIONS", {}).get("pool"):
                with suppress(ImproperlyConfigured):  # Raised again when the database is used.
                    self._record_checkout(connections.create_connection(alias))
        if self._last_checkouts:
            connection_created.connect(self._record_checkout)
        try:
            yield
        finally:
            connection_created.disconnect(self._record_checkout)

    def find_leaked_pool(self, jobs: Iterable[ClaimedJob] = ()) -> str | None:
        """Return the alias of a database whose pool has no connections left for jobs, or None.

        `jobs` are the jobs that may still be running in this process. This blocks for a few seconds, but only after
        a job has failed to get a connection.
        """
        if not self._last_checkouts:
            return None
        running_since = min(
            (job.held_since for job in jobs if not job.outcome_flags.decided), default=math.inf
        )
        for alias, last in list(self._last_checkouts.items()):
            now = PoolSnapshot.take(last.pool, seconds_since_boot())
            if (
                now.failed_checkouts > last.failed_checkouts
                and now.failed_connects == last.failed_connects  # After an outage, the pool refills itself.
                and last.at
                < running_since  # Otherwise a running job may hold a connection, and will return it.
                and self._is_pool_empty(alias)
                and _can_connect_without_pool(alias)
                and self._last_checkouts[alias] is last
            ):
                return alias
        return None

    def _record_checkout(self, connection: BaseDatabaseWrapper, **kwargs: object) -> None:
        if connection.vendor == "postgresql" and (pool := getattr(connection, "pool", None)):
            self._last_checkouts[connection.alias] = PoolSnapshot.take(pool, seconds_since_boot())

    def _is_pool_empty(self, alias: str) -> bool:
        pool = self._last_checkouts[alias].pool
        try:
            pool.putconn(pool.getconn(timeout=CHECKOUT_TIMEOUT_SECONDS))
        except psycopg.OperationalError:
            return True
        self._last_checkouts[alias] = PoolSnapshot.take(pool, seconds_since_boot())
        return False


def _can_connect_without_pool(alias: str) -> bool:
    params = {**connections[alias].get_connection_params(), "connect_timeout": CONNECT_TIMEOUT_SECONDS}
    try:
        psycopg.connect(**params).close()
    except psycopg.OperationalError:
        return False
    return True


def log_leaked_pool(alias: str) -> None:
    """Log that this process exits because the pool of the database `alias` has no connections left."""
    logger.error(
        "The connection pool of DATABASES[%r] has no connections left, although the database is available and no "
        "running job holds one. A task has probably run queries in its own threads without closing their connections. "
        "Call django.db.connections.close_all() at the end of each such thread. This process exits with code 1.",
        alias,
        extra=log_extra("pool_exhausted"),
    )
