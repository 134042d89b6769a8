"""Run Celery's tasks on this queue, which replaces Celery's broker and its worker.

Celery builds each message, and `transport` inserts it as a job. `runworker` passes the message to Celery's own tracer
(`runner`), and commits the task's next steps together with the job's completion (`attempt`).

The `celery` command imports this package before Django is set up, so the names below are loaded on first use.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .fencing import complete, get_job_context
    from .transport import Transport

__all__ = ["Transport", "complete", "get_job_context"]


if not TYPE_CHECKING:  # Otherwise, a type checker would accept any misspelled name.

    def __getattr__(name: str) -> Any:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(".transport" if name == "Transport" else ".fencing", __name__), name)
