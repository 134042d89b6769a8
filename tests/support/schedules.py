"""Tasks to schedule, and helpers that create schedules, run the scheduler and finish its jobs."""

from datetime import UTC, datetime, timedelta
from typing import Any

from django.db import connection
from django.db.models import F
from django.db.models.functions import Now

from django_pgqueue import JobContext, task
from django_pgqueue.models import Job, Schedule
from django_pgqueue.policies.schedules import Scheduler

MARCH = datetime(2026, 3, 1, 2, tzinfo=UTC)


@task
def nightly(what: str = "all") -> str:
    return what


@task(takes_context=True)
def occurrence_of(context: JobContext) -> str:
    assert context.scheduled_for is not None
    return context.scheduled_for.isoformat()


@task(unique_key="only")
def only() -> None: ...


NIGHTLY = nightly.module_path


def create_schedule(name: str = "s", **columns: Any) -> Schedule:
    return Schedule.objects.create(**{"name": name, "task": NIGHTLY, "rule": "every minute", **columns})


def run_scheduler(**params: Any) -> int:
    return Scheduler(using="default", **params).run_once()


def now() -> datetime:
    """Return the time on the database's clock, which the scheduler uses."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT extract(epoch FROM clock_timestamp())::float")
        return datetime.fromtimestamp(cursor.fetchone()[0], UTC)


def finish_long_ago(job_id: Any, state: str, seconds: int) -> None:
    """Record that the job finished 100 days ago, after running for `seconds`."""
    jobs = Job.objects.filter(pk=job_id)
    jobs.update(state=state, finished_at=Now() - timedelta(days=100))
    jobs.update(last_attempted_at=F("finished_at") - timedelta(seconds=seconds))
