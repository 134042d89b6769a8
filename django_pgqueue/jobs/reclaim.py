"""Find the jobs whose lease has expired, and claim them again. `worker.loop.reclaimer` calls this module.

A reclaim increments the generation as a claim does. If the previous worker was only paused, its writes are
rejected from then on.
"""

import time
from collections.abc import Collection, Sequence
from datetime import timedelta
from typing import Any

from django.db import OperationalError, connections

from ..constants import LEASE, MAX_GENERATION
from ..db.connections import atomic_with_short_lock_timeout
from ..db.errors import is_lock_timeout
from ..db.routing import get_queue_database
from ..db.sql import CLAIM_TIME, fetch_all
from .claim import EXCLUDE_OWN_LEASES, MAX_PREFETCH_BYTES, NEXT_ATTEMPT, RECORD_CLAIM, fetch_leases
from .lease import (
    LEASE_COLUMNS,
    Lease,
    LeaseKey,
    build_lease_exclusion_params,
    sort_by_priority,
)

# Restricts a statement to the job IDs in `only_ids`, unless that parameter is NULL.
JOB_ID_FILTER = "AND (%(only_ids)s::bigint[] IS NULL OR j.id = ANY (%(only_ids)s::bigint[]))"

_HAS_EXPIRED_LEASE = "j.state = 'running' AND j.lease_until < statement_timestamp()"
# Scans all running jobs through pgqueue_job_running, so it runs infrequently. lease_until is not indexed, so
# that heartbeats remain HOT updates. The caller's own leases are excluded, so that its heartbeat can still renew
# them after the whole process was paused.
FROM_EXPIRED_LEASES = f"FROM django_pgqueue_job AS j WHERE {_HAS_EXPIRED_LEASE} {EXCLUDE_OWN_LEASES}"
# The job cannot run again: it is out of attempts or generations, or cancellation was requested.
IS_EXHAUSTED = (
    f"(j.attempts >= j.max_attempts OR j.cancel_requested_at IS NOT NULL OR j.generation >= {MAX_GENERATION})"
)
# The job had already lost a lease before the one that has now expired. Index: the job ID of failures.
NEEDS_ISOLATION = """(j.attempts > 1 AND (SELECT count(*) > 0 FROM django_pgqueue_failure AS f
                                          WHERE f.job_id = j.id AND f.kind = 'lease_expired'))"""
_IS_RECLAIMABLE = f"""NOT {IS_EXHAUSTED}
          AND (%(queues)s::text[] IS NULL OR j.queue = ANY (%(queues)s::text[]))
          AND NOT j.queue = ANY (%(excluded)s::text[])
"""
# Also records the lost attempt as a failure, unless the job was only reserved. SKIP LOCKED skips jobs that their owner
# is starting, renewing or finishing. The last job is the one that exceeds the budget for payloads, so that even the
# largest job is reclaimed by a worker that never has a free slot.
RECLAIM = f"""
    WITH locked AS MATERIALIZED (
        SELECT j.id, j.generation, COALESCE(j.worker_ids[cardinality(j.worker_ids)], '') AS worker, j.lease_until,
               j.task, j.last_attempted_at, j.attempts, j.payload
        FROM django_pgqueue_job AS j WHERE {_HAS_EXPIRED_LEASE} AND {_IS_RECLAIMABLE} {JOB_ID_FILTER}
        ORDER BY j.priority DESC, j.id LIMIT %(limit)s FOR UPDATE SKIP LOCKED
    ), cutoff AS (
        SELECT number
        FROM (
            SELECT row_number() OVER earlier AS number, sum(octet_length(payload::text)) OVER earlier AS total_bytes
            FROM locked WINDOW earlier AS (ROWS UNBOUNDED PRECEDING)
        ) AS totals
        WHERE total_bytes > {MAX_PREFETCH_BYTES} LIMIT 1
    ), candidate AS MATERIALIZED (
        SELECT * FROM locked LIMIT (SELECT number FROM cutoff)
    ), lost AS (
        INSERT INTO django_pgqueue_failure (job_id, generation, claimed_at, kind, task, worker, exception_class,
                                            message, traceback, will_retry, lease_expired_at)
        SELECT id, generation, last_attempted_at, 'lease_expired', task, worker, '',
               'The lease expired; the job was claimed again.', '', true, lease_until FROM candidate WHERE attempts > 0
    )
    UPDATE django_pgqueue_job AS j
    SET state = 'running', generation = j.generation + 1,
        lease_until = clock_timestamp() + %(lease)s::interval, {RECORD_CLAIM}, attempts = {NEXT_ATTEMPT},
        needs_isolation = NULLIF({NEEDS_ISOLATION}, false)
    WHERE j.id = ANY (ARRAY(SELECT id FROM candidate))
    RETURNING {LEASE_COLUMNS}, NULL::float8
"""


def reclaim(
    *,
    worker: str,
    queues: Sequence[str] | None = None,
    excluded_queues: Sequence[str] = (),
    only_ids: Sequence[int] | None = None,
    limit: int = 1,
    lease: timedelta = LEASE.default,
    using: str | None = None,
) -> list[Lease]:
    """Claim up to `limit` jobs whose lease has expired and that have attempts left, highest priority first.

    Each job's interrupted attempt is recorded as a failure. Jobs in `excluded_queues` are skipped. Fewer jobs
    are claimed if their payloads are large. For the other arguments, see `claim()`.
    """
    if limit < 1:
        return []
    using = get_queue_database(using)
    params = {
        "queues": None if queues is None else list(queues),
        "excluded": list(excluded_queues),
        "only_ids": None if only_ids is None else list(only_ids),
        "limit": limit,
        "lease": lease,
        "worker": worker,
    }
    return sort_by_priority(fetch_leases(RECLAIM, params, worker, lease, using))


# The expired leases that a worker deals with: the jobs that it can reclaim, and the jobs that cannot run again. Any
# worker can finish the latter, even if their queue is paused or is not one of its own.
_FROM_RECOVERABLE = f"{FROM_EXPIRED_LEASES} AND ({IS_EXHAUSTED} OR {_IS_RECLAIMABLE})"
# The only scan of the running jobs while no lease has expired. Reads pgqueue_job_running without locks.
HAS_EXPIRED_LEASES = f"SELECT count(*) > 0 {_FROM_RECOVERABLE}"


def has_expired_leases(
    *, queues: Sequence[str] | None, excluded_queues: Collection[str], held: Collection[LeaseKey], using: str
) -> bool:
    """Return whether a job with an expired lease can be reclaimed, or cannot run again and must be finished.

    The caller's own leases, listed in `held`, do not count. Jobs that cannot run again count in all queues.
    """
    params = {
        "queues": None if queues is None else list(queues),
        "excluded": list(excluded_queues),
        **build_lease_exclusion_params(held),
    }
    return bool(fetch_all(HAS_EXPIRED_LEASES, params, using)[0][0])


# FOR SHARE conflicts with every write lock, so rows that are being written are skipped.
SELECT_EXPIRED_LEASES = f"""
    SELECT j.id, j.generation, {CLAIM_TIME} {_FROM_RECOVERABLE} ORDER BY j.id FOR SHARE OF j SKIP LOCKED
"""

# A lease owner retries a locked row every 50 ms, and reconnects within 2 seconds after an outage.
GRACE_AFTER_LOCK_SECONDS = 0.5
GRACE_AFTER_OUTAGE_SECONDS = 3.0
# Limit restarts of the grace period, so that jobs of dead workers are reclaimed even if every statement is
# slow.
MAX_GRACE_RESTARTS = 3


class ReclaimGracePeriod:
    """Gives workers a short time to renew an expired lease before another worker reclaims or fails the job.

    A lease can expire while its worker is healthy, if a lock or a database outage delays the heartbeat.
    """

    def __init__(self, *, using: str) -> None:
        self._using = using
        self._grace_started_at: dict[LeaseKey, float] = {}
        self._keys_past_grace: set[LeaseKey] = set()
        self._in_outage = False
        self._needs_rescan = False  # Expired leases were being tracked when the outage began.
        self._outage_count = 0  # Reset when a scan finds no leases, or one past its grace period.
        self._outage_grace_until = 0.0  # No grace period ends before this monotonic time.

    def record_outage(self) -> None:
        """Record a database outage or a table lock, during which workers could not renew leases.

        The delay before expired leases are reclaimed starts again, to give their owners time to renew them.
        This happens at most MAX_GRACE_RESTARTS times in a row.
        """
        if not self._in_outage and self._outage_count < MAX_GRACE_RESTARTS:
            self._outage_count += 1
            self._needs_rescan = bool(self._grace_started_at or self._keys_past_grace)
            self._grace_started_at, self._keys_past_grace = {}, set()
            self._in_outage = True

    def scan_expired_leases(self, params: dict[str, Any]) -> list[LeaseKey]:
        """Start the grace period of newly expired leases, and return the keys of those whose period has ended.

        An expired lease first gets a short grace period in which its owner can still renew it. If the job
        table is locked, owners cannot renew, so this records an outage and raises OperationalError.
        """
        try:
            with atomic_with_short_lock_timeout(self._using), connections[self._using].cursor() as cursor:
                # Same lock as a renewal.
                cursor.execute("LOCK TABLE django_pgqueue_job IN ROW EXCLUSIVE MODE")
                cursor.execute(SELECT_EXPIRED_LEASES, params)
                keys = cursor.fetchall()
        except OperationalError as error:
            if is_lock_timeout(error):
                self.record_outage()
            raise
        return self.record_expired_leases(keys)

    def record_expired_leases(self, keys: Sequence[LeaseKey]) -> list[LeaseKey]:
        """Record all the leases that a scan found expired, and return those whose grace period has ended."""
        now = time.monotonic()
        self._needs_rescan = False
        if self._in_outage:
            self._outage_grace_until = now + GRACE_AFTER_OUTAGE_SECONDS
            self._in_outage = False
        grace_starts_at = max(now, self._outage_grace_until - GRACE_AFTER_LOCK_SECONDS)
        found = {
            key: self._grace_started_at.get(key, grace_starts_at)
            for key in keys
            if key not in self._keys_past_grace
        }
        self._grace_started_at = {
            key: since for key, since in found.items() if now - since < GRACE_AFTER_LOCK_SECONDS
        }
        past_grace = [key for key in keys if key not in self._grace_started_at]
        self._keys_past_grace = set(past_grace)
        if past_grace or not keys:
            self._outage_count = 0
        return past_grace

    @property
    def seconds_until_next_scan(self) -> float | None:
        """The seconds until expired leases should be checked again, or None if none awaits reclaiming."""
        if not self._grace_started_at:
            return GRACE_AFTER_LOCK_SECONDS if self._needs_rescan else None
        return max(min(self._grace_started_at.values()) + GRACE_AFTER_LOCK_SECONDS - time.monotonic(), 0.0)
