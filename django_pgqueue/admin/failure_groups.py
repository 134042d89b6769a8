"""The page that groups recent failures by cause, and retries a group's jobs."""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import Any

from django.contrib import messages
from django.contrib.admin.views.main import PAGE_VAR
from django.core.exceptions import BadRequest, PermissionDenied
from django.db.models import QuerySet
from django.db.models.functions import Now
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect, QueryDict
from django.utils.text import capfirst
from django.utils.translation import gettext, ngettext

from ..constants import MAX_ID, parse_row_id
from ..db.routing import get_queue_database
from ..db.sql import select_ids
from ..models import Failure, Job
from ..monitoring.failures import (
    MAX_GROUPED_FAILURES,
    FailureFilters,
    FailureGroup,
    fetch_failed_job_ids,
    fetch_failure_groups,
    find_failure_scan_limit,
    format_failure_cause,
)
from ..operations.selection import read_queryset
from ..text.formatting import format_number
from . import confirmation, display
from .databases import PRESERVED_FILTERS_PARAM
from .filters import (
    BEFORE_PARAM,
    FILTER_LABELS,
    GROUPED_PERIODS,
    PERIOD_PARAM,
    PERIODS,
)
from .jobs import actions
from .jobs.model_admin import JobAdmin
lazy from .failures import FailureAdmin

MAX_GROUPS, MAX_REFUSALS = 100, 3
GROUP_FIELDS = ("task", "exception_class", "kind")


@dataclass(frozen=True, slots=True, kw_only=True)
class FailureGroupRow:
    """A table row on the failure groups page. `refusals` counts the `failed` jobs that cannot be retried, by reason."""

    group: FailureGroup
    last_seen: str
    failed: int
    retryable: int
    refusals: list[tuple[str, int]]
    url: str
    retry_url: str


@dataclass(frozen=True, slots=True, kw_only=True)
class FailureGroupsSelection:
    """Selects the failures that the "Failures by cause" page includes.

    A failure is included if it occurred within `period`, such as the last hour, its ID is below `before`, and it
    matches `filters`, which are the change list's query parameters.
    """

    period: str
    before: int
    filters: Mapping[str, str]

    @classmethod
    def from_query(cls, query: QueryDict) -> FailureGroupsSelection:
        """Read the time period (default: one hour), the upper ID bound and the filters from a query string."""
        period = query.get(PERIOD_PARAM, "")
        filters = {name: value for name in FILTER_LABELS if (value := query.get(name))}
        for name, value in filters.items():
            if "\x00" in value:
                raise BadRequest(f"The value of the filter {name!r} contains a NUL character")
        return cls(
            period=period if period in GROUPED_PERIODS else next(iter(PERIODS)),
            before=parse_row_id(query.get(BEFORE_PARAM, "").strip()) or MAX_ID,
            filters=filters,
        )

    @property
    def duration(self) -> timedelta | None:
        """The length of the selected time period, or None for all failures."""
        return GROUPED_PERIODS[self.period][0]

    @property
    def list_params(self) -> dict[str, Any]:
        """The query parameters with which the change list shows the same failures."""
        period = {PERIOD_PARAM: self.period} if self.period in PERIODS else {}
        return {**period, **({BEFORE_PARAM: self.before} if self.before < MAX_ID else {}), **self.filters}

    def find_scan(self) -> tuple[dict[str, Any], int | None]:
        """Return the query arguments that select this page's failures, and the ID below which the period has more."""
        values = {
            name: "" if value == display.EMPTY_VALUE and name in GROUP_FIELDS else value
            for name, value in self.filters.items()
        }
        kwargs: dict[str, Any] = {
            "using": get_queue_database(),
            "before": self.before,
            "filters": FailureFilters(**values),
        }
        limit, older_id = find_failure_scan_limit(self.duration, max_matches=MAX_GROUPED_FAILURES, **kwargs)
        return {**kwargs, "max_failures": limit}, older_id


def build_failure_group_filters(group: FailureGroup) -> dict[str, str]:
    """Return the query parameters that select exactly one group, in the change list or on the grouped page."""
    return {name: getattr(group, name) or display.EMPTY_VALUE for name in GROUP_FIELDS}


def failure_groups_view(failure_admin: FailureAdmin, request: HttpRequest) -> HttpResponse:
    """Show failures grouped by task and cause, most frequent first, with a retry button per group."""
    if not display.can_view_all("failure"):
        raise PermissionDenied
    selection = FailureGroupsSelection.from_query(request.GET)
    query_kwargs, older_id = selection.find_scan()
    page = min(parse_row_id(request.GET.get(PAGE_VAR, "")) or 1, MAX_GROUPED_FAILURES)
    offset = (page - 1) * MAX_GROUPS
    # The additional group shows whether there is a next page.
    groups, _count = fetch_failure_groups(
        selection.duration, max_groups=MAX_GROUPS + 1, offset=offset, **query_kwargs
    )
    build_page_url = partial(_build_failure_groups_url, request, before=request.GET.get(BEFORE_PARAM))
    if offset and not groups:  # Failures have left the period since the link was made.
        return HttpResponseRedirect(build_page_url())
    failed = fetch_failed_job_ids(selection.duration, **query_kwargs) if groups else {}
    reasons = _predict_retries(failed) if _can_retry_jobs(failure_admin, request) else {}
    clock = Failure.objects.using(get_queue_database()).order_by("-pk").values_list(Now(), flat=True).first()
    rows = []
    for group in groups[:MAX_GROUPS]:
        cause = {name: getattr(group, name) for name in GROUP_FIELDS}
        ids = failed.get((group.task, group.exception_class, group.kind), [])
        counts = Counter(reasons[pk] for pk in ids if pk in reasons)
        list_params = selection.list_params | build_failure_group_filters(group)
        rows.append(
            FailureGroupRow(
                group=replace(group, is_partial=older_id is not None),
                # There is no clock if the failures have just been deleted.
                last_seen=display.render_time_ago(group.at, (clock or group.at) - group.at),
                failed=len(ids),
                retryable=counts.pop("", 0),
                refusals=counts.most_common(MAX_REFUSALS),
                url=display.admin_url("failure_changelist", **list_params),
                # The page's query string tells the retry which failures the button has counted.
                retry_url=display.admin_url(
                    "failure_retry", **cause, **{PRESERVED_FILTERS_PARAM: request.GET.urlencode()}
                ),
            )
        )
    context = {
        "title": gettext("Failures by cause"),
        "rows": rows,
        "periods": [
            (text, _build_failure_groups_url(request, over=name), name == selection.period)
            for name, (_s, text) in GROUPED_PERIODS.items()
        ],
        "filters": [f"{capfirst(FILTER_LABELS[name])}: {value}" for name, value in selection.filters.items()],
        "all_url": _build_failure_groups_url(request, **dict.fromkeys(FILTER_LABELS))
        if selection.filters
        else "",
        "list_url": display.admin_url("failure_changelist", **selection.list_params),
        "first_group": offset + 1,
        "last_group": offset + len(rows),
        "previous_url": build_page_url(**{PAGE_VAR: page - 1}) if offset else "",
        "next_url": build_page_url(**{PAGE_VAR: page + 1}) if len(groups) > MAX_GROUPS else "",
        "older_url": _build_failure_groups_url(request, before=older_id) if older_id else "",
        "max_failures": query_kwargs["max_failures"],
    }
    return failure_admin.render_page(request, "failure/groups.html", context)


def retry_failure_group_view(failure_admin: FailureAdmin, request: HttpRequest) -> HttpResponse:
    """Ask for confirmation, then retry a task's failed jobs whose last failure has the given cause."""
    if not (display.can_view_all("failure") and _can_retry_jobs(failure_admin, request)):
        raise PermissionDenied
    page_query = QueryDict(request.GET.get(PRESERVED_FILTERS_PARAM, ""))
    back_url = display.admin_url("failure_groups")
    if query := page_query.urlencode():
        back_url = f"{back_url.partition('?')[0]}?{query}"  # The preserved query includes the database.
    if request.method != "POST":
        failure_admin.report_no_action(request)
        return HttpResponseRedirect(back_url)
    selection = FailureGroupsSelection.from_query(page_query)
    query_kwargs, older_id = selection.find_scan()
    task, exception_class, kind = (request.GET.get(name, "") for name in GROUP_FIELDS)
    ids = fetch_failed_job_ids(selection.duration, **query_kwargs).get((task, exception_class, kind), [])
    ids = sorted(_select_visible_jobs(ids).values_list("pk", flat=True))
    if confirmed := confirmation.get_confirmed_job_ids(request):
        ids = [job_id for job_id in ids if job_id in confirmed]
    if not ids:
        messages.warning(request, gettext("This group has no failed jobs left to retry."))
    elif confirmation.is_action_confirmed(request):
        actions.perform_job_action(request, actions.RETRY, ids)
    else:
        params = {"task": task, "cause": format_failure_cause(exception_class, kind)}

        def build_question(count: int) -> str:
            return ngettext(
                "Retry %(count)s job of %(task)s that failed with %(cause)s?",
                "Retry %(count)s jobs of %(task)s that failed with %(cause)s?",
                count,
            ) % {**params, "count": format_number(count)}

        return actions.render_job_confirmation(
            failure_admin,
            request,
            actions.RETRY,
            ids,
            title=gettext("Retry the group"),
            build_question=build_question,
            action="",
            back_url=back_url,
            filters=_describe_failure_group(selection, task, params["cause"], has_older=older_id is not None),
        ) or HttpResponseRedirect(back_url)
    return HttpResponseRedirect(back_url)


def _describe_failure_group(
    selection: FailureGroupsSelection, task: str, cause: str, *, has_older: bool
) -> list[str]:
    lines = [
        f"{gettext('Task')}: {task}",
        f"{gettext('Failure')}: {cause}",
        f"{gettext('Period')}: {GROUPED_PERIODS[selection.period][1]}",
    ]
    if queue := selection.filters.get("queue"):
        lines.append(f"{gettext('Queue')}: {queue}")
    if selection.before < MAX_ID or has_older:
        lines.append(gettext("Only the failures on the previous page, which does not cover the whole period"))
    return lines


def _can_retry_jobs(failure_admin: FailureAdmin, request: HttpRequest) -> bool:
    site = failure_admin.admin_site
    job_admin: Any = site.get_model_admin(Job) if site.is_registered(Job) else None
    is_viewer = isinstance(job_admin, JobAdmin) and job_admin.has_view_permission(request)
    return is_viewer and job_admin.allows_action(request, actions.RETRY)


def _select_visible_jobs(ids: Iterable[int]) -> QuerySet[Job]:
    return Job.objects.using(get_queue_database()).filter(
        display.match_visible("job"), pk__in=select_ids(ids)
    )


def _predict_retries(failed: Mapping[Any, list[int]]) -> dict[int, str]:
    """Return the reason against retrying each visible job together with its group, or "" if there is none."""
    using, keys = get_queue_database(), {pk: key for key, ids in failed.items() for pk in ids}
    jobs = read_queryset(_select_visible_jobs(keys), using)
    reasons = {job.id: "" for job in jobs}
    for pk, result in actions.RETRY.operation.predict_unchanged_jobs(jobs, using).items():
        # A job of another group would take the unique key only if that group were retried too.
        if result.holder not in keys or keys[result.holder] == keys[pk]:
            reasons[pk] = gettext(result.message)
    return reasons


def _build_failure_groups_url(request: HttpRequest, **changes: Any) -> str:
    """Return the URL of the "Failures by cause" page with `changes` applied to its query string.

    The URL leads to the first page of the newest failures, unless `changes` includes a pagination parameter.
    """
    query = {**request.GET.dict(), BEFORE_PARAM: None, PAGE_VAR: None, **changes}
    return display.admin_url(
        "failure_groups", **{name: value for name, value in query.items() if value is not None}
    )
