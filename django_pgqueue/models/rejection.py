"""The `Rejection` model, which records rejected completions and other rejected writes."""

from django.db import models
from django.db.models.functions import Now
from django.utils.translation import gettext_lazy as _

from ..constants import JobWriteKind, State, Verdict
from .querysets import RejectionQuerySet


class Rejection(models.Model):
    """A write that was rejected because the worker no longer held the job's lease.

    `current_generation` and the `seen_*` fields are copied from the job at the time of the rejection. They are empty
    if the job had been deleted.

    Attributes:
        job_id: The job's ID. It is not a foreign key, so the rejection remains after the job is deleted.
        generation: The job's generation when this worker claimed the job.
        claimed_at: When the worker claimed the job. It identifies the claim if a failover reuses a generation.
        late_by: The time between the loss of the lease and the write, if known.
        action: The kind of write.
        verdict: The reason for the rejection.
    """

    id = models.BigAutoField(_("id"), primary_key=True)
    job_id = models.BigIntegerField(_("job id"), db_index=True)
    generation = models.BigIntegerField(_("generation"))
    current_generation = models.BigIntegerField(_("current generation"), null=True, blank=True)
    claimed_at = models.DateTimeField(_("claimed at"), null=True, blank=True)
    seen_claimed_at = models.DateTimeField(_("claim time at rejection"), null=True, blank=True)
    created_at = models.DateTimeField(_("created at"), db_default=Now())
    seen_lease_until = models.DateTimeField(_("lease expiry at rejection"), null=True, blank=True)
    late_by = models.DurationField(_("late by"), null=True, blank=True)
    action = models.CharField(_("action"), max_length=20, choices=JobWriteKind)
    verdict = models.CharField(_("verdict"), max_length=20, choices=Verdict)
    seen_state = models.CharField(_("job state at rejection"), max_length=10, choices=State, blank=True)
    worker = models.TextField(_("worker"), blank=True)

    objects = RejectionQuerySet.as_manager()

    class Meta:
        required_db_vendor = "postgresql"
        verbose_name = _("rejection")
        verbose_name_plural = _("rejections")

    def __str__(self) -> str:
        text = _("%(action)s of job %(job)s by generation %(generation)s: %(verdict)s")
        labels = {"action": self.get_action_display(), "verdict": self.get_verdict_display()}
        return text % {**labels, "job": self.job_id, "generation": self.generation}
