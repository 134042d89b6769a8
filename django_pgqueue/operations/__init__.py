"""Inspect and manage jobs, queues, limits, schedules and workers.

A job operation takes a job ID, a `TaskResult`, a `Job`, an iterable of them or a queryset, and returns an
`OperationResult`. A job that is missing or in the wrong state does not raise an exception: the result explains
why it was not changed. Every change to a job except deletion records an event with the actor's name.

A queryset of `Job` selects its rows, and raises `TypeError` if its `values()` or `values_list()` omits the primary
key. A queryset of another model must return job IDs, as `values_list("job_id", flat=True)` does, and its null values
are ignored. A job that is given twice is changed once. All jobs must be in the same database. In async code, use
`sync_to_async()`.
"""

from ..conf import Thresholds
from ..monitoring.limits import limit_status
from ..monitoring.overview import overview
from ..monitoring.queues import queue_status
from .base import OperationResult
from .jobs import cancel, delete, move, reschedule, retry, revoke_lease, run_now
from .limits import clear_limit, resume_limit, set_limit
from .queues import pause_queue, resume_queue, set_queue_concurrency
from .schedules import (
    disable_schedule,
    enable_schedule,
    run_schedule,
    schedule_runs,
    schedule_status,
    sync_schedules,
)
from .workers import drain_worker, queue_has_worker, worker_status

__all__ = [
    "OperationResult",
    "Thresholds",
    "cancel",
    "clear_limit",
    "delete",
    "disable_schedule",
    "drain_worker",
    "enable_schedule",
    "limit_status",
    "move",
    "overview",
    "pause_queue",
    "queue_has_worker",
    "queue_status",
    "reschedule",
    "resume_limit",
    "resume_queue",
    "retry",
    "revoke_lease",
    "run_now",
    "run_schedule",
    "schedule_runs",
    "schedule_status",
    "set_limit",
    "set_queue_concurrency",
    "sync_schedules",
    "worker_status",
]
