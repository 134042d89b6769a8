"""Progress that a running task reports through its context.

A report is kept in memory and saved with the next heartbeat. It applies only to the current attempt.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, NamedTuple

from django.db import connections

from ..db.sql import CLAIM_ARRAYS, claimed_at_sql, unnest_sql
from ..models import Job
from ..serialization import sanitize_text
from .claim import LOCK_OWNED_JOBS
from .lease import LeaseKey, Lease, build_lease_params

MAX_NOTE_LENGTH = 500
# A sum of shares may end a little beyond the whole.
_ROUNDING_TOLERANCE = 1e-6


class Progress(NamedTuple):
    """How far a job is: `fraction` is from 0 to 1, `note` says what of."""

    fraction: float
    note: str = ""


# Whose word, and what it was.
ProgressReport = tuple[Lease, Progress]


def validate_progress(fraction: float, note: str = "") -> Progress:
    """Return what a job says, its note cut to MAX_NOTE characters. Raises ValueError for no share of a whole."""
    try:
        is_in_range = -_ROUNDING_TOLERANCE <= fraction <= 1 + _ROUNDING_TOLERANCE  # NaN is none
    except (TypeError, ArithmeticError):  # a text; a Decimal's NaN
        is_in_range = False
    if not is_in_range:
        raise ValueError(
            f"progress must be from 0 to 1, not {fraction!r}: divide what is done by the whole, as in"
            " context.progress(rows_read / all_rows)"
        )
    return Progress(min(max(float(fraction), 0.0), 1.0), str(note)[:MAX_NOTE_LENGTH])


# Writes how far the jobs of the claims given are: raw, because it is fenced as a renewal is, and as such never waits. A
# HOT update, for no index has the column.
UPDATE_PROGRESS = f"""
    WITH {LOCK_OWNED_JOBS}
    UPDATE django_pgqueue_job AS j SET progress = w.progress::jsonb
    FROM {unnest_sql(*CLAIM_ARRAYS, "%(progress)s::text[]")} AS w (id, generation, claimed, progress)
    WHERE j.id = ANY (ARRAY(SELECT id FROM held)) AND j.state = 'running' AND w.id = j.id
      AND w.generation = j.generation AND j.last_attempted_at = {claimed_at_sql("w")}
    RETURNING w.id, w.generation, w.claimed
"""


def save_progress(reports: Sequence[ProgressReport], *, using: str) -> set[LeaseKey]:
    """Write what these jobs have said, as far as the leases still own them; return whose rows have it now.

    One statement, which leaves out the rows that others have locked.
    """
    ordered = sorted(reports, key=lambda report: report[0].job_id)
    leases = [lease for lease, _ in ordered]
    params = {
        **build_lease_params(leases),
        "stricts": [lease.is_strict for lease in leases],
        "progress": [json.dumps(serialize_progress(*report), ensure_ascii=False) for report in ordered],
    }
    with connections[using].cursor() as cursor:
        cursor.execute(UPDATE_PROGRESS, params)
        return {(row[0], row[1], row[2]) for row in cursor.fetchall()}


def get_job_progress(job: Job) -> Progress | None:
    """Return what the job's last attempt has said; None if nothing, or for what plain SQL has written."""
    match job.progress:
        case {"generation": job.generation, "fraction": int() | float() as fraction, "note": str(note)}:
            return Progress(fraction, note)
    return None


def serialize_progress(lease: Lease, progress: Progress) -> dict[str, Any]:
    """Return what the job's row keeps of it: with the generation, so that a later claim does not pass for as far."""
    return {
        "generation": lease.generation,
        "fraction": progress.fraction,
        "note": sanitize_text(progress.note, MAX_NOTE_LENGTH),
    }
