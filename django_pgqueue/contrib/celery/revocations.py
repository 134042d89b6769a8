"""Remember revoked task IDs and stamps, for the messages that were not waiting when `revoke()` was called.

Examples are a later step of a chain, a retry, and a job that a worker has claimed but not started. Each revocation is
a marker in the jobs table.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from datetime import timedelta

from ...db.sql import fetch_all
from ...jobs.markers import insert_markers
from . import internals
from .conf import PREFIX, get_backend

MARKER_TASK = f"{PREFIX}:pgqueue.revoked"
MARKER_HEADER = "revoked"
# As in Celery, a revocation applies to the messages that are sent within this time.
REVOCATION_PERIOD = timedelta(hours=3)


def record_revocations(keys: Sequence[str], *, using: str) -> None:
    """Revoke the messages that have one of these Celery IDs or "name=value" stamps."""
    queue = internals.get_current_app().conf.task_default_queue
    insert_markers(MARKER_TASK, MARKER_HEADER, keys, queue=queue, backend=get_backend().alias, using=using)


# Finds a revocation that applies to a job. An operator's later retry overrides it. This runs for every job, and the ORM
# takes longer to build it than PostgreSQL takes to run it. OFFSET 0 keeps the planner from scanning the table in the
# hope of an early match. Takes no lock. Index: pgqueue_job_headers.
SELECT_REVOCATION = """
    SELECT FROM (SELECT task, finished_at FROM django_pgqueue_job
                 WHERE headers @> ANY (%(markers)s::jsonb[]) OFFSET 0) AS marker
    WHERE task = %(task)s AND finished_at > 'epoch'::timestamptz + %(since)s * interval '1 microsecond'
      AND NOT EXISTS (SELECT FROM django_pgqueue_event
                      WHERE job_id = %(id)s AND kind = 'retried' AND created_at > marker.finished_at)
"""


def is_revoked(job_id: int, enqueued: int, keys: Sequence[str], *, using: str) -> bool:
    """Return whether a job's Celery ID or one of its stamps is revoked. `enqueued` is in microseconds since 1970."""
    params = {
        "markers": [json.dumps({MARKER_HEADER: key}) for key in keys],
        "task": MARKER_TASK,
        "since": enqueued - REVOCATION_PERIOD // timedelta(microseconds=1),
        "id": job_id,
    }
    return bool(fetch_all(SELECT_REVOCATION, params, using))
