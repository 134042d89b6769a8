"""Build the "Group by cause" link, which takes the filters of the job list to the groups of failures."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from django.utils.translation import gettext as _

from ..display import admin_url
from ..filters import ANY_TIME, GROUPED_PERIODS, PERIODS, JobAgeFilter, StateFilter

# The query parameters that have the same meaning in the list and on the page of the groups.
SHARED_PARAMS = ("task", "queue", "exception_class")


@dataclass(frozen=True, slots=True, kw_only=True)
class FailureGroupsLink:
    """A link to the failure groups.

    Attributes:
        period: The label of the period that the groups cover, such as "7 days".
        ignored: The titles of the list's filters that the groups, and so their Retry buttons, do not apply.
    """

    url: str
    period: str
    ignored: list[str]


def build_failure_groups_link(changelist: Any) -> FailureGroupsLink:
    """Return the link for a change list. Without a period in the list, the groups cover all failures."""
    params, period = {}, ANY_TIME
    ignored = [_("search")] if changelist.query.strip() else []
    tasks = {row.task for row in changelist.result_list}
    for spec in changelist.filter_specs:
        if isinstance(spec, StateFilter) or not any(spec.used_parameters.values()):
            continue
        # A subclass of the admin can add Django's field filters.
        name = getattr(spec, "parameter_name", None)
        if isinstance(spec, JobAgeFilter) and spec.value() in PERIODS:
            period = str(spec.value())
        elif name == "task" and len(tasks) == 1:
            (params[name],) = tasks  # The groups need the path, but the list also accepts a name.
        elif name in SHARED_PARAMS and not (name == "task" and tasks):
            params[name] = spec.value()
        else:
            ignored.append(str(spec.title))
    url = admin_url("failure_groups", over=period, **params)
    return FailureGroupsLink(url=url, period=str(GROUPED_PERIODS[period][1]), ignored=ignored)
