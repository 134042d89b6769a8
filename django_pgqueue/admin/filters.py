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

BEFORE = "before"
HOUR, DAY, WEEK = timedelta(hours=1), timedelta(days=1), timedelta(days=7)
# Spans of time as addresses name them, with what the pages say.
SPANS = {"1h": (HOUR, _("1 hour")), "24h": (DAY, _("24 hours")), "7d": (WEEK, _("7 days"))}
# Of the newest rows the words are offered by the filters that know no others.
NEWEST, MOST_WORDS = 1_000, 100


class WordFilter(admin.SimpleListFilter):
    """A choice among words known without asking the table. Choosing one starts again at the newest rows.

    `column` is what has the word, if it is not named as the address names it.
    """

    column = ""

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the rows with the chosen word. Raises IncorrectLookupParameters for what no text can hold."""
        word: Any = self.value()
        if word and "\x00" in word:
            raise IncorrectLookupParameters(f"{self.parameter_name} contains a NUL character")
        return queryset.filter(Q(**{self.column or str(self.parameter_name): word})) if word else queryset

    def choices(self, changelist: ChangeList) -> Iterator[Any]:
        """Yield the choices, without the mark where an older list began."""
        yield {
            "selected": not self.value(),
            "query_string": changelist.get_query_string(remove=[str(self.parameter_name), BEFORE]),
            "display": gettext("All"),
        }
        name = str(self.parameter_name)
        for word, label in self.lookup_choices:
            yield {
                "selected": self.value() == str(word),
                "query_string": changelist.get_query_string({name: word}, remove=[BEFORE]),
                "display": label,
            }


class NewestFilter(WordFilter):
    """By a word that the newest rows have, or one that a link or the address names.

    DISTINCT over the table would read it whole. One query serves all such filters of a list.
    """

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        """Return the words, at most MOST_WORDS and the chosen one."""
        chosen: set[Any] = {self.value()} if self.value() else set()
        words = sorted(self.words(request, model_admin) - {""})[:MOST_WORDS]
        return [(word, word) for word in sorted({*words, *chosen})]

    def words(self, request: HttpRequest, model_admin: Any) -> set[str]:
        """Return what the newest rows have in the column."""
        kinds = [kind for kind in model_admin.list_filter if isinstance(kind, type)]
        columns = [str(kind.parameter_name) for kind in kinds if issubclass(kind, NewestFilter)]
        rows = getattr(request, "pgqueue_newest", None)
        if rows is None:
            newest = model_admin.model.objects.using(queue_database()).order_by("-pk")
            rows = list(newest.values_list(*columns)[:NEWEST])
            request.pgqueue_newest = rows  # type: ignore[attr-defined]
        place = columns.index(str(self.parameter_name))
        return {row[place] for row in rows}


class TaskFilter(NewestFilter):
    """By task."""

    title = _("task")
    parameter_name = "task"


class OverFilter(WordFilter):
    """The records of the last hour, day or week."""

    title = _("when")
    parameter_name = "over"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        """Return the spans."""
        return [(name, text) for name, (_span, text) in SPANS.items()]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the records that are no older, by the database's clock."""
        if self.value() not in SPANS:
            return queryset
        return queryset.filter(created_at__gt=Now() - SPANS[str(self.value())][0])


class NumberFilter(WordFilter):
    """A number that comes from a link; it offers nothing until there is one."""

    def number(self) -> int | None:
        """Return the number. Raises IncorrectLookupParameters if it is not one."""
        value = self.value()
        if value is None:
            return None
        number = parse_id(str(value).strip())
        if number is None:
            raise IncorrectLookupParameters(f"{self.parameter_name} must be an id, not {value[:50]!r}")
        return number

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        """Return the number in use."""
        value = self.value()
        return [] if value is None else [(value, f"#{value}")]


class JobFilter(NumberFilter):
    """The rows of one job."""

    title = _("job")
    parameter_name = "job"

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the rows of the job."""
        number = self.number()
        return queryset if number is None else queryset.filter(job_id=number)


class BeforeFilter(NumberFilter):
    """Where a list of older rows begins."""

    title = _("rows before")
    parameter_name = BEFORE

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the rows before the number."""
        number = self.number()
        return queryset if number is None else queryset.filter(pk__lt=number)


class StateFilter(WordFilter):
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


class QueueFilter(NewestFilter):
    """By queue: the names in TASKS, of ready jobs (one index probe per name) and of the newest jobs."""

    title = _("queue")
    parameter_name = "queue"

    def words(self, request: HttpRequest, model_admin: Any) -> set[str]:
        """Return the names."""
        return super().words(request, model_admin) | configured_queues() | self._ready()

    def _ready(self) -> set[str]:
        with connections[queue_database()].cursor() as cursor:
            cursor.execute(f"{READY_QUEUES} LIMIT %s", [MOST_WORDS])
            return {name for (name,) in cursor.fetchall()}


class LimitFilter(WordFilter):
    """The jobs of one limit; it offers nothing until there is one, which comes from a link."""

    title = _("limit")
    parameter_name = "limit_key"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        """Return the key in use."""
        value = self.value()
        return [(value, value)] if value else []


class WorkerFilter(WordFilter):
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


class AgeFilter(WordFilter):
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
            (name, gettext("up to %(time)s") % {"time": text}) for name, (_span, text) in SPANS.items()
        ]
        older = [
            (f"over-{name}", gettext("over %(time)s") % {"time": text})
            for name, (_span, text) in SPANS.items()
        ]
        return younger + older

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the jobs of this age, by the database's clock; what is due later has none."""
        word = str(self.value() or "")
        if word.removeprefix("over-") not in SPANS:
            return queryset
        limit = Now() - SPANS[word.removeprefix("over-")][0]
        is_older = word.startswith("over-")
        wanted = Q(since__lt=limit) if is_older else Q(since__range=(limit, Now()))
        aged: QuerySet[Any] = queryset.alias(since=self.since).filter(wanted)
        return aged


class RunsFilter(WordFilter):
    """The jobs that were claimed again, for whatever reason."""

    title = _("ran")
    parameter_name = "ran"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        """Return the one question."""
        return [("more-than-once", _("more than once"))]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the jobs of a second generation or a later one."""
        return queryset.filter(generation__gt=1) if self.value() else queryset
