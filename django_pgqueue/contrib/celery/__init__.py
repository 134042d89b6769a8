"""Run Celery's tasks on this queue, which replaces Celery's broker and its worker.

Celery builds each message, and `transport` inserts it as a job. `runworker` passes the message to Celery's own tracer
(`runner`), and commits the task's next steps together with the job's completion (`attempt`).

The `celery` command imports this package before Django is set up, so the names below are loaded on first use.
"""

lazy from .fencing import complete, get_job_context
lazy from .transport import Transport

__all__ = ["Transport", "complete", "get_job_context"]
