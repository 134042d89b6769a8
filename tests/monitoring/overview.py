"""Helpers that create workers and jobs of a given age, and list the problems that the overview reports."""

from datetime import timedelta
from typing import Any

from django.db.models.functions import Now

from django_pgqueue import operations
from django_pgqueue.models import Job, LimitState, Worker
from tests.support.jobs import new_jobs

# Replaces a statement, so that PostgreSQL cancels it.
TIME_OUT = "SELECT pg_cancel_backend(pg_backend_pid()), pg_sleep(10)"


def add_worker(name: str = "w", *, ago: timedelta = timedelta(seconds=1), **columns: Any) -> None:
    fields = {"host": "h", "pid": 1, "concurrency": 4, "queues": ["*"], **columns}
    Worker.objects.create(id=name, seen_at=Now() - ago, **fields)


def add_job(*, ago: timedelta = timedelta(0), **columns: Any) -> Job:
    return Job.objects.create(
        **{"task": "t", "queue": "q", "enqueued_at": Now() - ago, "run_after": Now() - ago, **columns}
    )


def stage_unused_rate(
    *, blocked: int = 800, ready_for: timedelta = timedelta(seconds=10), rate: float = 14
) -> tuple[int, int]:
    """Return the IDs of the job that has the limit's only token, and of a blocked job."""
    add_worker("full", ago=-timedelta(hours=1), running=4)
    LimitState.objects.create(key="mail", rate=rate, burst=1, tokens=0, reserved_tokens=1)
    new_jobs(blocked, queue="q", state="blocked", limit_key="mail")
    ready = add_job(ago=ready_for, limit_key="mail", has_rate_limit=True)
    return ready.pk, Job.objects.earliest("pk").pk


def problem_kinds() -> list[str]:
    return [problem.kind for problem in operations.overview().problems]
