"""A periodic rule: which task, with what, and when."""

from __future__ import annotations

from django.db import models
from django.db.models import Q, Value
from django.utils.translation import gettext_lazy as _

from ..constants import (
    MAX_QUEUE_NAME,
    MAX_RULE,
    MAX_SCHEDULE_NAME,
    MAX_TASK_PATH,
    MAX_TIME_ZONE,
    CatchUp,
    Overlap,
)
from .fields import ReadableJSONField
from .job import empty_payload


class Schedule(models.Model):
    """A rule makes a job of its task for each slot, a nominal time.

    `next_slot` is the next one that is due; NULL until a worker has worked it out, by the database's clock: so whoever
    changes the rule or enables the schedule sets it to NULL, and nothing fires early. `declared` is what the code said
    of a schedule of its own at the last sync, empty once it has left the code, and NULL for a schedule made by people.
    """

    id = models.BigAutoField(_("id"), primary_key=True)
    name = models.CharField(_("name"), max_length=MAX_SCHEDULE_NAME, unique=True)
    task = models.CharField(_("task"), max_length=MAX_TASK_PATH, help_text=_("Dotted path of the task."))
    arguments = ReadableJSONField(
        _("arguments"),
        default=empty_payload,
        db_default=Value({"args": [], "kwargs": {}}, models.JSONField()),
        blank=True,
    )
    rule = models.CharField(
        _("rule"),
        max_length=MAX_RULE,
        help_text=_("As cron has it: 0 3 * * *. Or an interval: every 15 minutes."),
    )
    time_zone = models.CharField(
        _("time zone"),
        max_length=MAX_TIME_ZONE,
        blank=True,
        default="",
        db_default="",
        help_text=_("As Europe/Berlin; empty is TIME_ZONE."),
    )
    queue = models.CharField(
        _("queue"),
        max_length=MAX_QUEUE_NAME,
        blank=True,
        default="",
        db_default="",
        help_text=_("Empty is the task's own."),
    )
    enabled = models.BooleanField(_("enabled"), default=True, db_default=True)
    catch_up = models.CharField(
        _("catch up"),
        max_length=10,
        choices=CatchUp,
        default=CatchUp.ONE,
        db_default=CatchUp.ONE,
        help_text=_("Of the slots that passed while no worker ran: none, the last one, or all."),
    )
    overlap = models.CharField(
        _("overlap"),
        max_length=10,
        choices=Overlap,
        default=Overlap.ALLOW,
        db_default=Overlap.ALLOW,
        help_text=_("Whether a slot is skipped while the last job has not ended."),
    )
    next_slot = models.DateTimeField(_("next slot"), null=True, blank=True, editable=False)
    last_slot = models.DateTimeField(_("last slot"), null=True, blank=True, editable=False)
    last_job_id = models.BigIntegerField(_("last job id"), null=True, blank=True, editable=False)
    error = models.TextField(_("error"), blank=True, default="", db_default="", editable=False)
    declared = models.JSONField(_("declared"), null=True, blank=True, editable=False)

    class Meta:
        required_db_vendor = "postgresql"
        verbose_name = _("schedule")
        verbose_name_plural = _("schedules")
        indexes = [models.Index(fields=["next_slot"], name="pgqueue_schedule_due", condition=Q(enabled=True))]
        permissions = [("run_schedule", "Can run schedule now")]

    def __str__(self) -> str:
        return self.name
