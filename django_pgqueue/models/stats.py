"""Models for the per-minute job statistics that `monitoring.stats` writes and reads."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from ..constants import MAX_QUEUE_NAME, MAX_TASK_PATH
from .fields import IntegerArrayField


class JobStats(models.Model):
    """Job counts and durations for one task, queue and minute, summed over all workers and kept for two days.

    If the reply to a worker's commit is lost, the worker saves that batch of statistics again, so it may count twice.

    Attributes:
        reclaimed: The number of claims of jobs whose lease had expired during an attempt. They count in `claimed`.
        released: The number of jobs returned to the queue without using an attempt.
        rejected: The number of attempts whose outcome was discarded because the worker had lost the lease.
        wait_max: The longest wait time in seconds.
        run_max: The longest run time in seconds.
        wait_histogram: Job counts by wait time. The bucket boundaries are `monitoring.stats.DURATION_BOUNDS`.
        run_histogram: Attempt counts by run time, with the same buckets.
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
    wait_max = models.FloatField(_("longest wait"), default=0.0, db_default=0.0)
    run_max = models.FloatField(_("longest run"), default=0.0, db_default=0.0)
    wait_histogram = IntegerArrayField(_("wait histogram"), default=list, blank=True)
    run_histogram = IntegerArrayField(_("run histogram"), default=list, blank=True)

    class Meta:
        required_db_vendor = "postgresql"
        verbose_name = _("job statistics")
        verbose_name_plural = _("job statistics")

    def __str__(self) -> str:
        minute = self.minute and f"{self.minute:%Y-%m-%d %H:%M}"  # Deleting a row clears its primary key.
        return f"{minute} {self.queue} {self.task}"
