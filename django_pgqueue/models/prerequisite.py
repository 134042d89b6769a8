"""The `Prerequisite` model, which stores the dependencies between the jobs of a workflow."""

from itertools import batched
from typing import Any

from django.db import models
from django.utils.translation import gettext_lazy as _

from ..constants import State

# A prerequisite with a negative position provides no result. Growth uses two kinds, below any that a workflow is
# enqueued with. The first links a returned step to the job that returned it, and the others link that job's dependents
# to the returned steps.
RETURNED_BY_POSITION = -(2**30)
ADDED_POSITIONS = range(-(2**31), RETURNED_BY_POSITION)
# A row with this position marks a workflow as pruned until its last job is gone. Its `job_id` is the workflow's ID.
PRUNED_POSITION = RETURNED_BY_POSITION + 1
IS_PRUNED_SQL = f"""EXISTS (
    SELECT FROM django_pgqueue_prerequisite WHERE job_id = {{}} AND position = {PRUNED_POSITION} OFFSET 0)"""


class Prerequisite(models.Model):
    """A dependency of one job on another.

    Neither ID is a foreign key. The row remains when the prerequisite job is deleted, so workers can detect that.

    Attributes:
        job_id: The dependent job.
        depends_on_id: The prerequisite job, which must finish first.
        position: The index of the prerequisite's result in the dependent job's `context.results`.
        allow_failure: True if the dependent job also runs after the prerequisite fails or is cancelled.
    """

    pk = models.CompositePrimaryKey("job_id", "position")
    job_id = models.BigIntegerField(_("job id"))
    depends_on_id = models.BigIntegerField(_("prerequisite job ID"))
    position = models.IntegerField(_("position"))
    allow_failure = models.BooleanField(_("allow failure"), null=True, blank=True)

    class Meta:
        required_db_vendor = "postgresql"
        verbose_name = _("prerequisite")
        verbose_name_plural = _("prerequisites")
        indexes = [
            # The condition is always true. It keeps a search by job_id alone from reading this whole index.
            models.Index(
                fields=["depends_on_id", "job_id"],
                name="pgqueue_prereq_depends_on",
                condition=models.Q(depends_on_id__isnull=False),
            )
        ]

    def __str__(self) -> str:
        return f"job {self.job_id} depends on job {self.depends_on_id}"


def forget_done_jobs(jobs: models.QuerySet[Any], *, using: str) -> None:
    """Keep the deletion of the done ones among `jobs` from counting as a failure where no result is needed."""
    if jobs.query.where.contains_over_clause:  # A further filter would change what a window function ranks.
        jobs = jobs.model._base_manager.filter(pk__in=jobs.values("pk"))
    done = jobs.filter(state=State.DONE, has_dependents=True).order_by()
    is_unneeded = models.Q(position__lt=RETURNED_BY_POSITION) | models.Q(position__lt=0, allow_failure=True)
    unneeded = Prerequisite.objects.using(using).filter(is_unneeded).exclude(position=RETURNED_BY_POSITION)
    # With a subquery, the planner could read every pruned dependency.
    for batch in batched(done.using(using).values_list("pk", flat=True), 10_000, strict=False):
        unneeded.filter(depends_on_id__in=batch).delete()
