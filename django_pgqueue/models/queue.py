"""The `Queue` model, which stores pauses and per-queue concurrency limits."""

from django.db import models
from django.db.models import Q
from django.utils.translation import gettext_lazy as _

from ..constants import ALL_QUEUES, MAX_ACTOR, MAX_QUEUE_NAME


class Queue(models.Model):
    """The pause state and concurrency limit of a queue.

    A queue needs no row until it is paused or limited. Pausing the row named `*` pauses all queues.
    """

    name = models.CharField(_("name"), max_length=MAX_QUEUE_NAME, primary_key=True)
    paused_at = models.DateTimeField(_("paused at"), null=True, blank=True)
    resume_at = models.DateTimeField(_("resume at"), null=True, blank=True)
    paused_by = models.CharField(_("paused by"), max_length=MAX_ACTOR, blank=True, default="", db_default="")
    concurrency = models.IntegerField(
        _("concurrency"),
        null=True,
        blank=True,
        help_text=_("The maximum number of running jobs in this queue, across all workers."),
    )

    class Meta:
        required_db_vendor = "postgresql"
        verbose_name = _("queue")
        verbose_name_plural = _("queues")
        constraints = [
            models.CheckConstraint(
                name="pgqueue_queue_concurrency",
                condition=Q(concurrency__isnull=True) | Q(concurrency__gte=1),
            )
        ]

    def __str__(self) -> str:
        return str(_("all queues") if self.name == ALL_QUEUES else self.name)
