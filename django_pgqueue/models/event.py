"""The `Event` model, which records changes to jobs for the job history."""

from django.db import models
from django.db.models import Case, Exists, OuterRef, Subquery, When
from django.db.models.functions import Now
from django.utils.translation import gettext_lazy as _

from ..constants import EventKind, State
from .failure import Failure

# Each of these events ends a series of postponements, because the job has started or was told to run again.
POSTPONEMENT_END_EVENTS = (
    EventKind.RELEASED,
    EventKind.SNOOZED,
    EventKind.CONFLICT,
    EventKind.LEASE_REVOKED,
    EventKind.RETRIED,
    EventKind.RUN_NOW,
)


class Event(models.Model):
    """An entry in a job's history, such as being returned to the queue, postponed or manually retried.

    Failed attempts and writes rejected after a lost lease are stored in `Failure` and `Rejection`.

    Attributes:
        job_id: The job's ID. It is not a foreign key, so the event remains after the job is deleted. It is
            negative in the rows that keep an admin form from acting twice, and 0 in those of `operations.changes`.
        generation: The job's generation at the time of the event.
        actor: The worker or user that made the change.
        previous_state: The job's state before an operation, such as a retry or a cancellation, changed the
            job. An UNKNOWN_TASK event has one if the job was set aside, and a SNOOZED event if the job waits for
            an answer. Empty for all other events.
        note: Details for people to read. The wording may change, so code must not depend on it.
    """

    id = models.BigAutoField(_("id"), primary_key=True)
    job_id = models.BigIntegerField(_("job id"))
    generation = models.BigIntegerField(_("generation"))
    created_at = models.DateTimeField(_("created at"), db_default=Now())
    kind = models.CharField(_("kind"), max_length=20, choices=EventKind)
    previous_state = models.CharField(
        _("previous state"), max_length=10, choices=State, blank=True, default="", db_default=""
    )
    actor = models.TextField(_("actor"), blank=True)
    note = models.TextField(_("note"), blank=True)

    class Meta:
        required_db_vendor = "postgresql"
        verbose_name = _("event")
        verbose_name_plural = _("events")
        # Including the ID lets the admin read a job's newest events without sorting all of them.
        indexes = [models.Index(fields=["job_id", "id"], name="pgqueue_event_job")]

    def __str__(self) -> str:
        text = _("job %(job)s, generation %(generation)s: %(kind)s")
        return text % {"job": self.job_id, "generation": self.generation, "kind": self.get_kind_display()}

    @property
    def is_wait(self) -> bool:
        """Whether the job was suspended in order to wait for an answer."""
        return self.kind == EventKind.SNOOZED and bool(self.previous_state)


def select_postponement(value: models.Expression | models.F) -> Subquery:
    """Return an expression for a query on unfinished jobs that reads `value` from each job's UNKNOWN_TASK event.

    A series of postponements has one event, with the time of the first and the error of the latest. The expression
    is NULL if there is no such event, or if the job has since run or been retried.
    """
    failed_since = Failure.objects.filter(job_id=OuterRef("job_id"), generation__gt=OuterRef("generation"))
    events = Event.objects.filter(
        # With an equality, the planner could scan the primary key instead of the index pgqueue_event_job.
        job_id__gte=OuterRef("pk"),
        job_id__lte=OuterRef("pk"),
        kind__in=[EventKind.UNKNOWN_TASK, *POSTPONEMENT_END_EVENTS],
        created_at__gte=OuterRef("enqueued_at"),  # Ignore the events of an earlier job with the same ID.
    )
    value_if_current = Case(When(~Exists(failed_since), kind=EventKind.UNKNOWN_TASK, then=value))
    return Subquery(events.order_by("-job_id", "-id").values_list(value_if_current)[:1])
