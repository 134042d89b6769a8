"""The ledger of refused writes."""

from __future__ import annotations

from django.db import models
from django.db.models.functions import Now
from django.utils.translation import gettext_lazy as _

from ..constants import Action, State, Verdict
from .querysets import RejectionQuerySet


class Rejection(models.Model):
    """One write that was refused because its writer no longer owned the job.

    `job_id` has no constraint: the record outlives a deleted job. `current_generation`, `seen_claimed_at`, `seen_state`
    and `seen_lease_until` are what the row said when the write was refused (empty if it was gone); `claimed_at` is the
    time of the writer's own claim, which tells two claims of one generation apart; `late_by` is how long after the
    loss the write came, where the row still tells.
    """

    id = models.BigAutoField(_("id"), primary_key=True)
    job_id = models.BigIntegerField(_("job id"), db_index=True)
    generation = models.BigIntegerField(_("generation"))
    current_generation = models.BigIntegerField(_("current generation"), null=True, blank=True)
    claimed_at = models.DateTimeField(_("claimed at"), null=True, blank=True)
    seen_claimed_at = models.DateTimeField(_("seen claimed at"), null=True, blank=True)
    at = models.DateTimeField(_("at"), db_default=Now())
    seen_lease_until = models.DateTimeField(_("seen lease until"), null=True, blank=True)
    late_by = models.DurationField(_("late by"), null=True, blank=True)
    action = models.CharField(_("action"), max_length=20, choices=Action)
    verdict = models.CharField(_("verdict"), max_length=20, choices=Verdict)
    seen_state = models.CharField(_("seen state"), max_length=10, choices=State, blank=True)
    worker = models.TextField(_("worker"), blank=True)

    objects = RejectionQuerySet.as_manager()

    class Meta:
        required_db_vendor = "postgresql"
        verbose_name = _("rejection")
        verbose_name_plural = _("rejections")

    def __str__(self) -> str:
        text = _("%(action)s of job %(job)s by generation %(generation)s: %(verdict)s")
        words = {"action": self.get_action_display(), "verdict": self.get_verdict_display()}
        return text % {**words, "job": self.job_id, "generation": self.generation}
