"""The `Prerequisite` model, which stores the dependencies between the jobs of a workflow."""

from __future__ import annotations

from django.db import models
from django.utils.translation import gettext_lazy as _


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
