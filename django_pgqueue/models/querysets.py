"""Querysets and database expressions used by the queue's models."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Self

from django.db.models import (
    BigIntegerField,
    DateTimeField,
    F,
    Func,
    OuterRef,
    Q,
    QuerySet,
    SmallIntegerField,
    Subquery,
    Value,
)
from django.db.models.functions import Now

from ..constants import LAST_GENERATION, LIVE_STATES, Action, State

if TYPE_CHECKING:
    from . import Job  # noqa: F401 - named in the base class of JobQuerySet


class Negated(Func):
    """`-expression`, as the claim index orders by priority: higher first, in one direction with the id."""

    template = "(-%(expressions)s)"
    arity = 1
    output_field = SmallIntegerField()


class ClockTimestamp(Func):
    """The database's clock now, where Django's `Now()` is the start of the statement."""

    template = "clock_timestamp()"
    output_field = DateTimeField()


class Microseconds(Func):
    """An instant given in whole microseconds since 1970, as a lease carries the time of its claim."""

    template = "('epoch'::timestamptz + %(expressions)s * interval '1 microsecond')"
    output_field = DateTimeField()

    def __init__(self, microseconds: int) -> None:
        super().__init__(Value(microseconds, BigIntegerField()))


# Of a Queue: no job of it is to begin, by the database's clock.
IS_PAUSED = Q(paused_at__isnull=False) & (Q(resume_at__isnull=True) | Q(resume_at__gt=Now()))


class JobQuerySet(QuerySet["Job"]):
    """Jobs by where they are in their life. Times are compared with the database's clock only."""

    def ready(self) -> Self:
        """Jobs that a worker may claim."""
        return self.filter(state=State.READY)

    def running(self) -> Self:
        """Jobs under a lease, expired or not."""
        return self.filter(state=State.RUNNING)

    def expired(self) -> Self:
        """Running jobs whose lease has expired."""
        return self.running().filter(lease_until__lt=Now())

    def live(self) -> Self:
        """Jobs that have not ended."""
        return self.filter(state__in=LIVE_STATES)

    def holding(self, task: str, unique_key: str) -> Self:
        """The live job of the task that holds a unique key, as the index on it says."""
        counts = Q(unique_until_start__isnull=True) | Q(started_at__isnull=True)
        return self.live().filter(counts, task=task, unique_key=unique_key)

    def claimed_as(self, lease: Any) -> Self:
        """The job of `lease`, if that was its last claim; it may have ended it."""
        claimed_at = Microseconds(lease.claimed)
        return self.filter(pk=lease.job_id, generation=lease.generation, last_attempted_at=claimed_at)

    def held_by(self, lease: Any) -> Self:
        """The job of `lease`, if that claim still owns it."""
        return self.claimed_as(lease).running()

    def unexpired(self) -> Self:
        """Jobs whose lease has not expired at this very moment, also late in a transaction."""
        return self.filter(lease_until__gt=ClockTimestamp())

    def claimable(self) -> Self:
        """Return the jobs that a claim may take, in the order of the index pgqueue_job_ready."""
        # A ready job fails these conditions only if its row was edited by hand.
        jobs = self.ready().filter(run_after__lte=Now(), generation__lt=LAST_GENERATION)
        return jobs.order_by(Negated("priority"), "id")


def count_of(queryset: QuerySet[Any]) -> Subquery:
    """Return a subquery that counts the rows of `queryset`, without joining them."""
    counted = queryset.order_by().annotate(_count=Func(F("pk"), function="count")).values("_count")
    return Subquery(counted)


class RejectionQuerySet(QuerySet[Any]):
    """Refused writes."""

    def endings(self) -> Self:
        """Refused attempts to end a job: its rejected completions and failures."""
        return self.filter(action__in=(Action.COMPLETE, Action.FAIL))

    def of_outer_job(self) -> Self:
        """Rejections of the job of an outer query, not of an earlier one of its id."""
        return self.filter(job_id=OuterRef("pk"), at__gte=OuterRef("enqueued_at"))


RUNNING_HAS_LEASE = (Q(state=State.RUNNING) & Q(lease_until__isnull=False)) | (
    ~Q(state=State.RUNNING) & Q(lease_until__isnull=True)
)
