"""What workers have done, minute by minute."""

from __future__ import annotations

from django.db import models
from django.db.models.functions import Now
from django.utils.translation import gettext_lazy as _

from ..constants import MAX_QUEUE_NAME, MAX_TASK_PATH
from .fields import IntegerArrayField


class Minute(models.Model):
    """The claims, and the ends of attempts, of one task in one queue that all workers wrote in one minute.

    Kept for two days. `waits` and `runs` are histograms: how many jobs waited, and attempts ran, for how long; the
    bounds are `monitoring.stats.BOUNDS`. `released` counts what was given back with its attempt, `rejected`
    attempts that no
    longer owned their job at their end, `reclaimed` those of the claims that took an expired job over.
    """

    pk = models.CompositePrimaryKey("minute", "queue", "task")
    minute = models.DateTimeField(_("minute"))
    queue = models.CharField(_("queue"), max_length=MAX_QUEUE_NAME)
    task = models.CharField(_("task"), max_length=MAX_TASK_PATH)
    claimed = models.BigIntegerField(_("claimed"), default=0, db_default=0)
    reclaimed = models.BigIntegerField(_("reclaimed"), default=0, db_default=0)
    done = models.BigIntegerField(_("done"), default=0, db_default=0)
    failed = models.BigIntegerField(_("failed"), default=0, db_default=0)
    cancelled = models.BigIntegerField(_("cancelled"), default=0, db_default=0)
    retried = models.BigIntegerField(_("retried"), default=0, db_default=0)
    released = models.BigIntegerField(_("released"), default=0, db_default=0)
    rejected = models.BigIntegerField(_("rejected"), default=0, db_default=0)
    wait_seconds = models.FloatField(_("wait seconds"), default=0.0, db_default=0.0)
    run_seconds = models.FloatField(_("run seconds"), default=0.0, db_default=0.0)
    waits = IntegerArrayField(_("waits"), default=list, blank=True)
    runs = IntegerArrayField(_("runs"), default=list, blank=True)

    class Meta:
        required_db_vendor = "postgresql"
        verbose_name = _("minute")
        verbose_name_plural = _("minutes")

    def __str__(self) -> str:
        return f"{self.minute:%Y-%m-%d %H:%M} {self.queue} {self.task}"


class Flush(models.Model):
    """The last numbers of a worker that were added to `Minute`: what is sent again is not added again."""

    worker = models.CharField(_("worker"), max_length=200, primary_key=True)
    sequence = models.BigIntegerField(_("sequence"))
    at = models.DateTimeField(_("at"), db_default=Now())

    class Meta:
        required_db_vendor = "postgresql"
        verbose_name = _("flush")
        verbose_name_plural = _("flushes")

    def __str__(self) -> str:
        return f"{self.worker}: {self.sequence}"
