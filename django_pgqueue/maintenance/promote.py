"""Make scheduled jobs ready when they are due. Every worker runs this periodically."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from django.db import DatabaseError

from ..constants import State
from ..db.errors import RowErrorBackoff, is_transient_error, process_batch_isolating_errors
from ..db.notify import notify_workers_after_commit
from ..db.routing import get_queue_database
from ..db.sql import fetch_all, ready_or_blocked_state_sql

_SCHEDULED = "j.state = 'scheduled'"

# Due scheduled jobs become ready, or blocked if they have a limit. Index: pgqueue_job_scheduled. SKIP LOCKED: several
# workers share the work.
SELECT_DUE = f"""
        SELECT j.id FROM django_pgqueue_job AS j
        WHERE {_SCHEDULED} AND j.run_after <= statement_timestamp()
        ORDER BY j.run_after, j.id LIMIT %(limit)s FOR UPDATE SKIP LOCKED
"""
PROMOTE = f"""
    WITH due AS MATERIALIZED ({SELECT_DUE})
    UPDATE django_pgqueue_job AS j SET state = {ready_or_blocked_state_sql("j")} FROM due WHERE j.id = due.id
    RETURNING j.queue, j.limit_key
"""


def promote_due_jobs(*, limit: int = 1000, using: str | None = None) -> int:
    """Make up to `limit` scheduled jobs ready once their run time has come, and return the number updated.

    A job becomes blocked instead if it waits for other jobs or has a concurrency or rate limit.
    """
    return len(fetch_all(PROMOTE, {"limit": limit}, get_queue_database(using)))


# Reads the first entry of the index pgqueue_job_scheduled.
NEXT_DUE = f"""
    SELECT extract(epoch FROM j.run_after - clock_timestamp()) FROM django_pgqueue_job AS j
    WHERE {_SCHEDULED} ORDER BY j.run_after, j.id LIMIT 1
"""


def seconds_until_next_due_job(*, using: str | None = None) -> float | None:
    """Return the seconds until the next scheduled job is due, or None if no job is scheduled."""
    return _parse_seconds_until_due(fetch_all(NEXT_DUE, {}, get_queue_database(using)))


def _parse_seconds_until_due(rows: list[Any]) -> float | None:
    return max(float(rows[0][0]), 0.0) if rows else None


# Excludes jobs that are being skipped after a failed update.
_NOT_SKIPPED = f"{_SCHEDULED} AND NOT j.id = ANY (%(skipped_ids)s::bigint[])"

SELECT_DUE_EXCLUDING = SELECT_DUE.replace(_SCHEDULED, _NOT_SKIPPED)
PROMOTE_EXCLUDING = PROMOTE.replace(_SCHEDULED, _NOT_SKIPPED)
PROMOTE_BY_ID = PROMOTE.replace(_SCHEDULED, f"{_SCHEDULED} AND j.id = ANY (%(ids)s::bigint[])")

NEXT_DUE_EXCLUDING = NEXT_DUE.replace(_SCHEDULED, _NOT_SKIPPED)


@dataclass(frozen=True, slots=True, kw_only=True)
class JobPromoter:
    """Move scheduled jobs to the ready state when their scheduled time arrives.

    A job becomes blocked instead if it waits for other jobs or has a concurrency or rate limit. `on_blocked`
    is called with the keys of those limits, so that the worker can check them for capacity.
    """

    using: str
    on_blocked: Callable[[Sequence[str]], object] | None = None
    row_errors: RowErrorBackoff[int] = field(
        default_factory=lambda: RowErrorBackoff("Job %s is due, but marking it as ready failed")
    )

    def run_once(self, limit: int = 1000) -> int:
        """Process up to `limit` scheduled jobs whose run time has come, and return the number updated.

        Each job becomes ready, or blocked if it waits for other jobs or has a concurrency or rate limit.
        """
        skipped_ids = self.row_errors.get_skipped_rows()
        params = {"limit": limit, "skipped_ids": skipped_ids}
        try:
            promoted = fetch_all(PROMOTE_EXCLUDING if skipped_ids else PROMOTE, params, self.using)
        except DatabaseError as error:
            if is_transient_error(error):
                raise
            promoted = self._promote_jobs_skipping_errors(params)
        for queue in {queue for queue, key in promoted if key is None}:
            notify_workers_after_commit(
                State.READY, using=self.using, queue=queue
            )  # Other workers may serve it.
        keys = {key: None for _, key in promoted if key is not None}
        if keys and self.on_blocked is not None:
            self.on_blocked(list(keys))
        return len(promoted)

    def get_seconds_until_next_run(self) -> float | None:
        """Return the seconds until the next scheduled job is due, or None if there is none."""
        skipped_ids = self.row_errors.get_skipped_rows()  # Skipped jobs would always appear due.
        statement = NEXT_DUE_EXCLUDING if skipped_ids else NEXT_DUE
        return _parse_seconds_until_due(fetch_all(statement, {"skipped_ids": skipped_ids}, self.using))

    def _promote_jobs_skipping_errors(self, params: dict[str, Any]) -> list[Any]:
        """Update due jobs in smaller groups after a batch update failed, skipping rows that cause errors."""
        promoted: list[Any] = []

        def promote_jobs_by_id(part: Sequence[int]) -> None:
            part_params = {"ids": list(part), "limit": len(part)}
            promoted.extend(fetch_all(PROMOTE_BY_ID, part_params, self.using))

        due = [row[0] for row in fetch_all(SELECT_DUE_EXCLUDING, params, self.using)]
        process_batch_isolating_errors(promote_jobs_by_id, due, self.row_errors.record_error)
        return promoted
