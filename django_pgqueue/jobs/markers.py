"""Insert markers, which are rows in the jobs table that record a fact for an integration and never run.

A marker is cancelled from the start, so it appears in the admin and is pruned like any other finished job.
"""

from __future__ import annotations

from collections.abc import Iterable

from django.db.models.functions import Now

from ..constants import State
from ..models import Job


def insert_markers(
    task: str, header: str, values: Iterable[str], *, queue: str, backend: str, using: str
) -> None:
    """Insert a marker for each value, which is stored both under `header` and as the marker's argument."""
    payload = {"kwargs": {}, "retry_refusal": "The job is only a record, and has nothing to run."}
    columns = {
        "task": task,
        "queue": queue,
        "backend": backend,
        "state": State.CANCELLED,
        "finished_at": Now(),
    }
    Job.objects.using(using).bulk_create(
        Job(**columns, payload={**payload, "args": [value]}, headers={header: value}) for value in values
    )
