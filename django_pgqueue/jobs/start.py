"""Commit the start of a reserved job. The job's slot calls this module, on its own connection.

A claim normally counts the job's attempt, so a crash costs each prefetched job an attempt that never ran. That would
fail a job with `max_attempts=1`, and let a job that can expire start late. A claim that prefetches therefore only
*reserves* such a job: the row is running and leased, but keeps `attempts = 0`. If the lease expires, another worker
reclaims the job, and nothing records a failure.

The slot calls `commit_start()` before it imports the task. Afterwards, the row is what an ordinary claim would have
left. A job with `max_attempts=1` still starts at most once, for three reasons:

- The start is fenced, so it fails after another worker has reclaimed the job.
- After the start, the job has no attempt left, so no worker can reclaim it.
- The slot waits for a durable commit. A crash of the server could lose an asynchronous one.

If a start hangs, the pool replaces the slot, and releases the job once that slot can no longer call its function.
"""

from typing import NamedTuple

from ..db.connections import borrow_connection
from ..db.prepared import SlotStatement
from ..serialization import split_result
from .lease import Lease
from .outcomes import AttemptOutcome
from .progress import save_progress


class CommittedStart(NamedTuple):
    """The reply to a job's start. If no Celery task `has_revocations`, the job need not look for its own."""

    has_revocations: bool


# Waits for the job's row, and counts the attempt in a HOT update.
#
# The worker loop saves outcomes in batches, so a crash would fail every finished job of a batch that has no attempt
# left. The statement therefore also completes the slot's previous job. It skips that row if it is locked, usually
# because the loop is saving the same outcome. Index: pgqueue_job_running or the primary key.
START = """
    WITH previous AS (
        UPDATE django_pgqueue_job
        SET state = 'done', finished_at = clock_timestamp(), lease_until = NULL, result = %(result)s::jsonb,
            result_layout = %(layout)s::text
        WHERE id = (
            SELECT id FROM django_pgqueue_job
            WHERE id = %(previous_id)s::bigint AND generation = %(previous_generation)s::bigint AND state = 'running'
              AND last_attempted_at = 'epoch'::timestamptz + %(previous_claimed)s::bigint * interval '1 microsecond'
              AND (NOT %(is_strict)s::boolean OR lease_until > clock_timestamp())
            FOR UPDATE SKIP LOCKED)
    )
    UPDATE django_pgqueue_job SET attempts = 1
    WHERE id = %(id)s::bigint AND generation = %(generation)s::bigint AND state = 'running'
      AND last_attempted_at = 'epoch'::timestamptz + %(claimed)s::bigint * interval '1 microsecond'
      AND cancel_requested_at IS NULL
    RETURNING EXISTS (SELECT FROM django_pgqueue_revocation)::int
"""
_PREVIOUS_PARAMS = ("previous_id", "previous_generation", "previous_claimed", "is_strict", "result", "layout")
START_PARAMS = ("id", "generation", "claimed", *_PREVIOUS_PARAMS)
_START = SlotStatement("pgqueue_start", START, has_own_transaction=True)


def commit_start(lease: Lease, previous: AttemptOutcome | None, *, using: str) -> CommittedStart | None:
    """Count a reserved job's attempt. Return None if the job was cancelled, or `lease` no longer owns it.

    `previous` is the outcome of an earlier job of the same slot. A success is saved in the same commit.

    After a DatabaseError, the start may have committed. Releasing the job sets `attempts` to 0 in either case.
    """
    completion: tuple[int | str | None, ...] = (None,) * len(_PREVIOUS_PARAMS)
    with borrow_connection(using):
        # The loop must save an urgent outcome itself, because the same transaction unblocks other jobs.
        if previous is not None and previous.finished_at is None and not previous.is_urgent:
            completion = (*previous.lease.key, previous.lease.is_strict, *split_result(previous.result))
            if previous.progress is not None:  # Progress can be saved only while the job is running.
                save_progress([(previous.lease, previous.progress)], using=using)
        row = _START.fetch_row(dict(zip(START_PARAMS, (*lease.key, *completion), strict=True)), using)
    return CommittedStart(has_revocations=bool(int(row[0]))) if row else None
