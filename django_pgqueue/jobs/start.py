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

from __future__ import annotations

from typing import NamedTuple

from django.db import connections
from psycopg.sql import Literal

from ..db.connections import borrow_connection
from ..db.driver import RawConnection, execute_raw
from ..db.session_state import get_session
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
        SET state = 'done', finished_at = clock_timestamp(), lease_until = NULL, result = {result}::jsonb,
            result_layout = {layout}::text
        WHERE id = (
            SELECT id FROM django_pgqueue_job
            WHERE id = {previous_id}::bigint AND generation = {previous_generation}::bigint AND state = 'running'
              AND last_attempted_at = 'epoch'::timestamptz + {previous_claimed}::bigint * interval '1 microsecond'
              AND (NOT {is_strict}::boolean OR lease_until > clock_timestamp())
            FOR UPDATE SKIP LOCKED)
    )
    UPDATE django_pgqueue_job SET attempts = 1
    WHERE id = {id}::bigint AND generation = {generation}::bigint AND state = 'running'
      AND last_attempted_at = 'epoch'::timestamptz + {claimed}::bigint * interval '1 microsecond'
      AND cancel_requested_at IS NULL
    RETURNING EXISTS (SELECT FROM django_pgqueue_revocation)
"""
_PREVIOUS_PARAMS = ("previous_id", "previous_generation", "previous_claimed", "is_strict", "result", "layout")
START_PARAMS = ("id", "generation", "claimed", *_PREVIOUS_PARAMS)
# Planning the statement takes longer than running it.
_PREPARE_START = "PREPARE pgqueue_start AS " + START.format_map(
    {name: f"${number}" for number, name in enumerate(START_PARAMS, start=1)}
)
# At a stricter isolation level, a concurrent heartbeat would fail the start. A prepared statement keeps its plan,
# which must still be fast when the table has grown.
START_SETTINGS = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET LOCAL enable_seqscan = off"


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
        return _execute_start((*lease.key, *completion), using)


def _execute_start(values: tuple[int | str | None, ...], using: str) -> CommittedStart | None:
    """Run START in its own transaction and in one round trip."""
    connection = connections[using]
    connection.ensure_connection()
    if not connection.settings_dict["ENGINE"].startswith("django."):
        connection.cursor().close()  # A backend such as that of django-tenants sets the search path here.
    raw, session = connection.connection, get_session(connection)
    literals = [_quote(value, raw) for value in values]
    if session is None or not session.can_prepare:
        statement = START.format_map(dict(zip(START_PARAMS, literals, strict=True)))
    else:
        statement = f"EXECUTE pgqueue_start({', '.join(literals)})"
        if not session.has_prepared_start:
            statement, session.has_prepared_start = f"{_PREPARE_START}; {statement}", True
    try:
        with connection.wrap_database_errors:
            reply = execute_raw(raw, f"{START_SETTINGS}; {statement}".encode())
    except BaseException:
        if session is not None:
            session.needs_reset = True  # The statement may or may not be prepared.
        raise
    return CommittedStart(has_revocations=reply.get_value(0, 0) == b"t") if reply.ntuples else None


def _quote(value: int | str | None, raw: RawConnection) -> str:
    if isinstance(value, str):
        return Literal(value).as_string(raw)
    return "NULL" if value is None else str(value)
