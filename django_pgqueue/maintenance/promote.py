"""Make scheduled jobs ready when they are due. Every worker runs this periodically."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from django.db import DatabaseError

from ..db.errors import Refusals, in_parts, is_outage
from ..db.routing import queue_database
from ..db.sql import enters, fetch_all

_SCHEDULED = "j.state = 'scheduled'"

# Due scheduled jobs become ready, or blocked if they have a limit. Index: pgqueue_job_scheduled. SKIP LOCKED: several
# workers share the work.
DUE = f"""
        SELECT j.id FROM django_pgqueue_job AS j
        WHERE {_SCHEDULED} AND j.run_after <= statement_timestamp()
        ORDER BY j.run_after, j.id LIMIT %(limit)s FOR UPDATE SKIP LOCKED
"""
PROMOTE = f"""
    WITH due AS MATERIALIZED ({DUE})
    UPDATE django_pgqueue_job AS j SET state = {enters("j")} FROM due WHERE j.id = due.id
    RETURNING j.queue, j.limit_key
"""


def promote(*, limit: int = 1000, using: str | None = None) -> int:
    """Make up to `limit` scheduled jobs ready whose time has come by the database's clock; return how many."""
    return len(fetch_all(PROMOTE, {"limit": limit}, queue_database(using)))


# The first entry of pgqueue_job_scheduled.
NEXT_DUE = f"""
    SELECT extract(epoch FROM j.run_after - clock_timestamp()) FROM django_pgqueue_job AS j
    WHERE {_SCHEDULED} ORDER BY j.run_after, j.id LIMIT 1
"""


def next_due(*, using: str | None = None) -> float | None:
    """Return in how many seconds the next scheduled job is due by the database's clock; None without one."""
    return _seconds(fetch_all(NEXT_DUE, {}, queue_database(using)))


def _seconds(rows: list[Any]) -> float | None:
    return max(float(rows[0][0]), 0.0) if rows else None


# Given jobs left out, while the database refuses to change them.
_NOT_THESE = f"{_SCHEDULED} AND NOT j.id = ANY (%(passed_over)s::bigint[])"

DUE_BUT = DUE.replace(_SCHEDULED, _NOT_THESE)
PROMOTE_BUT = PROMOTE.replace(_SCHEDULED, _NOT_THESE)
PROMOTE_THESE = PROMOTE.replace(_SCHEDULED, f"{_SCHEDULED} AND j.id = ANY (%(these)s::bigint[])")

NEXT_DUE_BUT = NEXT_DUE.replace(_SCHEDULED, _NOT_THESE)


@dataclass(frozen=True, slots=True, kw_only=True)
class Promote:
    """Promotes due jobs in batches; `blocked` is told the keys of those that have a limit."""

    using: str
    blocked: Callable[[Sequence[str]], object] | None = None
    refused: Refusals[int] = field(default_factory=lambda: Refusals("Job %s is due and cannot become ready"))

    def run_once(self, limit: int = 1000) -> int:
        """Promote one batch; return how many are not scheduled any more."""
        passed_over = self.refused.passed_over()
        given = {"limit": limit, "passed_over": passed_over}
        try:
            promoted = fetch_all(PROMOTE_BUT if passed_over else PROMOTE, given, self.using)
        except DatabaseError as error:
            if is_outage(error):
                raise
            promoted = self._promote_valid_rows(given)
        keys = {row[1]: None for row in promoted if row[1] is not None}
        if keys and self.blocked is not None:
            self.blocked(list(keys))
        return len(promoted)

    def next_in(self) -> float | None:
        """Return in how many seconds the next job is due, so that it starts on time; None without one."""
        passed_over = self.refused.passed_over()  # else it would be due again and again
        statement = NEXT_DUE_BUT if passed_over else NEXT_DUE
        return _seconds(fetch_all(statement, {"passed_over": passed_over}, self.using))

    def _promote_valid_rows(self, given: dict[str, Any]) -> list[Any]:
        """Retry a failed batch, skipping the rows that cannot be updated."""
        promoted: list[Any] = []

        def promote_part(part: Sequence[int]) -> None:
            these = {"these": list(part), "limit": len(part)}
            promoted.extend(fetch_all(PROMOTE_THESE, these, self.using))

        due = [row[0] for row in fetch_all(DUE_BUT, given, self.using)]
        in_parts(promote_part, due, self.refused.note)
        return promoted
