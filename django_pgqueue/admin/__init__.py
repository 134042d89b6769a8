"""Django admin integration. Jobs are read-only and can be changed only through admin actions."""

from .dashboard import DashboardAdmin
from .failures import FailureAdmin
from .jobs.model_admin import JobAdmin
from .limits import LimitAdmin
from .queues import QueueAdmin
from .rejections import RejectionAdmin
from .schedules import ScheduleAdmin
from .tasks import TaskStatsAdmin
from .workers import WorkerAdmin

__all__ = [
    "DashboardAdmin",
    "FailureAdmin",
    "JobAdmin",
    "LimitAdmin",
    "QueueAdmin",
    "RejectionAdmin",
    "ScheduleAdmin",
    "TaskStatsAdmin",
    "WorkerAdmin",
]
