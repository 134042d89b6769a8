"""The change list of the queue's model admins, whose cost is bounded for tables of any size.

Unfinished jobs are listed in the order of their state's index, which shows the jobs that come next.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from typing import Any

from django.contrib.admin.options import IncorrectLookupParameters
from django.contrib.admin.views.main import ChangeList
from django.core.paginator import Paginator
from django.db.models import BooleanField, F, Q, QuerySet
from django.db.models.expressions import RawSQL
from django.http import HttpRequest
from django.utils.formats import number_format
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from ..constants import State
from ..models.querysets import Negated
from .filters import BEFORE_PARAM, BeforeIdFilter, StateFilter

# Rows that one list shows, counts and acts on; older ones are a link away.
MAX_LISTED_ROWS = 10_000
# Rows that one list looks through for a condition that no index answers.
MAX_SCANNED_ROWS = 200_000


def format_number(number: int) -> str:
    """Return a number as people read it: "10,000"."""
    return number_format(number, use_l10n=True, force_grouping=True)


class BoundedChangeList(ChangeList):
    """List up to LISTED rows, newest first, found among at most LOOKED_THROUGH, in two queries.

    Nothing is counted in the table: the number shown is the number of ids found. What is older is reached by
    `?before=ID`, which costs the same however far back it leads. Waiting jobs come in the order of their index
    instead, found among its first LISTED.
    """

    older_than: int | None = None
    is_truncated: bool = False
    scan_cutoff_id: int | None = None
    index_scans: Sequence[IndexScan] = ()
    index_rows_scanned: int = 0  # rows of the walks, if any has more

    model_admin: Any

    def get_filters(self, request: HttpRequest) -> Any:
        """Return the filters. Raises IncorrectLookupParameters for a NUL character, which no text in PostgreSQL has."""
        for name, values in self.get_filters_params().items():
            if any("\x00" in value for value in values):
                raise IncorrectLookupParameters(f"{name[:50]!r} contains a NUL character")
        return super().get_filters(request)

    def get_ordering(self, request: HttpRequest, queryset: QuerySet[Any]) -> list[Any]:
        """Return the one ordering that has an index, whatever the address asks for."""
        self.index_scans = self.model_admin.get_index_scans(self._get_active_filters()) if self._has_no_search_or_cursor() else ()
        if self.index_scans:
            return list(self.index_scans[0].order if len(self.index_scans) == 1 else OLDEST_FIRST)
        return list(self.model_admin.ordering)

    def get_queryset(self, request: HttpRequest, exclude_parameters: Any = None) -> QuerySet[Any]:
        """Return the matching rows, not looking further back than LOOKED_THROUGH."""
        queryset = super().get_queryset(request, exclude_parameters)
        if self.index_scans:
            return queryset.filter(self._build_index_scan_condition())
        if not self._needs_table_scan():
            return queryset
        rows = self.root_queryset
        for spec in self.filter_specs:
            if isinstance(spec, BeforeIdFilter):
                rows = spec.queryset(request, rows)
        self.scan_cutoff_id = rows.order_by("-pk").values_list("pk", flat=True)[self._scan_limit :].first()
        return queryset if self.scan_cutoff_id is None else queryset.filter(pk__gt=self.scan_cutoff_id)

    def get_results(self, request: HttpRequest) -> None:
        """Fetch the ids of the list, and the rows of one page of it."""
        ids = list(self.queryset.values_list("pk", flat=True)[: MAX_LISTED_ROWS + 1])
        if not ids and self.scan_cutoff_id is not None and not self._get_active_filters():
            ids = self.model_admin.search_by_index(self.query.strip())
        self.is_truncated = len(ids) > MAX_LISTED_ROWS
        ids = ids[:MAX_LISTED_ROWS]
        if self._is_newest_first():
            if self.is_truncated:
                self.older_than = ids[-1]
            elif self.scan_cutoff_id is not None:
                self.older_than = self.scan_cutoff_id + 1
        self.paginator = Paginator(ids, self.list_per_page)
        self.multi_page = len(ids) > self.list_per_page
        # After an action the last page may be gone: then it is the one before it, with the same filters.
        page = self.paginator.get_page(self.page_num if self.multi_page else 1)
        self.page_num = page.number
        self.result_list = self.model_admin.get_page_objects(request, list(page.object_list))
        self.result_count = len(ids)
        # Django says the number beside the search, unless it is that of all: here `summary` does.
        self.full_result_count = len(ids) if self.is_truncated else None
        self.show_full_result_count = False
        self.show_admin_actions = True
        self.can_show_all = False

    @property
    def older_url(self) -> str | None:
        """The address of the rows before this list's, None if there are none."""
        if self.older_than is None:
            return None
        return self.get_query_string({BEFORE_PARAM: str(self.older_than)})

    @property
    def truncation_notice(self) -> str:
        """What the list leaves out, to be said above it; nothing if it has all."""
        if self.is_truncated:
            text = (
                _("%(found)s %(rows)s: the newest %(count)s of them are listed.")
                if self._is_newest_first()
                else _("%(found)s %(rows)s. This list ends after %(count)s rows.")
            )
            return text % {
                "found": self.result_count_text,
                "rows": self.opts.verbose_name_plural,
                "count": format_number(self.paginator.count),
            }
        if self.scanned_row_count:
            text = _("Only %(count)s rows were looked through.")
            return text % {"count": format_number(self.scanned_row_count)}
        return ""

    @property
    def result_count_text(self) -> str:
        """How many rows match, as far as they were counted."""
        return f"{format_number(self.result_count)}+" if self.is_truncated else format_number(self.result_count)

    @property
    def for_pagination(self) -> Any:
        """This list for Django's line below it, which says the number as it is found here."""
        changelist: Any = copy(self)
        if self.is_truncated:
            changelist.result_count = self.result_count_text
        return changelist

    @property
    def scanned_row_count(self) -> int | None:
        """How many rows were looked through, None if all that can match were."""
        if self.is_truncated:
            return None
        if self.index_rows_scanned:
            return self.index_rows_scanned
        return None if self.scan_cutoff_id is None else self._scan_limit

    @property
    def _scan_limit(self) -> int:
        return MAX_SCANNED_ROWS // int(self.model_admin.row_size_factor)

    def _is_newest_first(self) -> bool:
        return not self.index_scans and bool(self.model_admin.ordering[0] == "-pk")

    def _has_no_search_or_cursor(self) -> bool:
        return BEFORE_PARAM not in self.get_filters_params() and not self.query.strip()

    def _get_active_filters(self) -> dict[str, str]:
        """Return the filters in use by name, also a subclass's own, without the mark where an older list began."""
        return {
            name: values[-1]
            for name, values in self.get_filters_params().items()
            if name != BEFORE_PARAM and values[-1]
        }

    def _build_index_scan_condition(self) -> Q:
        """Return the condition for the first rows of each walk, one more than are listed."""
        condition, has_more, index_rows_scanned = Q(), False, 0
        for scan in self.index_scans:
            max_rows = min(MAX_LISTED_ROWS, scan.max_rows or MAX_LISTED_ROWS)
            scan_condition, is_longer = scan.first_rows_condition(self.root_queryset, self._get_active_filters(), max_rows + (max_rows == MAX_LISTED_ROWS))
            condition |= scan_condition
            has_more |= is_longer
            index_rows_scanned += max_rows
        self.index_rows_scanned = min(index_rows_scanned, MAX_LISTED_ROWS) if has_more else 0
        return condition

    def _needs_table_scan(self) -> bool:
        """Whether there is a condition, and no index that bounds the work for it."""
        active_filters = self._get_active_filters()
        if not self._is_newest_first() or not (active_filters or self.query.strip()):
            return False
        return not self.model_admin.is_indexed_lookup(active_filters, self.query.strip())


@dataclass(frozen=True, slots=True, kw_only=True)
class IndexScan:
    """The rows of a partial index, in its order.

    `columns` say the order in SQL, all of them ascending; `led_by` is the first one, if it has a filter. One that
    `is_short` is read to its end, and of others at most `most` rows: the planner takes blocked jobs for fewer than they
    are, and would rather sort them all than walk down the index for many. `first` tells people what comes first.
    """

    condition: Q
    order: tuple[Any, ...]
    columns: str
    leading_column: str = ""
    is_small: bool = False
    max_rows: int | None = None
    ordering_note: Any = gettext_lazy("What comes next is listed first.")

    def first_rows_condition(self, jobs: QuerySet[Any], active_filters: Mapping[str, str], count: int) -> tuple[Q, bool]:
        """Return the condition for the first `count` rows of `jobs`, and whether there are more.

        Without it a condition that few rows meet would read on through the whole index.
        """
        condition = self.condition & Q(**{self.leading_column: active_filters[self.leading_column]}) if self.leading_column in active_filters else self.condition
        if self.is_small:
            return condition, False
        end = jobs.filter(condition).order_by(*self.order).values_list(*self.order)[count:].first()
        if end is None:
            return condition, False
        placeholders = ", ".join(["%s"] * len(end))
        before = RawSQL(f"({self.columns}) < ({placeholders})", end, output_field=BooleanField())
        return condition & Q(before), True


READY_SCAN = IndexScan(
    condition=Q(state=State.READY),
    order=("queue", Negated("priority"), "pk"),
    columns="django_pgqueue_job.queue, (-django_pgqueue_job.priority), django_pgqueue_job.id",
    leading_column="queue",
)
SCHEDULED_SCAN = IndexScan(
    condition=Q(state=State.SCHEDULED),
    order=("run_after", "pk"),
    columns="django_pgqueue_job.run_after, django_pgqueue_job.id",
)
LIMIT_BLOCKED_SCAN = IndexScan(
    condition=Q(state=State.BLOCKED, awaits_prerequisites__isnull=True, limit_key__isnull=False),
    order=("limit_key", Negated("priority"), "pk"),
    columns="django_pgqueue_job.limit_key, (-django_pgqueue_job.priority), django_pgqueue_job.id",
    leading_column="limit_key",
    max_rows=1_000,
)
DEPENDENCY_BLOCKED_SCAN = IndexScan(
    condition=Q(state=State.BLOCKED, awaits_prerequisites__isnull=False),
    order=("pk",),
    columns="django_pgqueue_job.id",
    max_rows=1_000,
)
# As many as there are slots, and those whose workers are gone.
RUNNING_SCAN = IndexScan(
    condition=Q(state=State.RUNNING),
    order=("pk",),
    columns="django_pgqueue_job.id",
    is_small=True,
    ordering_note=gettext_lazy("The oldest jobs are listed first."),
)
# Of jobs in two indexes. By a bare id PostgreSQL might walk the primary key, past every job that has ended.
OLDEST_FIRST = (F("pk") + 0,)


# Filters that narrow any of the lists: what they leave out is read all the same, as far as the walk goes.
SECONDARY_FILTERS = {"queue", "task", "age", "ran"}


def get_index_scans(active_filters: Mapping[str, str]) -> Sequence[IndexScan]:
    """Return the walks that together have the rows of these filters; none if they list jobs that have ended."""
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
