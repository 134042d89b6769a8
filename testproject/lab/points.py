"""Statements of a worker before whose commit, or before the reply to it, a trap may hold it."""

from __future__ import annotations

from django_pgqueue.jobs import claim, finish
from django_pgqueue.policies import schedules


def _validate_marker(marker: str, *statements: str) -> str:
    """Return the words by which a statement is known on its way, if it has them. Raises LookupError."""
    if not all(marker in statement for statement in statements):
        raise LookupError(f"a trap looks for {marker!r}, which its statement no longer has")
    return marker


CLAIM = _validate_marker("generation = j.generation + 1", claim.RECLAIM)
END = _validate_marker("WITH ending (id, generation", finish.SAVE_OUTCOMES)
ADVANCE = _validate_marker("UPDATE django_pgqueue_schedule AS s", schedules.ADVANCE_SCHEDULES)
EFFECT = 'INSERT INTO "django_pgqueue_effect"'
