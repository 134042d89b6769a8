"""List filters for the queue's model admins. None of them scans the table to find its choices."""

from collections.abc import Iterator, Mapping, Sequence
from datetime import timedelta
from typing import Any

from django.contrib import admin
from django.contrib.admin.options import IncorrectLookupParameters
from django.contrib.admin.views.main import ChangeList
from django.db.models import Case, Q, QuerySet, When
from django.db.models.functions import Greatest, Now
from django.http import HttpRequest
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from ..constants import PARENT_JOB_HEADER, WAITING_STATES, State, parse_row_id
from ..db.routing import get_queue_database
from ..db.sql import fetch_all
from ..models import Failure, Worker
from ..models.failure import match_last_failure
from ..models.querysets import IS_ABANDONED, match_indexed_header, match_path_or_name, match_workflow
from .display import can_view_all, match_visible
from .page_state import get_page_state
lazy from ..jobs.claim import READY_QUEUES
lazy from ..monitoring.counts import IS_BLOCKED_BY_LIMIT, IS_BLOCKED_BY_PREREQUISITES
lazy from ..monitoring.keys import unmask_limit_key
lazy from ..monitoring.queues import get_configured_queue_names

BEFORE_PARAM, PERIOD_PARAM = "before", "over"
HOUR, DAY, WEEK = timedelta(hours=1), timedelta(days=1), timedelta(days=7)
# Maps each time period's query string value to its duration and label.
PERIODS = {"1h": (HOUR, _("1 hour")), "24h": (DAY, _("24 hours")), "7d": (WEEK, _("7 days"))}
# The periods of the page that groups failures by cause.
ANY_TIME = "all"
GROUPED_PERIODS: dict[str, tuple[timedelta | None, Any]] = {**PERIODS, ANY_TIME: (None, _("All"))}
# The filters that the grouped page shares with the change list, besides the period.
FILTER_LABELS = {"task": _("task"), "queue": _("queue"), "exception_class": _("exception"), "kind": _("kind")}
# The number of recent rows that RecentValuesFilter reads, and the number of choices it offers.
SAMPLED_ROWS, MAX_CHOICES = 1_000, 100
# The time from which a job's age is measured. As in `monitoring.ages`, a start time in the past does not count.
AGE_SINCE = Case(
    When(state__in=WAITING_STATES, then=Greatest("enqueued_at", "run_after")),
    When(state=State.RUNNING, then="last_attempted_at"),
    default="finished_at",
)


class ChoiceFilter(admin.SimpleListFilter):
    """Base class for admin list filters that compare a field with the selected value.

    Selecting a value returns to the start of the list. `BoundedChangeList` has already refused a NUL character.

    Attributes:
        column: The field's name, if it differs from `parameter_name`.
        options: The values and labels to offer. Without any, the filter appears only while it has a value.
        conditions: The condition of each option, if the filter compares no field. Other values are then ignored.
    """

    column = ""
    options: Sequence[tuple[str, Any]] = ()
    conditions: Mapping[str, Q] = {}

    def lookups(self, request: HttpRequest, model_admin: admin.ModelAdmin[Any]) -> Sequence[tuple[str, Any]]:
        """Return the options, or else the selected value as the only choice."""
        return self.options or ([(value, value)] if (value := self.value()) else [])

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Filter by the selected value."""
        value = self.value()
        if value and self.conditions:
            return queryset.filter(self.conditions.get(value, Q()))
        return queryset.filter(Q(**{self.column or str(self.parameter_name): value})) if value else queryset

    def choices(self, changelist: ChangeList) -> Iterator[Any]:
        """Yield the filter's choices, each with a link to the first page of the filtered list."""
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
    """An admin list filter that offers a field's values in the newest rows and in the rows on the page.

    This avoids a SELECT DISTINCT over the whole table. The page says that the choices may be incomplete.
    """

    def has_output(self) -> bool:
        """Return True, because the page's rows can add choices."""
        return True

    def lookups(self, request: HttpRequest, model_admin: admin.ModelAdmin[Any]) -> list[tuple[str, str]]:
        """Return the recent values. They are kept on the request, because tabs and actions rebuild the filters."""
        cache = get_page_state(request).filter_values
        if self.parameter_name not in cache:
            cache[self.parameter_name] = sorted(filter(None, self.values(request, model_admin)))
        return [(value, value) for value in cache[self.parameter_name][:MAX_CHOICES]]

    def values(self, request: HttpRequest, model_admin: admin.ModelAdmin[Any]) -> set[str]:
        """Return the filtered field's distinct values in the newest rows."""
        newest = model_admin.get_queryset(request).order_by("-pk")
        return set(newest.values_list(self.column or str(self.parameter_name), flat=True)[:SAMPLED_ROWS])

    def choices(self, changelist: ChangeList) -> Iterator[Any]:
        """Add the selected value and the values on the page to the choices."""
        listed = {getattr(row, self.column or str(self.parameter_name)) for row in changelist.result_list}
        values = filter(None, {*dict(self.lookup_choices), *listed, self.value()})
        self.lookup_choices = [(value, value) for value in sorted(values)]
        return super().choices(changelist)


class TaskFilter(RecentValuesFilter):
    """Filter by task."""

    title = _("task")
    parameter_name = "task"

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Match a task's path, or the short name that the lists show."""
        return queryset.filter(match_path_or_name("task", value)) if (value := self.value()) else queryset


class LastExceptionFilter(ChoiceFilter):
    """Filter jobs by the exception class of their latest failure. The filter is offered for failed jobs."""

    title = _("exception")
    parameter_name = "exception_class"

    def lookups(self, request: HttpRequest, model_admin: admin.ModelAdmin[Any]) -> list[tuple[str, str]]:
        """Return the selected class and, on the tab of failed jobs, the classes of the newest failures."""
        cache = get_page_state(request).filter_values
        is_shown = request.method == "GET" and request.GET.get("state") == State.FAILED
        if is_shown and self.parameter_name not in cache:
            newest = (
                Failure.objects.using(get_queue_database()).filter(match_visible("failure")).order_by("-pk")
            )
            names = set(newest.values_list("exception_class", flat=True)[:SAMPLED_ROWS])
            cache[self.parameter_name] = sorted(names)[:MAX_CHOICES]
        values = filter(None, {*cache.get(self.parameter_name, ()), self.value()})
        return [(value, value) for value in sorted(values)]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the jobs whose latest failure has the selected exception class."""
        condition = match_visible("failure") & Q(exception_class=self.value())
        return queryset.filter(match_last_failure(condition)) if self.value() else queryset


class CreationTimeFilter(ChoiceFilter):
    """Filter records to those created in the last hour, day or week, according to the database clock."""

    title = _("time")
    parameter_name = PERIOD_PARAM
    options = [(name, text) for name, (_span, text) in PERIODS.items()]
    conditions = {name: Q(created_at__gt=Now() - span) for name, (span, _text) in PERIODS.items()}


class IdFilter(ChoiceFilter):
    """Base class for list filters that read an ID from the query string.

    The filter appears only while the query string contains an ID.
    """

    def match(self, pk: int) -> Q:
        """Return the condition for the rows that the ID selects."""
        return Q((self.column, pk))

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Filter by the ID, if there is one. An invalid ID raises `IncorrectLookupParameters`."""
        value = self.value()
        if value is None:
            return queryset
        pk = parse_row_id(str(value).strip())
        if pk is None:
            raise IncorrectLookupParameters(
                f"The filter {self.parameter_name!r} requires a numeric ID, not {value[:50]!r}"
            )
        return queryset.filter(self.match(pk))

    def lookups(self, request: HttpRequest, model_admin: admin.ModelAdmin[Any]) -> list[tuple[str, str]]:
        """Return the ID from the query string as the only choice."""
        value = self.value()
        return [] if value is None else [(value, f"#{value}")]


class JobIdFilter(IdFilter):
    """Filter records by job ID."""

    title = _("job")
    parameter_name = "job"
    column = "job_id"


class ParentJobFilter(IdFilter):
    """Filter jobs by their `parent_job` header."""

    title = _("enqueued by")
    parameter_name = "parent"

    def match(self, pk: int) -> Q:
        """Match the jobs that the selected job has enqueued."""
        return match_indexed_header(PARENT_JOB_HEADER, pk)


class WorkflowFilter(IdFilter):
    """Filter jobs by their workflow."""

    title = _("workflow")
    parameter_name = "workflow"

    def match(self, pk: int) -> Q:
        """Match the jobs of the selected workflow."""
        return match_workflow(pk)


class PaginationCursorFilter(IdFilter):
    """An admin list filter for paging to older rows: `?before=ID` shows only rows with a lower ID."""

    title = _("before ID")
    parameter_name = BEFORE_PARAM
    column = "pk__lt"


class StateFilter(ChoiceFilter):
    """Filter jobs by state, with extra choices for unfinished jobs, due jobs and expired leases."""

    title = _("state")
    parameter_name = "state"
    due = "due"
    expired = "expired"
    unfinished = "unfinished"
    options = [
        *State.choices,
        (unfinished, _("unfinished")),
        (due, _("due")),
        (expired, _("running, lease expired")),
    ]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the jobs in the chosen state."""
        if self.value() == self.expired:
            return queryset.filter(IS_ABANDONED)
        if self.value() == self.due:
            return queryset.filter(Q(state=State.READY) | Q(state=State.SCHEDULED, run_after__lt=Now()))
        if self.value() == State.BLOCKED:
            return queryset.filter(IS_BLOCKED_BY_LIMIT | IS_BLOCKED_BY_PREREQUISITES)
        if self.value() == self.unfinished:
            unblocked = Q(state=State.READY) | Q(state=State.SCHEDULED) | Q(state=State.RUNNING)
            return queryset.filter(unblocked | IS_BLOCKED_BY_LIMIT | IS_BLOCKED_BY_PREREQUISITES)
        return super().queryset(request, queryset)


class QueueFilter(RecentValuesFilter):
    """Filter jobs by queue name."""

    title = _("queue")
    parameter_name = "queue"

    def values(self, request: HttpRequest, model_admin: admin.ModelAdmin[Any]) -> set[str]:
        """Return the queue names that appear in the `TASKS` setting, in recent jobs or in ready jobs."""
        names = super().values(request, model_admin) | get_configured_queue_names()
        if not can_view_all("job"):
            return names
        rows = fetch_all(f"{READY_QUEUES} LIMIT %s", [MAX_CHOICES], get_queue_database())
        return names | {name for (name,) in rows}


class LimitKeyFilter(ChoiceFilter):
    """Filter jobs by the key that identifies their concurrency or rate limit.

    The filter appears only while the query string contains a key.
    """

    title = _("limit")
    parameter_name = "limit_key"

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Filter by the key, which may be masked."""
        if not (value := self.value()):
            return queryset
        try:
            return queryset.filter(limit_key=unmask_limit_key(value, using=queryset.db))
        except ValueError:
            return queryset.none()


class BlockingLimitFilter(LimitKeyFilter):
    """Filter to the jobs that a limit counts as blocked."""

    title = _("blocked by limit")
    parameter_name = "blocked_by"

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Leave out the workflow steps that have the limit's key, but still wait for their prerequisites."""
        return super().queryset(request, queryset).filter(IS_BLOCKED_BY_LIMIT) if self.value() else queryset


class WorkerFilter(RecentValuesFilter):
    """Filter failures by worker."""

    title = _("worker")
    parameter_name = "worker"
    column = "worker"

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Match a worker's ID, or the host or name with which the IDs of several workers start."""
        if not (value := self.value()):
            return queryset
        return queryset.filter(Q((self.column, value)) | Q((f"{self.column}__startswith", f"{value}-")))


class LastWorkerFilter(WorkerFilter):
    """Filter jobs, in any state, by the worker that claimed them last."""

    column = "last_worker"

    def values(self, request: HttpRequest, model_admin: admin.ModelAdmin[Any]) -> set[str]:
        """Add the registered workers, because the newest jobs of a backlog have not been claimed yet."""
        workers = Worker.objects.using(get_queue_database()).filter(match_visible("worker"))
        return super().values(request, model_admin) | set(workers.values_list("pk", flat=True))


class JobAgeFilter(ChoiceFilter):
    """Filter jobs by how long they have been waiting or running, or how long ago they finished."""

    title = _("age")
    parameter_name = "age"

    def lookups(self, request: HttpRequest, model_admin: admin.ModelAdmin[Any]) -> list[tuple[str, str]]:
        """Return two filter choices for each time period, such as "up to 1 hour" and "over 1 hour"."""
        younger = [
            (name, gettext("up to %(time)s") % {"time": text}) for name, (_span, text) in PERIODS.items()
        ]
        older = [
            (f"over-{name}", gettext("over %(time)s") % {"time": text})
            for name, (_span, text) in PERIODS.items()
        ]
        return younger + older

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Filter by age according to the database clock. Jobs that are not yet due never match."""
        value = str(self.value() or "")
        if value.removeprefix("over-") not in PERIODS:
            return queryset
        limit = Now() - PERIODS[value.removeprefix("over-")][0]
        is_older = value.startswith("over-")
        condition = Q(since__lt=limit) if is_older else Q(since__range=(limit, Now()))
        filtered: QuerySet[Any] = queryset.alias(since=AGE_SINCE).filter(condition)
        return filtered


class ClaimedMoreThanOnceFilter(ChoiceFilter):
    """Filter jobs to those that were claimed more than once."""

    title = _("claimed")
    parameter_name = "ran"
    options = [("more-than-once", _("more than once"))]
    conditions = {"more-than-once": Q(generation__gt=1)}


class AwaitsAnswerFilter(ChoiceFilter):
    """Filter jobs to those that are suspended in `receive_answer()`."""

    title = _("waiting")
    parameter_name = "waiting"
    options = [("answer", _("for an answer"))]
    conditions = {"answer": Q(state=State.SCHEDULED, answer_deadline__isnull=False)}
