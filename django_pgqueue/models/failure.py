"""The `Failure` model, which records failed attempts."""

from django.db import models
from django.db.models.functions import Now
from django.utils.translation import gettext_lazy as _

from ..constants import MAX_TASK_PATH, FailureKind
from .job import Job

# The order of a job's failures. With a plain `id`, stale statistics can make the planner read the whole primary key.
OLDEST_FIRST = models.F("id") + 0


class Failure(models.Model):
    """A failed attempt of a job, with the reason and any traceback.

    Attributes:
        generation: The job's generation during the attempt.
        claimed_at: When the job was claimed for the attempt.
        lease_expired_at: When the lease expired, if `kind` is `lease_expired`. `created_at` is the later time
            at which a worker found the expired lease.
        will_retry: Whether the job was due to be retried automatically after this attempt.
        task: A copy of `Job.task`, so that failures can be grouped by task without a join.
        log: The last lines that the attempt logged, which are not redacted.
    """

    id = models.BigAutoField(_("id"), primary_key=True)
    job = models.ForeignKey(Job, verbose_name=_("job"), on_delete=models.CASCADE, related_name="failures")
    generation = models.BigIntegerField(_("generation"))
    claimed_at = models.DateTimeField(_("claimed at"), null=True, blank=True)
    created_at = models.DateTimeField(_("created at"), db_default=Now())
    lease_expired_at = models.DateTimeField(_("lease expired at"), null=True, blank=True)
    will_retry = models.BooleanField(_("will retry"), default=False, db_default=False)
    kind = models.CharField(_("kind"), max_length=20, choices=FailureKind)
    task = models.CharField(_("task"), max_length=MAX_TASK_PATH, blank=True, default="", db_default="")
    worker = models.TextField(_("worker"), blank=True)
    exception_class = models.TextField(_("exception class"), blank=True)
    message = models.TextField(_("message"), blank=True)
    traceback = models.TextField(_("traceback"), blank=True)
    log = models.TextField(_("log"), blank=True, default="", db_default="")

    class Meta:
        required_db_vendor = "postgresql"
        verbose_name = _("failure")
        verbose_name_plural = _("failures")

    def __str__(self) -> str:
        text = _("job %(job)s, generation %(generation)s: %(kind)s")
        return text % {"job": self.job_id, "generation": self.generation, "kind": self.get_kind_display()}


def match_last_failure(condition: models.Q) -> models.Exists:
    """Return a filter for the jobs whose latest failure meets a condition."""
    same_job = Failure.objects.filter(job_id=models.OuterRef("job_id"))
    latest_id = same_job.order_by(OLDEST_FIRST.desc()).values("pk")[:1]
    return models.Exists(
        Failure.objects.filter(condition, job_id=models.OuterRef("pk"), pk=models.Subquery(latest_id))
    )
