"""List filters for the queue's model admins, which avoid counting or scanning a whole table."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from typing import Any

from django.contrib import admin
from django.contrib.admin.options import IncorrectLookupParameters
from django.contrib.admin.views.main import ChangeList
from django.db import connections
from django.db.models import Case, Q, QuerySet, When
from django.db.models.functions import Now
from django.http import HttpRequest
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from ..constants import WAITING_STATES, State, parse_id
from ..db.routing import queue_database
from ..jobs.claim import READY_QUEUES
from ..monitoring.status import configured_queues

BEFORE_PARAM = "before"
HOUR, DAY, WEEK = timedelta(hours=1), timedelta(days=1), timedelta(days=7)
# Spans of time as addresses name them, with what the pages say.
PERIODS = {"1h": (HOUR, _("1 hour")), "24h": (DAY, _("24 hours")), "7d": (WEEK, _("7 days"))}
# Of the newest rows the words are offered by the filters that know no others.
SAMPLED_ROWS, MAX_CHOICES = 1_000, 100


class ChoiceFilter(admin.SimpleListFilter):
    """A choice among words known without asking the table. Choosing one starts again at the newest rows.

    `column` is what has the word, if it is not named as the address names it.
    """

    column = ""

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the rows with the chosen word. Raises IncorrectLookupParameters for what no text can hold."""
        value: Any = self.value()
        if value and "\x00" in value:
            raise IncorrectLookupParameters(f"{self.parameter_name} contains a NUL character")
        return queryset.filter(Q(**{self.column or str(self.parameter_name): value})) if value else queryset

    def choices(self, changelist: ChangeList) -> Iterator[Any]:
        """Yield the choices, without the mark where an older list began."""
        yield {
            "selected": not self.value(),
            "query_string": changelist.get_query_string(remove=[str(self.parameter_name), BEFORE_PARAM]),
            "display": gettext("All"),
        }
        name = str(self.parameter_name)
        for value, label in self.lookup_choices:
            yield {
                "selected": self.value() == str(value),
                "query_string": changelist.get_query_string({name: value}, remove=[BEFORE_PARAM]),
                "display": label,
            }


class RecentValuesFilter(ChoiceFilter):
    """By a word that the newest rows have, or one that a link or the address names.

    DISTINCT over the table would read it whole. One query serves all such filters of a list.
    """

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        """Return the words, at most MOST_WORDS and the chosen one."""
        selected: set[Any] = {self.value()} if self.value() else set()
        values = sorted(self.values(request, model_admin) - {""})[:MAX_CHOICES]
        return [(value, value) for value in sorted({*values, *selected})]

    def values(self, request: HttpRequest, model_admin: Any) -> set[str]:
        """Return what the newest rows have in the column."""
        filter_classes = [cls for cls in model_admin.list_filter if isinstance(cls, type)]
        columns = [str(cls.parameter_name) for cls in filter_classes if issubclass(cls, RecentValuesFilter)]
        rows = getattr(request, "pgqueue_newest", None)
        if rows is None:
            newest = model_admin.model.objects.using(queue_database()).order_by("-pk")
            rows = list(newest.values_list(*columns)[:SAMPLED_ROWS])
            request.pgqueue_newest = rows  # type: ignore[attr-defined]
        index = columns.index(str(self.parameter_name))
        return {row[index] for row in rows}


class TaskFilter(RecentValuesFilter):
    """By task."""

    title = _("task")
    parameter_name = "task"


class PeriodFilter(ChoiceFilter):
    """The records of the last hour, day or week."""

    title = _("when")
    parameter_name = "over"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        """Return the spans."""
        return [(name, text) for name, (_span, text) in PERIODS.items()]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the records that are no older, by the database's clock."""
        if self.value() not in PERIODS:
            return queryset
        return queryset.filter(created_at__gt=Now() - PERIODS[str(self.value())][0])


class IdFilter(ChoiceFilter):
    """A number that comes from a link; it offers nothing until there is one."""

    def get_id(self) -> int | None:
        """Return the number. Raises IncorrectLookupParameters if it is not one."""
        value = self.value()
        if value is None:
            return None
        pk = parse_id(str(value).strip())
        if pk is None:
            raise IncorrectLookupParameters(f"{self.parameter_name} must be an id, not {value[:50]!r}")
        return pk

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        """Return the number in use."""
        value = self.value()
        return [] if value is None else [(value, f"#{value}")]


class JobFilter(IdFilter):
    """The rows of one job."""

    title = _("job")
    parameter_name = "job"

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the rows of the job."""
        pk = self.get_id()
        return queryset if pk is None else queryset.filter(job_id=pk)


class BeforeIdFilter(IdFilter):
    """Where a list of older rows begins."""

    title = _("rows before")
    parameter_name = BEFORE_PARAM

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the rows before the number."""
        pk = self.get_id()
        return queryset if pk is None else queryset.filter(pk__lt=pk)


class StateFilter(ChoiceFilter):
    """By state, with the running jobs whose lease has expired as a choice of their own."""

    title = _("state")
    parameter_name = "state"
    expired = "expired"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        """Return the states."""
        return [*State.choices, (self.expired, _("running, lease expired"))]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the jobs in the chosen state."""
        if self.value() == self.expired:
            return queryset.expired()  # type: ignore[attr-defined, no-any-return]
        return super().queryset(request, queryset)


class QueueFilter(RecentValuesFilter):
    """By queue: the names in TASKS, of ready jobs (one index probe per name) and of the newest jobs."""

    title = _("queue")
    parameter_name = "queue"

    def values(self, request: HttpRequest, model_admin: Any) -> set[str]:
        """Return the names."""
        return super().values(request, model_admin) | configured_queues() | self._get_ready_queue_names()

    def _get_ready_queue_names(self) -> set[str]:
        with connections[queue_database()].cursor() as cursor:
            cursor.execute(f"{READY_QUEUES} LIMIT %s", [MAX_CHOICES])
            return {name for (name,) in cursor.fetchall()}


class LimitFilter(ChoiceFilter):
    """The jobs of one limit; it offers nothing until there is one, which comes from a link."""

    title = _("limit")
    parameter_name = "limit_key"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        """Return the key in use."""
        value = self.value()
        return [(value, value)] if value else []


class WorkerFilter(ChoiceFilter):
    """The jobs that one worker runs now; it offers nothing until there is one, which comes from a link."""

    title = _("running on")
    parameter_name = "worker"
    column = "last_worker"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        """Return the worker in use."""
        value = self.value()
        return [(value, value)] if value else []

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the running jobs whose newest claim is the worker's."""
        return super().queryset(request, queryset.filter(state=State.RUNNING) if self.value() else queryset)


class AgeFilter(ChoiceFilter):
    """By what the column of this name says: since when a job has waited or run, or how long ago it ended."""

    title = _("age")
    parameter_name = "age"
    since = Case(
        When(state__in=WAITING_STATES, then="run_after"),
        When(state=State.RUNNING, then="last_attempted_at"),
        default="finished_at",
    )

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        """Return both sides of each span."""
        younger = [
            (name, gettext("up to %(time)s") % {"time": text}) for name, (_span, text) in PERIODS.items()
        ]
        older = [
            (f"over-{name}", gettext("over %(time)s") % {"time": text})
            for name, (_span, text) in PERIODS.items()
        ]
        return younger + older

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the jobs of this age, by the database's clock; what is due later has none."""
        value = str(self.value() or "")
        if value.removeprefix("over-") not in PERIODS:
            return queryset
        limit = Now() - PERIODS[value.removeprefix("over-")][0]
        is_older = value.startswith("over-")
        condition = Q(since__lt=limit) if is_older else Q(since__range=(limit, Now()))
        filtered: QuerySet[Any] = queryset.alias(since=self.since).filter(condition)
        return filtered


class MultipleClaimsFilter(ChoiceFilter):
    """The jobs that were claimed again, for whatever reason."""

    title = _("ran")
    parameter_name = "ran"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        """Return the one question."""
        return [("more-than-once", _("more than once"))]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the jobs of a second generation or a later one."""
        return queryset.filter(generation__gt=1) if self.value() else queryset
