"""Helpers for creating and pruning old finished jobs."""

from datetime import timedelta

from django.db.models.functions import Now

from django_pgqueue.conf import Options
from django_pgqueue.maintenance.prune import JobPruner, get_retention_rules
from django_pgqueue.models import Job
from tests.support.jobs import new_jobs

DAY = timedelta(days=1)


def build_job_pruner(
    done: timedelta | None = DAY, failed: timedelta | None = DAY, page: int = 2000
) -> JobPruner:
    """Return a JobPruner with these retention periods. `failed` also applies to cancelled jobs."""
    options = Options(keep_done=done, keep_failed=failed, keep_cancelled=failed)
    return JobPruner(using="default", rules=get_retention_rules(options), page=page)


def prune_until_done(job_pruner: JobPruner) -> int:
    """Run the pruner until its scan is complete, and return the number of deleted jobs."""
    deleted = 0
    while (count := job_pruner.run_once()) or job_pruner.is_scanning:
        deleted += count
    return deleted


def insert_finished_jobs(state: str, ago: timedelta, count: int = 1) -> list[int]:
    """Insert jobs that finished `ago` before now, and return their IDs."""
    ids = new_jobs(count, state=state, generation=1, attempts=1, worker_ids=["A"])
    then = Now() - ago
    Job.objects.filter(pk__in=ids).update(enqueued_at=then, started_at=then, finished_at=then)
    return ids


def get_remaining_job_ids() -> set[int]:
    return set(Job.objects.values_list("pk", flat=True))
