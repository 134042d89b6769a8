"""Inspect and manage jobs, queues, limits, schedules and workers.

Job operations act on one job or, with the `_many` suffix, on a queryset. A job in the wrong state does not
raise an exception: the result explains why it was not changed. Every change to a job except deletion records
an event with the actor's name.
"""

from ..conf import Thresholds
from ..monitoring.overview import Overview, overview
from ..monitoring.status import LimitStatus, QueueStatus, WorkerStatus, limit_status, queue_status
from .base import BulkResult, OperationResult
from .enqueue import EnqueueResult, can_enqueue_task, enqueue_task
from .jobs import (
    cancel,
    cancel_many,
    delete,
    delete_many,
    move,
    move_many,
    reschedule,
    reschedule_many,
    retry,
    retry_many,
    revoke_lease,
    revoke_lease_many,
    run_now,
    run_now_many,
)
from .limits import clear_limit, set_limit
from .queues import pause_queue, resume_queue, set_queue_concurrency
from .schedules import (
    ScheduleRunStatus,
    ScheduleStatus,
    SyncResult,
    disable_schedule,
    enable_schedule,
    run_schedule,
    schedule_runs,
    schedule_status,
    sync_schedules,
)
from .workers import drain_worker, queue_has_worker, worker_status

__all__ = [
    "BulkResult",
    "EnqueueResult",
    "LimitStatus",
    "OperationResult",
    "Overview",
    "QueueStatus",
    "ScheduleRunStatus",
    "ScheduleStatus",
    "SyncResult",
    "Thresholds",
    "WorkerStatus",
    "can_enqueue_task",
    "cancel",
    "cancel_many",
    "clear_limit",
    "delete",
    "delete_many",
    "disable_schedule",
    "drain_worker",
    "enable_schedule",
    "enqueue_task",
    "limit_status",
    "move",
    "move_many",
    "overview",
    "pause_queue",
    "queue_has_worker",
    "queue_status",
    "reschedule",
    "reschedule_many",
    "resume_queue",
    "retry",
    "retry_many",
    "revoke_lease",
    "revoke_lease_many",
    "run_now",
    "run_now_many",
    "run_schedule",
    "schedule_runs",
    "schedule_status",
    "set_limit",
    "set_queue_concurrency",
    "sync_schedules",
    "worker_status",
]
