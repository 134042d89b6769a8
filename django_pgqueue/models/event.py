"""What happened to a job between its claims."""

from __future__ import annotations

from django.db import models
from django.db.models.functions import Now
from django.utils.translation import gettext_lazy as _

from ..constants import Happening


class Event(models.Model):
    """One thing that happened to a job and was neither a failure nor a rejection: why it was claimed again.

    `job_id` has no constraint: the record outlives a deleted job. `generation` is the job's at that time, `by` the
    worker or the person who did it.
    """

    id = models.BigAutoField(_("id"), primary_key=True)
    job_id = models.BigIntegerField(_("job id"))
    generation = models.BigIntegerField(_("generation"))
    at = models.DateTimeField(_("at"), db_default=Now())
    what = models.CharField(_("what"), max_length=20, choices=Happening)
    by = models.TextField(_("by"), blank=True)
    note = models.TextField(_("note"), blank=True)

    class Meta:
        required_db_vendor = "postgresql"
        verbose_name = _("event")
        verbose_name_plural = _("events")
        # With the id: a job that snoozes for weeks has many, and its page shows the newest.
        indexes = [models.Index(fields=["job_id", "id"], name="pgqueue_event_job")]

    def __str__(self) -> str:
        text = _("job %(job)s, generation %(generation)s: %(what)s")
        return text % {"job": self.job_id, "generation": self.generation, "what": self.get_what_display()}
