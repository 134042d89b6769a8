"""The change list of the queue's model admins, whose cost is bounded for tables of any size.

Unfinished jobs are listed in the order of their state's index, which shows the jobs that come next.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from itertools import chain
from typing import Any

from django.contrib.admin.options import IncorrectLookupParameters
from django.contrib.admin.views.main import ChangeList
from django.core.paginator import Paginator
from django.db.models import BooleanField, F, Func, JSONField, Q, QuerySet, Value
from django.db.models.expressions import RawSQL
from django.http import HttpRequest
from django.utils.formats import number_format
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from ..constants import State
from ..models.querysets import Negated
from .databases import DATABASE_PARAM
from .filters import BEFORE_PARAM, PaginationCursorFilter, StateFilter

# The maximum number of rows that a list shows, counts and acts on. A link leads to older rows.
MAX_LISTED_ROWS = 10_000
# The maximum number of rows scanned for a filter or search that cannot use an index.
MAX_SCANNED_ROWS = 200_000


def format_number(number: int) -> str:
    """Format a number with localized thousands separators, such as "10,000"."""
    return number_format(number, use_l10n=True, force_grouping=True)


class BoundedChangeList(ChangeList):
    """An admin change list that reads a limited number of rows, so that it stays fast on large tables.

    It searches the newest `MAX_SCANNED_ROWS` rows and lists up to `MAX_LISTED_ROWS` matches, without a COUNT
    query. A `?before=ID` link leads to older rows. Lists of unfinished jobs are read from the start of a
    database index instead.
    """

    older_than: int | None = None
    is_truncated: bool = False
    scan_cutoff_id: int | None = None
    index_scans: Sequence[JobListIndexScan] = ()
    index_rows_scanned: int = 0  # Zero unless an index scan reached its limit.

    model_admin: Any

    def get_filters_params(self, params: Any = None) -> Any:
        """Return the query parameters that are filters, which excludes the choice of database."""
        filters = super().get_filters_params(params)
        filters.pop(DATABASE_PARAM, None)
        return filters

    def get_filters(self, request: HttpRequest) -> Any:
        """Return the filters, raising `IncorrectLookupParameters` if a value contains a NUL character.

        PostgreSQL does not accept NUL in text.
        """
        for name, values in self.get_filters_params().items():
            if any("\x00" in value for value in values):
                raise IncorrectLookupParameters(
                    f"The value of the filter {name[:50]!r} contains a NUL character"
                )
        return super().get_filters(request)

    def get_ordering(self, request: HttpRequest, queryset: QuerySet[Any]) -> list[Any]:
        """Return a fixed sort order that can use a database index, ignoring any order that the user requests."""
        self.index_scans = (
            self.model_admin.get_job_list_index_scans(self._get_active_filters())
            if self._has_no_search_or_pagination_cursor()
            else ()
        )
        if self.index_scans:
            return list(self.index_scans[0].order if len(self.index_scans) == 1 else OLDEST_FIRST)
        return list(self.model_admin.ordering)

    def get_queryset(self, request: HttpRequest, exclude_parameters: Any = None) -> QuerySet[Any]:
        """Return the rows that match the filters and search, without scanning the whole table.

        A filter that has no database index is applied to a limited number of rows only.
        """
        return self.limit_scanned_rows(request, super().get_queryset(request, exclude_parameters))

    def limit_scanned_rows(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Restrict the filtered rows to the first entries of an index, or to the newest rows of the table."""
        if self.index_scans:
            return queryset.filter(self._build_index_scan_condition())
        if not self._needs_table_scan():
            return queryset
        rows = self.root_queryset
        for spec in self.filter_specs:
            if isinstance(spec, PaginationCursorFilter):
                rows = spec.queryset(request, rows)
        self.scan_cutoff_id = (
            rows.order_by("-pk").values_list("pk", flat=True)[self._max_rows_to_scan :].first()
        )
        return queryset if self.scan_cutoff_id is None else queryset.filter(pk__gt=self.scan_cutoff_id)

    def select_matching_ids(self) -> QuerySet[Any, Any]:
        """Return a query for the IDs of the matching rows, in the order of the list."""
        rows: QuerySet[Any] = self.queryset
        return rows.values_list("pk", flat=True)

    def get_results(self, request: HttpRequest) -> None:
        """Fetch the IDs of the matching rows, paginate them, and load the current page's objects."""
        ids = list(self.select_matching_ids()[: self.max_listed_rows + 1])
        self.is_truncated = len(ids) > self.max_listed_rows
        ids = ids[: self.max_listed_rows]
        if self._is_newest_first():
            if self.is_truncated:
                self.older_than = (
                    ids[-1] if self.scan_cutoff_id is None else max(ids[-1], self.scan_cutoff_id + 1)
                )
            elif self.scan_cutoff_id is not None:
                self.older_than = self.scan_cutoff_id + 1
        self.paginator = Paginator(ids, self.list_per_page)
        self.multi_page = len(ids) > self.list_per_page
        # An action can empty the last page. get_page() then falls back to the new last page.
        page = self.paginator.get_page(self.page_num if self.multi_page else 1)
        self.page_num = page.number
        self.result_list = self.model_admin.prepare_changelist_rows(request, list(page.object_list))
        self.result_count = len(ids)
        # Django hides the count next to the search box if it equals the full count. Hide it for a truncated
        # list, because `truncation_notice` shows it instead.
        self.full_result_count = len(ids) if self.is_truncated else None
        self.show_full_result_count = False
        self.show_admin_actions = True
        self.can_show_all = False
        # The search form resubmits these parameters. A new search must start at the newest rows.
        self.params.pop(BEFORE_PARAM, None)

    @property
    def max_listed_rows(self) -> int:
        """The number of rows above which the list is truncated."""
        return MAX_LISTED_ROWS

    @property
    def older_rows_url(self) -> str | None:
        """The URL of a list that continues with older rows, or None if there are no older rows."""
        if self.older_than is None:
            return None
        return self.get_query_string({BEFORE_PARAM: str(self.older_than)})

    @property
    def truncation_notice(self) -> str:
        """A notice that the list is incomplete, or an empty string if all matches are listed."""
        if self.is_truncated:
            text = (
                _("%(found)s %(rows)s: only the newest %(count)s are listed.")
                if self._is_newest_first()
                else _("%(found)s %(rows)s. Only the first %(count)s are listed.")
            )
            return text % {
                "found": self.result_count_text,
                "rows": self.opts.verbose_name_plural,
                "count": format_number(self.paginator.count),
            }
        if self.scanned_row_count:
            text = _("Only %(count)s rows were searched.")
            return text % {"count": format_number(self.scanned_row_count)}
        return ""

    @property
    def result_count_text(self) -> str:
        """The formatted number of matches, followed by "+" if the list is truncated."""
        return (
            f"{format_number(self.result_count)}+" if self.is_truncated else format_number(self.result_count)
        )

    @property
    def copy_for_pagination_template(self) -> Any:
        """A copy of this change list that makes Django's pagination show "10,000+" if the list is truncated."""
        changelist: Any = copy(self)
        if self.is_truncated:
            changelist.result_count = self.result_count_text
        return changelist

    @property
    def scanned_row_count(self) -> int | None:
        """The number of rows searched, if the search stopped early to avoid reading the whole table.

        None if all rows were searched, or if there were more matches than the list can show.
        """
        if self.is_truncated:
            return None
        if self.index_rows_scanned:
            return self.index_rows_scanned
        return None if self.scan_cutoff_id is None else self._max_rows_to_scan

    @property
    def _max_rows_to_scan(self) -> int:
        return MAX_SCANNED_ROWS // int(self.model_admin.row_size_factor)

    def _is_newest_first(self) -> bool:
        return not self.index_scans and bool(self.model_admin.ordering[0] == "-pk")

    def _has_no_search_or_pagination_cursor(self) -> bool:
        return BEFORE_PARAM not in self.get_filters_params() and not self.query.strip()

    def _get_active_filters(self) -> dict[str, str]:
        """Return the active filter values by parameter name, excluding the pagination cursor."""
        return {
            name: values[-1]
            for name, values in self.get_filters_params().items()
            if name != BEFORE_PARAM and values[-1]
        }

    def _build_index_scan_condition(self) -> Q:
        """Return a `Q` filter for the first few thousand jobs in index order, to bound the query's cost.

        The filter admits one row more than the list can show, to detect whether the list is truncated.
        """
        if self.index_scans == [READY_SCAN] and self._get_active_filters().keys() <= {"state", "queue"}:
            return READY_SCAN.condition  # Every entry matches, so the list's own LIMIT ends the scan.
        filters = self._get_active_filters()
        queries = [
            scan.select_first_omitted_sort_key(self.root_queryset, filters)
            for scan in self.index_scans
            if not scan.is_small
        ]
        ends = dict(queries[0].union(*queries[1:]) if len(queries) > 1 else chain(*queries))
        condition = Q()
        for scan in self.index_scans:
            condition |= scan.build_condition(filters, end=ends.get(scan.columns))
        max_rows = sum(scan.max_rows or MAX_LISTED_ROWS for scan in self.index_scans)
        self.index_rows_scanned = min(max_rows, MAX_LISTED_ROWS) if ends else 0
        return condition

    def _needs_table_scan(self) -> bool:
        """Return whether a filter or search is active that cannot use an index."""
        active_filters = self._get_active_filters()
        if not self._is_newest_first() or not (active_filters or self.query.strip()):
            return False
        return not self.model_admin.is_indexed_lookup(active_filters, self.query.strip())


@dataclass(frozen=True, slots=True, kw_only=True)
class JobListIndexScan:
    """A description of how to list jobs in the order of a partial index.

    Attributes:
        condition: The index predicate.
        order: The index order, as `order_by()` arguments.
        columns: The same order in SQL. All columns are ascending.
        leading_column: The first index column, if a list filter can restrict it.
        is_small: Whether the index is small enough to read in full.
        max_rows: A smaller row limit for this index. The planner underestimates the number of blocked jobs,
            and with a large limit it would sort them all instead of reading them in index order.
        ordering_note: The text that explains the order to the user.
    """

    condition: Q
    order: tuple[Any, ...]
    columns: str
    leading_column: str = ""
    is_small: bool = False
    max_rows: int | None = None
    ordering_note: Any = gettext_lazy("The jobs that will run next are listed first.")

    def select_first_omitted_sort_key(
        self, jobs: QuerySet[Any], active_filters: Mapping[str, str]
    ) -> QuerySet[Any]:
        """Return a query for the sort key of the first job in this index that does not fit in the list."""
        count = self.max_rows if self.max_rows and self.max_rows < MAX_LISTED_ROWS else MAX_LISTED_ROWS + 1
        entries = jobs.filter(self.build_condition(active_filters)).order_by(*self.order)
        values = Func(*self.order, function="jsonb_build_array", output_field=JSONField())
        return entries.values_list(Value(self.columns), values)[count : count + 1]

    def build_condition(self, active_filters: Mapping[str, str], end: Sequence[Any] | None = None) -> Q:
        """Return a condition that selects the index entries before the entry with the column values `end`.

        Without this bound, a query with few matches would read
        the whole index.
        """
        condition = (
            self.condition & Q(**{self.leading_column: active_filters[self.leading_column]})
            if self.leading_column in active_filters
            else self.condition
        )
        if end is None:
            return condition
        placeholders = ", ".join(["%s"] * len(end))
        before = RawSQL(f"({self.columns}) < ({placeholders})", end, output_field=BooleanField())
        return condition & Q(before)


READY_SCAN = JobListIndexScan(
    condition=Q(state=State.READY),
    order=("queue", Negated("priority"), "pk"),
    columns="django_pgqueue_job.queue, (-django_pgqueue_job.priority), django_pgqueue_job.id",
    leading_column="queue",
    max_rows=8_000,  # A filtered list reads each row twice: to find the last entry, and to apply the filter.
)
SCHEDULED_SCAN = JobListIndexScan(
    condition=Q(state=State.SCHEDULED),
    order=("run_after", "pk"),
    columns="django_pgqueue_job.run_after, django_pgqueue_job.id",
)
LIMIT_BLOCKED_SCAN = JobListIndexScan(
    condition=Q(state=State.BLOCKED, awaits_prerequisites__isnull=True, limit_key__isnull=False),
    order=("limit_key", Negated("priority"), "pk"),
    columns="django_pgqueue_job.limit_key, (-django_pgqueue_job.priority), django_pgqueue_job.id",
    leading_column="limit_key",
    max_rows=1_000,
)
DEPENDENCY_BLOCKED_SCAN = JobListIndexScan(
    condition=Q(state=State.BLOCKED, awaits_prerequisites__isnull=False),
    order=("pk",),
    columns="django_pgqueue_job.id",
    max_rows=1_000,
)
# This index is small: one entry per busy worker slot, plus the jobs of dead workers.
RUNNING_SCAN = JobListIndexScan(
    condition=Q(state=State.RUNNING),
    order=("pk",),
    columns="django_pgqueue_job.id",
    is_small=True,
    ordering_note=gettext_lazy("The oldest jobs are listed first."),
)
# The ordering for jobs from two indexes. Adding zero stops PostgreSQL from scanning the primary key index,
# which contains every finished job.
OLDEST_FIRST = (F("pk") + 0,)


# These filters can be combined with any index scan. Rows they exclude still count towards the scan limit.
SECONDARY_FILTERS = {"queue", "task", "age", "ran"}


def get_job_list_index_scans(active_filters: Mapping[str, str]) -> Sequence[JobListIndexScan]:
    """Choose the database indexes that can efficiently list the jobs matching the admin's filters.

    Return an `JobListIndexScan` for each index, or an empty list if no index fits the filters.
    """
    match active_filters.get("state"), sorted(active_filters.keys() - {"state", *SECONDARY_FILTERS}):
        case State.READY, []:
            return [READY_SCAN]
        case State.SCHEDULED, []:
            return [SCHEDULED_SCAN]
        case State.BLOCKED, []:
            return [LIMIT_BLOCKED_SCAN, DEPENDENCY_BLOCKED_SCAN]
        case State.BLOCKED, ["limit_key"]:
            return [LIMIT_BLOCKED_SCAN]
        case (State.RUNNING | StateFilter.expired, [] | ["worker"]) | (None, ["worker"]):
            return [RUNNING_SCAN]
    return []
