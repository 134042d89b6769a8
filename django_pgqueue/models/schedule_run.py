"""The `ScheduleRun` model, which keeps the recent runs of each schedule after their jobs are deleted.

Code that deletes jobs must copy their results to the runs, with `keep_run_results()` or `COPY_RUN_RESULTS`.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.db import connections, models, transaction
from django.db.models import Q
from django.utils.translation import gettext_lazy as _

from ..constants import MAX_SCHEDULE_NAME


class ScheduleRun(models.Model):
    """A recent occurrence or manual run of a schedule. Read runs with `operations.schedule_runs()`.

    While the job exists, only the job has the run's result. Deleting the job copies the result to this row, so
    finishing or retrying a job writes nothing here.

    Attributes:
        schedule_name: The schedule's name. A constraint in the database renames and deletes a schedule's runs with
            the schedule. Fixtures keep the name, whereas `dumpdata --natural-primary` omits the schedule's ID.
        scheduled_for: The value of `context.scheduled_for` in the job.
        job_id: The job's ID, or None if the run was skipped.
        result: Empty until the job is deleted. Then the job's final state, or "deleted" if it had not finished.
        duration: The duration of the deleted job's last attempt.
    """

    id = models.BigAutoField(_("id"), primary_key=True)
    scheduled_for = models.DateTimeField(_("scheduled for"))
    job_id = models.BigIntegerField(_("job id"), null=True, blank=True)
    duration = models.DurationField(_("duration"), null=True, blank=True)
    is_manual = models.BooleanField(_("manual"), default=False, db_default=False)
    schedule_name = models.CharField(_("schedule"), max_length=MAX_SCHEDULE_NAME)
    result = models.CharField(_("result"), max_length=10, blank=True, default="", db_default="")

    class Meta:
        required_db_vendor = "postgresql"
        default_permissions = ()
        verbose_name = _("schedule run")
        verbose_name_plural = _("schedule runs")
        indexes = [
            models.Index(fields=["schedule_name", "id"], name="pgqueue_run_schedule"),
            models.Index(fields=["job_id"], name="pgqueue_run_job", condition=Q(result="")),
        ]

    def __str__(self) -> str:
        return f"{self.schedule_name} at {self.scheduled_for}"


# The duration of the last attempt of job `j`, or NULL if the job is unfinished or was cancelled while it waited.
RUN_DURATION = """CASE
    WHEN j.state IN ('done', 'failed') OR j.state = 'cancelled' AND j.last_attempted_at >= j.run_after
    THEN j.finished_at - j.last_attempted_at END"""

# Copy the results of the jobs in the CTE `jobs` (id, state, duration) to their runs. The caller has locked the jobs.
# The range lets PostgreSQL read pgqueue_run_job once, instead of once per job.
COPY_RUN_RESULTS = """
    UPDATE django_pgqueue_schedulerun AS r
    SET result = CASE WHEN jobs.state IN ('done', 'failed', 'cancelled') THEN jobs.state ELSE 'deleted' END,
        duration = jobs.duration
    FROM jobs WHERE r.job_id = jobs.id AND r.result = ''
      AND r.job_id BETWEEN (SELECT min(id) FROM jobs) AND (SELECT max(id) FROM jobs)
"""

# Locks the jobs by primary key, in ID order, so that their results cannot change before they are deleted.
SAVE_RUN_RESULTS = f"""
    WITH jobs AS MATERIALIZED (
        SELECT j.id, j.state, {RUN_DURATION} AS duration FROM django_pgqueue_job AS j
        WHERE j.id = ANY (%(ids)s::bigint[]) ORDER BY j.id FOR UPDATE
    ) {COPY_RUN_RESULTS}
"""


@contextmanager
def keep_run_results(job_ids: Any, *, using: str) -> Iterator[None]:
    """Open a transaction in which to delete jobs, and save the results of those that are runs of a schedule.

    `job_ids` is a list or a queryset of IDs.
    """
    runs = ScheduleRun.objects.using(using).filter(result="", job_id__in=job_ids)
    with transaction.atomic(using=using):
        if ids := list(runs.values_list("job_id", flat=True)):
            with connections[using].cursor() as cursor:
                cursor.execute(SAVE_RUN_RESULTS, {"ids": ids})
        yield
