"""The objects that more than one command prints for `--json`.

Commands name each key, so that a change to an internal class does not change their output. The keys are listed in
docs/reference/json-output.md.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from ..monitoring.health import QueueOverview
from ..monitoring.status import WorkerStatus


def select_attributes(instance: object, names: Iterable[str]) -> dict[str, Any]:
    """Return a dictionary of the named attributes."""
    return {name: getattr(instance, name) for name in names}


def serialize_queue(queue: QueueOverview) -> dict[str, Any]:
    """Return a queue as `pgqueue status` and `pgqueue queues list` print it."""
    counts = ["ready", "running", "scheduled", "blocked", "failed", "overdue", "expired"]
    return {
        **select_attributes(queue, ["name", "health", "reason", "served_by"]),
        **select_attributes(queue.status, ["is_paused", "paused_at", "paused_by", "resume_at"]),
        **select_attributes(queue.status, ["concurrency", *counts, "has_count_timed_out", "oldest_due_age"]),
        "done_per_minute": queue.five_minutes.per_minute,
        "failure_rate": queue.hour.failure_rate,
    }


def serialize_worker(worker: WorkerStatus) -> dict[str, Any]:
    """Return a worker as `pgqueue status` and `pgqueue workers list` print it."""
    process = ["id", "host", "pid", "version", "started_at"]
    options = ["queues", "excluded", "pool", "concurrency"]
    state = ["health", "running", "prefetched", "memory_mb", "seen_at", "drain_requested_at"]
    return select_attributes(worker, [*process, *options, *state])
