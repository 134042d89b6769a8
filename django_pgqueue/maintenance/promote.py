"""Make scheduled jobs ready when they are due. Every worker runs this periodically."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from ..constants import State
from ..db.errors import StepErrorHandler
from ..db.notify import notify_workers_after_commit
from ..db.routing import get_queue_database
from ..db.sql import fetch_all, ready_or_blocked_state_sql

# Due scheduled jobs become ready, or blocked if they have a limit. Index: pgqueue_job_scheduled. SKIP LOCKED: several
# workers share the work.
PROMOTE = f"""
    WITH due AS MATERIALIZED (
        SELECT j.id FROM django_pgqueue_job AS j
        WHERE j.state = 'scheduled' AND j.run_after <= statement_timestamp()
        ORDER BY j.run_after, j.id LIMIT %(limit)s FOR UPDATE SKIP LOCKED
    )
    UPDATE django_pgqueue_job AS j SET state = {ready_or_blocked_state_sql("j")}
    WHERE j.id = ANY (ARRAY(SELECT id FROM due))
    RETURNING j.queue, j.limit_key
"""


def promote_due_jobs(*, limit: int = 1000, using: str | None = None) -> int:
    """Make up to `limit` scheduled jobs ready once their run time has come, and return the number updated.

    A job becomes blocked instead if it waits for other jobs or has a concurrency or rate limit.
    """
    return len(fetch_all(PROMOTE, {"limit": limit}, get_queue_database(using)))


# Reads the first entry of the index pgqueue_job_scheduled.
NEXT_DUE = """
    SELECT extract(epoch FROM j.run_after - clock_timestamp()) FROM django_pgqueue_job AS j
    WHERE j.state = 'scheduled' ORDER BY j.run_after, j.id LIMIT 1
"""


def seconds_until_next_due_job(*, using: str | None = None) -> float | None:
    """Return the seconds until the next scheduled job is due, or None if no job is scheduled."""
    rows = fetch_all(NEXT_DUE, {}, get_queue_database(using))
    return max(float(rows[0][0]), 0.0) if rows else None


@dataclass(frozen=True, slots=True, kw_only=True)
class JobPromoter:
    """Move scheduled jobs to the ready state when their scheduled time arrives.

    A job becomes blocked instead if it waits for other jobs or has a concurrency or rate limit. `on_blocked`
    is called with the keys of those limits, so that the worker can check them for capacity.
    """

    using: str
    on_blocked: Callable[[Sequence[str]], object] | None = None
    errors: StepErrorHandler = field(default_factory=lambda: StepErrorHandler("make scheduled jobs ready"))

    def run_once(self, limit: int = 1000) -> int:
        """Process up to `limit` scheduled jobs whose run time has come, and return the number updated.

        Each job becomes ready, or blocked if it waits for other jobs or has a concurrency or rate limit.
        """
        promoted = []
        with self.errors.catch_errors():
            promoted = fetch_all(PROMOTE, {"limit": limit}, self.using)
        for queue in {queue for queue, key in promoted if key is None}:
            notify_workers_after_commit(
                State.READY, using=self.using, queue=queue
            )  # Other workers may serve it.
        keys = {key: None for _, key in promoted if key is not None}
        if keys and self.on_blocked is not None:
            self.on_blocked(list(keys))
        return len(promoted)

    def get_seconds_until_next_run(self) -> float | None:
        """Return the seconds until the next scheduled job is due or a failed run is retried, or None."""
        return self.errors.seconds_until_retry or seconds_until_next_due_job(using=self.using)
