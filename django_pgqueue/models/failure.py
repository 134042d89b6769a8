"""The record of a failed attempt."""

from __future__ import annotations

from django.db import models
from django.db.models.functions import Now
from django.utils.translation import gettext_lazy as _

from ..constants import MAX_TASK_PATH, Kind
from .job import Job


class Failure(models.Model):
    """One attempt that failed, and why. `claimed_at` is the time of its claim, `task` the job's own."""

    id = models.BigAutoField(_("id"), primary_key=True)
    job = models.ForeignKey(Job, verbose_name=_("job"), on_delete=models.CASCADE, related_name="failures")
    generation = models.BigIntegerField(_("generation"))
    claimed_at = models.DateTimeField(_("claimed at"), null=True, blank=True)
    at = models.DateTimeField(_("at"), db_default=Now())
    kind = models.CharField(_("kind"), max_length=20, choices=Kind)
    task = models.CharField(_("task"), max_length=MAX_TASK_PATH, blank=True, default="", db_default="")
    worker = models.TextField(_("worker"), blank=True)
    exception_class = models.TextField(_("exception class"), blank=True)
    message = models.TextField(_("message"), blank=True)
    traceback = models.TextField(_("traceback"), blank=True)

    class Meta:
        required_db_vendor = "postgresql"
        verbose_name = _("failure")
        verbose_name_plural = _("failures")

    def __str__(self) -> str:
        text = _("job %(job)s, generation %(generation)s: %(what)s")
        return text % {"job": self.job_id, "generation": self.generation, "what": self.get_kind_display()}
