"""Count the attempt of a reserved job when a slot takes it. `worker.attempt.executor` calls this module.

A crash costs each prefetched job an attempt, which a job with `max_attempts=1` cannot spare. The claim therefore only
*reserves* such a job: the row is running, with `attempts = 0`. Once `record_start()` has committed, the row is what an
ordinary claim would have left. That commit must be durable, or a crash of the server could start the job twice.
"""

from __future__ import annotations

from typing import NamedTuple

from ..db.connections import return_pooled_connection_afterwards
from ..db.session_state import execute_frequent_statement
from .lease import Lease
from .outcomes import AttemptOutcome

_IS_OWNED = """id = {}::bigint AND generation = {}::bigint AND state = 'running'
          AND last_attempted_at = 'epoch'::timestamptz + {}::bigint * interval '1 microsecond'"""

# Waits for the job's row, and counts the attempt in a HOT update. The loop saves outcomes in batches, and a crash
# would fail all the finished jobs of a batch. This therefore also completes the slot's previous job, unless the loop
# has done so or is doing so. Index: pgqueue_job_running or the primary key.
START = f"""
    WITH previous AS (
        UPDATE django_pgqueue_job
        SET state = 'done', finished_at = clock_timestamp(), lease_until = NULL, result = {{}}::jsonb
        WHERE id = (SELECT id FROM django_pgqueue_job WHERE {_IS_OWNED} FOR UPDATE SKIP LOCKED)
    )
    UPDATE django_pgqueue_job SET attempts = 1 WHERE {_IS_OWNED} AND cancel_requested_at IS NULL
    RETURNING EXISTS (SELECT FROM django_pgqueue_revocation)
"""


class RecordedStart(NamedTuple):
    """What the database knew when a job started. `has_revocations` spares most Celery jobs a query."""

    has_revocations: bool


def record_start(lease: Lease, previous: AttemptOutcome | None, *, using: str) -> RecordedStart | None:
    """Commit a reserved job's start, and return None if the job was cancelled or claimed again.

    `previous` is the outcome of the slot's previous job with `max_attempts=1`. If this raises DatabaseError, the start
    may have committed. Releasing the job sets `attempts` to 0 in either case.
    """
    completion: list[str | int | None] = [None] * 4
    if previous is not None and _is_plain_success(previous):
        completion = [previous.result, *previous.lease.key]
    with return_pooled_connection_afterwards(using):
        reply = execute_frequent_statement("pgqueue_start", START, [*completion, *lease.key], using)
    return RecordedStart(reply.get_value(0, 0) == b"t") if reply.ntuples else None


def _is_plain_success(outcome: AttemptOutcome) -> bool:
    return not (outcome.is_urgent or outcome.finished_at or outcome.progress or outcome.lease.is_strict)
