"""The `Worker` model, which lists worker processes for monitoring and drain requests."""

from django.db import models
from django.db.models import Value
from django.db.models.functions import Now
from django.utils.translation import gettext_lazy as _

from .fields import TextArrayField


class Worker(models.Model):
    """A record of a worker process, used for monitoring and for asking the worker to shut down.

    Job ownership never depends on this table. Recovery uses it only to find a stalled worker that holds locks.

    Attributes:
        lease: The worker's own lease duration, several heartbeats long.
        max_silence: The time without a heartbeat after which other workers may end the worker's transactions.
        running: The jobs that occupy a slot.
        prefetched: The claimed jobs that wait for a slot.
        memory_mb: The memory of the worker and the children of its process pool. Shared pages count once.
        child_memory_mb: The resident memory of the largest child, or None if the worker has no children.
        max_memory_mb: The worker's `--max-memory`, which a process pool applies to each child.
        unknown_tasks: The tasks with waiting jobs that the worker has failed to import.
        schedules: The versions of the schedules that the worker's code declares, or None until it has reported them.
    """

    id = models.CharField(_("id"), max_length=200, primary_key=True)
    host = models.TextField(_("host"))
    pid = models.IntegerField(_("pid"))
    queues = TextArrayField(_("queues"), default=list, blank=True)
    excluded = TextArrayField(_("excluded queues"), default=list, db_default=Value("{}"), blank=True)
    concurrency = models.IntegerField(_("concurrency"))
    started_at = models.DateTimeField(_("started at"), db_default=Now())
    seen_at = models.DateTimeField(_("last seen at"), db_default=Now())
    lease = models.DurationField(_("lease"), null=True, blank=True)
    max_silence = models.DurationField(_("maximum silence"), null=True, blank=True)
    running = models.IntegerField(_("running"), default=0, db_default=0)
    prefetched = models.IntegerField(_("prefetched"), default=0, db_default=0)
    pool = models.TextField(_("pool"), blank=True, default="", db_default="")
    version = models.TextField(_("version"), blank=True, default="", db_default="")
    memory_mb = models.IntegerField(_("memory"), null=True, blank=True)
    child_memory_mb = models.IntegerField(_("largest child"), null=True, blank=True)
    max_memory_mb = models.IntegerField(_("memory limit"), null=True, blank=True)
    draining = models.BooleanField(_("draining"), default=False, db_default=False)
    # The worker checks for a drain request each time it updates this row.
    drain_requested_at = models.DateTimeField(_("drain requested at"), null=True, blank=True)
    drain_requested_by = models.TextField(_("drain requested by"), blank=True, default="", db_default="")
    unknown_tasks = TextArrayField(_("unknown tasks"), default=list, db_default=Value("{}"), blank=True)
    schedules = models.JSONField(_("schedules"), null=True, blank=True, editable=False)

    class Meta:
        required_db_vendor = "postgresql"
        verbose_name = _("worker")
        verbose_name_plural = _("workers")
        permissions = [("drain_worker", "Can drain worker")]

    def __str__(self) -> str:
        return str(self.pk)
