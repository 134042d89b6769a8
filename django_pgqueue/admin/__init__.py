"""Django admin integration. Jobs are read-only and can be changed only through admin actions.

Django imports this package when any process starts. The modules that define a model admin or its columns and filters
therefore import the code that builds a page, `monitoring` and `operations` lazily, and use them only inside functions.
"""

from .failures import FailureAdmin
from .jobs.model_admin import JobAdmin
from .limits import LimitAdmin
from .menu_entries import DashboardAdmin, TaskStatsAdmin, WorkflowListAdmin
from .queues import QueueAdmin
from .rejections import RejectionAdmin
from .schedules import ScheduleAdmin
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
    "WorkflowListAdmin",
]
