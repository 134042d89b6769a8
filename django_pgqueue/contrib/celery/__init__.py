"""Celery's task API on this queue, so that a project can migrate by changing its imports.

Celery does not need to be installed. Settings files can import this package.
"""

from .app import Celery, current_app, get_task_logger, shared_task
from .canvas import Signature, chain, chord, group
from .result import AsyncResult
from .schedules import crontab
from .task import Task

__all__ = [
    "AsyncResult",
    "Celery",
    "Signature",
    "Task",
    "chain",
    "chord",
    "crontab",
    "current_app",
    "get_task_logger",
    "group",
    "shared_task",
]
