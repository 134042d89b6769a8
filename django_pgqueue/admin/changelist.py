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
from .filters import BEFORE, BeforeFilter, StateFilter

# Rows that one list shows, counts and acts on; older ones are a link away.
LISTED = 10_000
# Rows that one list looks through for a condition that no index answers.
LOOKED_THROUGH = 200_000


def counted(number: int) -> str:
    """Return a number as people read it: "10,000"."""
    return number_format(number, use_l10n=True, force_grouping=True)


class BoundedChangeList(ChangeList):
    """List up to LISTED rows, newest first, found among at most LOOKED_THROUGH, in two queries.

    Nothing is counted in the table: the number shown is the number of ids found. What is older is reached by
    `?before=ID`, which costs the same however far back it leads. Waiting jobs come in the order of their index
    instead, found among its first LISTED.
    """

    older_than: int | None = None
    is_cut: bool = False
    lowest: int | None = None
    walks: Sequence[Walk] = ()
    walked: int = 0  # rows of the walks, if any has more

    model_admin: Any

    def get_filters(self, request: HttpRequest) -> Any:
        """Return the filters. Raises IncorrectLookupParameters for a NUL character, which no text in PostgreSQL has."""
        for name, values in self.get_filters_params().items():
            if any("\x00" in value for value in values):
                raise IncorrectLookupParameters(f"{name[:50]!r} contains a NUL character")
        return super().get_filters(request)

    def get_ordering(self, request: HttpRequest, queryset: QuerySet[Any]) -> list[Any]:
        """Return the one ordering that has an index, whatever the address asks for."""
        self.walks = self.model_admin.walks_for(self._chosen()) if self._asks_by_filters_only() else ()
        if self.walks:
            return list(self.walks[0].order if len(self.walks) == 1 else OLDEST_FIRST)
        return list(self.model_admin.ordering)

    def get_queryset(self, request: HttpRequest, exclude_parameters: Any = None) -> QuerySet[Any]:
        """Return the matching rows, not looking further back than LOOKED_THROUGH."""
        queryset = super().get_queryset(request, exclude_parameters)
        if self.walks:
            return queryset.filter(self._beginning_of_walks())
        if not self._must_look_through():
            return queryset
        rows = self.root_queryset
        for spec in self.filter_specs:
            if isinstance(spec, BeforeFilter):
                rows = spec.queryset(request, rows)
        self.lowest = rows.order_by("-pk").values_list("pk", flat=True)[self._most_looked_through :].first()
        return queryset if self.lowest is None else queryset.filter(pk__gt=self.lowest)

    def get_results(self, request: HttpRequest) -> None:
        """Fetch the ids of the list, and the rows of one page of it."""
        ids = list(self.queryset.values_list("pk", flat=True)[: LISTED + 1])
        if not ids and self.lowest is not None and not self._chosen():
            ids = self.model_admin.found_by_index(self.query.strip())
        self.is_cut = len(ids) > LISTED
        ids = ids[:LISTED]
        if self._is_newest_first():
            if self.is_cut:
                self.older_than = ids[-1]
            elif self.lowest is not None:
                self.older_than = self.lowest + 1
        self.paginator = Paginator(ids, self.list_per_page)
        self.multi_page = len(ids) > self.list_per_page
        # After an action the last page may be gone: then it is the one before it, with the same filters.
        page = self.paginator.get_page(self.page_num if self.multi_page else 1)
        self.page_num = page.number
        self.result_list = self.model_admin.rows(request, list(page.object_list))
        self.result_count = len(ids)
        # Django says the number beside the search, unless it is that of all: here `summary` does.
        self.full_result_count = len(ids) if self.is_cut else None
        self.show_full_result_count = False
        self.show_admin_actions = True
        self.can_show_all = False

    @property
    def older_url(self) -> str | None:
        """The address of the rows before this list's, None if there are none."""
        if self.older_than is None:
            return None
        return self.get_query_string({BEFORE: str(self.older_than)})

    @property
    def summary(self) -> str:
        """What the list leaves out, to be said above it; nothing if it has all."""
        if self.is_cut:
            text = (
                _("%(found)s %(rows)s: the newest %(count)s of them are listed.")
                if self._is_newest_first()
                else _("%(found)s %(rows)s. This list ends after %(count)s rows.")
            )
            return text % {
                "found": self.found,
                "rows": self.opts.verbose_name_plural,
                "count": counted(self.paginator.count),
            }
        if self.looked_through:
            text = _("Only %(count)s rows were looked through.")
            return text % {"count": counted(self.looked_through)}
        return ""

    @property
    def found(self) -> str:
        """How many rows match, as far as they were counted."""
        return f"{counted(self.result_count)}+" if self.is_cut else counted(self.result_count)

    @property
    def as_counted(self) -> Any:
        """This list for Django's line below it, which says the number as it is found here."""
        shown: Any = copy(self)
        if self.is_cut:
            shown.result_count = self.found
        return shown

    @property
    def looked_through(self) -> int | None:
        """How many rows were looked through, None if all that can match were."""
        if self.is_cut:
            return None
        if self.walked:
            return self.walked
        return None if self.lowest is None else self._most_looked_through

    @property
    def _most_looked_through(self) -> int:
        return LOOKED_THROUGH // int(self.model_admin.weight)

    def _is_newest_first(self) -> bool:
        return not self.walks and bool(self.model_admin.ordering[0] == "-pk")

    def _asks_by_filters_only(self) -> bool:
        return BEFORE not in self.get_filters_params() and not self.query.strip()

    def _chosen(self) -> dict[str, str]:
        """Return the filters in use by name, also a subclass's own, without the mark where an older list began."""
        return {
            name: values[-1]
            for name, values in self.get_filters_params().items()
            if name != BEFORE and values[-1]
        }

    def _beginning_of_walks(self) -> Q:
        """Return the condition for the first rows of each walk, one more than are listed."""
        condition, has_more, walked = Q(), False, 0
        for walk in self.walks:
            most = min(LISTED, walk.most or LISTED)
            rows, is_longer = walk.beginning(self.root_queryset, self._chosen(), most + (most == LISTED))
            condition |= rows
            has_more |= is_longer
            walked += most
        self.walked = min(walked, LISTED) if has_more else 0
        return condition

    def _must_look_through(self) -> bool:
        """Whether there is a condition, and no index that bounds the work for it."""
        chosen = self._chosen()
        if not self._is_newest_first() or not (chosen or self.query.strip()):
            return False
        return not self.model_admin.is_bounded(chosen, self.query.strip())


@dataclass(frozen=True, slots=True, kw_only=True)
class Walk:
    """The rows of a partial index, in its order.

    `columns` say the order in SQL, all of them ascending; `led_by` is the first one, if it has a filter. One that
    `is_short` is read to its end, and of others at most `most` rows: the planner takes blocked jobs for fewer than they
    are, and would rather sort them all than walk down the index for many. `first` tells people what comes first.
    """

    rows: Q
    order: tuple[Any, ...]
    columns: str
    led_by: str = ""
    is_short: bool = False
    most: int | None = None
    first: Any = gettext_lazy("What comes next is listed first.")

    def beginning(self, jobs: QuerySet[Any], chosen: Mapping[str, str], count: int) -> tuple[Q, bool]:
        """Return the condition for the first `count` rows of `jobs`, and whether there are more.

        Without it a condition that few rows meet would read on through the whole index.
        """
        rows = self.rows & Q(**{self.led_by: chosen[self.led_by]}) if self.led_by in chosen else self.rows
        if self.is_short:
            return rows, False
        end = jobs.filter(rows).order_by(*self.order).values_list(*self.order)[count:].first()
        if end is None:
            return rows, False
        places = ", ".join(["%s"] * len(end))
        before = RawSQL(f"({self.columns}) < ({places})", end, output_field=BooleanField())
        return rows & Q(before), True


READY = Walk(
    rows=Q(state=State.READY),
    order=("queue", Negated("priority"), "pk"),
    columns="django_pgqueue_job.queue, (-django_pgqueue_job.priority), django_pgqueue_job.id",
    led_by="queue",
)
SCHEDULED = Walk(
    rows=Q(state=State.SCHEDULED),
    order=("run_after", "pk"),
    columns="django_pgqueue_job.run_after, django_pgqueue_job.id",
)
LIMITED = Walk(
    rows=Q(state=State.BLOCKED, awaits_prerequisites__isnull=True, limit_key__isnull=False),
    order=("limit_key", Negated("priority"), "pk"),
    columns="django_pgqueue_job.limit_key, (-django_pgqueue_job.priority), django_pgqueue_job.id",
    led_by="limit_key",
    most=1_000,
)
WAITING = Walk(
    rows=Q(state=State.BLOCKED, awaits_prerequisites__isnull=False),
    order=("pk",),
    columns="django_pgqueue_job.id",
    most=1_000,
)
# As many as there are slots, and those whose workers are gone.
RUNNING = Walk(
    rows=Q(state=State.RUNNING),
    order=("pk",),
    columns="django_pgqueue_job.id",
    is_short=True,
    first=gettext_lazy("The oldest jobs are listed first."),
)
# Of jobs in two indexes. By a bare id PostgreSQL might walk the primary key, past every job that has ended.
OLDEST_FIRST = (F("pk") + 0,)


# Filters that narrow any of the lists: what they leave out is read all the same, as far as the walk goes.
NARROWING = {"queue", "task", "age", "ran"}


def walks_for(chosen: Mapping[str, str]) -> Sequence[Walk]:
    """Return the walks that together have the rows of these filters; none if they list jobs that have ended."""
    match chosen.get("state"), sorted(chosen.keys() - {"state", *NARROWING}):
        case State.READY, []:
            return [READY]
        case State.SCHEDULED, []:
            return [SCHEDULED]
        case State.BLOCKED, []:
            return [LIMITED, WAITING]
        case State.BLOCKED, ["limit_key"]:
            return [LIMITED]
        case (State.RUNNING | StateFilter.expired, [] | ["worker"]) | (None, ["worker"]):
            return [RUNNING]
    return []
