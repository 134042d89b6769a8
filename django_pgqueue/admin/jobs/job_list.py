"""The admin's job list: its state tabs, filter menus, search results and the summary of each job."""

from dataclasses import dataclass
from datetime import timedelta
from functools import cached_property
from typing import Any

from django.contrib.admin.views.main import ORDER_VAR
from django.db.models import Case, F, OuterRef, Q, QuerySet, Subquery, When
from django.db.models.functions import JSONObject, Left
from django.http import HttpRequest
from django.utils.text import capfirst
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from ...constants import (
    EXTERNAL_ID_HEADER,
    UNFINISHED_STATES,
    WAITING_STATES,
    State,
    parse_row_id,
)
from ...models import Answer, Failure, Job
from ...models.event import select_postponement
from ...models.querysets import match_workflow
from ...monitoring.arguments import JobValueReader
from ...monitoring.counts import STATE_INDEXES, CappedCount, count_jobs_by_state
from ...monitoring.keys import mask_key
from ...text.formatting import format_number
from .. import display, timeouts
from ..arguments import format_listed_arguments
from ..changelist import BoundedChangeList
from ..confirmation import encode_listed_jobs, get_confirmed_job_ids
from ..filters import (
    ANY_TIME,
    BEFORE_PARAM,
    PERIODS,
    JobAgeFilter,
    LastExceptionFilter,
    QueueFilter,
    StateFilter,
    TaskFilter,
)
from ..page_state import get_page_state
from .columns import MAX_LINE_CHARS, age
from .job_detail import find_jobs_by_unique_key
from .search import JobSearch, JobSearchResult, SearchTerms
lazy from .model_admin import JobAdmin

# A payload must be read completely to be redacted, so the list omits larger ones.
MAX_LISTED_PAYLOAD_CHARS = 64_000
# How long one page may spend on removing large sensitive arguments, so that it can list the other arguments.
LARGE_PAYLOAD_TIME_LIMIT = timedelta(seconds=2)
# The most jobs that a search or "Select all" covers. The IDs become query parameters, of which PostgreSQL
# accepts 65,535.
MAX_SEARCH_MATCHES = 50_000
MAX_NAMED_TASKS = 3
# Sorts by age in a link. Django's own value is the column's position, which depends on the user's permissions.
OLDEST_FIRST = "age"


def build_oldest_waiting_url(queue: str) -> str:
    """Return the URL that lists a queue's due jobs, which "Oldest wait" measures, oldest first."""
    return display.admin_url(
        "job_changelist", queue=queue, state=StateFilter.due, **{ORDER_VAR: OLDEST_FIRST}
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class JobStateTab:
    """A link above the job list that filters by state. `count` is text such as "12" or "100,000+", or empty."""

    label: str
    url: str
    count: str
    is_selected: bool


class JobChangeList(BoundedChangeList):
    """The change list for jobs, which adds state tabs and a time-limited search of arguments and errors."""

    model_admin: JobAdmin
    search_result: JobSearchResult | None = None
    # The jobs whose ID, external ID or reserved unique key is the search term. Indexes find these jobs at any age.
    exact_match_ids: tuple[int, ...] = ()
    # The jobs that "Select all" applies to, or None if they are not loaded.
    all_ids: list[int] | None = None

    def get_queryset(
        self, request: HttpRequest, exclude_parameters: list[str | None] | None = None
    ) -> QuerySet[Any]:
        """Return the jobs that match the filters and the search."""
        self.tab = self.params.get("state", "")
        # Actions treat the due jobs as ready, so that they spare a job that has started since it was listed.
        self.state = State.READY if self.tab == StateFilter.due else self.tab
        if self.params.get(ORDER_VAR) == OLDEST_FIRST and age in self.list_display:
            self.params[ORDER_VAR] = position = str(list(self.list_display).index(age))
            self.filter_params[ORDER_VAR] = [position]
        self.jobs_in_any_state = super().get_queryset(request, ["state"])
        jobs = super().get_queryset(request, exclude_parameters)
        return self._search(request, jobs, term) if (term := self.query.strip()) else jobs

    def select_matching_ids(self, limit: int) -> list[Any]:
        """Return the IDs of the first `limit` matching jobs, in the order of the list."""
        if not self.ordering_note:
            return super().select_matching_ids(limit)
        ids: list[int] = []
        for state, condition, ordering in STATE_INDEXES:
            if state in UNFINISHED_STATES and self.tab in (state, StateFilter.unfinished):
                jobs = self.jobs_in_any_state.filter(condition).order_by(*ordering)
                ids += jobs.values_list("pk", flat=True)[: limit - len(ids)]
        return ids

    @property
    def ordering_note(self) -> str:
        """A description of the order if the list uses `STATE_INDEXES`, or else an empty string."""
        if self.query.strip() or self.params.get(ORDER_VAR):
            return ""
        notes: dict[str, str] = {
            State.READY: _("Jobs are listed by queue, in the order in which each queue will start them."),
            State.SCHEDULED: _("Jobs are listed in the order in which they become due."),
            State.BLOCKED: _(
                "Jobs are listed by limit, in the order in which each will unblock them, except that an ordered limit"
                " ignores priority. Workflow steps follow."
            ),
            State.RUNNING: _("Jobs are listed in the order in which they were enqueued."),
            StateFilter.unfinished: _("Running jobs are listed first."),
        }
        return notes.get(self.tab, "")

    @property
    def paused_queues_note(self) -> str:
        """A sentence that names the paused queues in which this page's jobs are waiting, or an empty string."""
        names = {job.queue for job in self.result_list if job.state in WAITING_STATES and job.is_queue_paused}
        text = _("No jobs start in these paused queues: %(queues)s.")
        return text % {"queues": ", ".join(sorted(names))} if names else ""

    @property
    def failure_groups_url(self) -> str:
        """The URL that groups these failed jobs by cause. Empty if its Retry buttons would cover other jobs too."""
        if self.tab != State.FAILED or self.query.strip() or not display.can_view_all("failure"):
            return ""
        params = {"over": ANY_TIME}
        for spec in self.filter_specs:
            if isinstance(spec, StateFilter) or not any(spec.used_parameters.values()):
                continue
            if isinstance(spec, JobAgeFilter) and spec.value() in PERIODS:
                params["over"] = str(spec.value())
            elif isinstance(spec, TaskFilter | QueueFilter | LastExceptionFilter):
                params[spec.parameter_name] = str(spec.value())
            else:
                return ""
        return display.admin_url("failure_groups", **params)

    @property
    def hidden_matches_url(self) -> str:
        """The URL of the unfiltered search if the filters hide a job that the term identifies, or an empty string."""
        if not (self.exact_match_ids and (filters := self.get_filters_params())):
            return ""
        matches = Q(pk__in=self.exact_match_ids)
        with timeouts.give_up_on_timeout():
            if self.root_queryset.filter(matches).count() > self.queryset.filter(matches).count():
                return self.get_query_string(dict.fromkeys(filters))
        return ""

    def count_matching_rows(self) -> CappedCount:
        """Return the count of the selected tab, if it has one, so that the tab and the list agree."""
        return self.counts_by_state.get(self.tab) or super().count_matching_rows()

    @cached_property
    def counts_by_state(self) -> dict[str, CappedCount]:
        """The number of jobs in each state that match the other filters. A search has no such counts."""
        if self.query.strip():
            return {}
        tabs = {state: {state} for state in State.values}
        tabs |= {"": set(State.values), StateFilter.unfinished: set(UNFINISHED_STATES)}
        if self.tab not in ("", State.DONE) and self.get_filters_params().keys() != {"state"}:
            # Filtering the done jobs would scan the table, although this list needs only its own index.
            del tabs[""], tabs[State.DONE]
        totals = count_jobs_by_state(self.jobs_in_any_state, tabs.keys())
        return {
            tab: CappedCount.from_limited_count(sum(totals[state] for state in states))
            if states <= totals.keys()
            else CappedCount(None)
            for tab, states in tabs.items()
        }

    def _search(self, request: HttpRequest, jobs: QuerySet[Any], term: str) -> QuerySet[Any]:
        if ids := get_confirmed_job_ids(request):  # A confirmed action names its jobs.
            return jobs.filter(pk__in=ids)
        job_id = parse_row_id(term.removeprefix("#"))
        if job_id is not None and term.startswith("#"):
            self.exact_match_ids = (job_id,)
            return jobs.filter(pk=job_id)
        terms = SearchTerms.parse(term)
        jobs, identifier = jobs.filter(*map(match_workflow, terms.workflow_ids)), terms.identifier
        if not (terms.filters or terms.words):
            return jobs
        # Django calls this method again to run an action.
        if self.search_result is None:
            external_matches = self._find_jobs_by_external_id(identifier, jobs.db)
            self.exact_match_ids = (
                *external_matches,
                *find_jobs_by_unique_key(identifier),
                *Answer.objects.using(jobs.db)
                .filter(key=identifier)
                .exclude(job=None)
                .values_list("job", flat=True),
                *([] if job_id is None else [job_id]),
            )
            # A number or a filter is likely to match an argument too.
            if external_matches and job_id is None and not terms.filters:
                self.search_result = JobSearchResult(is_complete=len(external_matches) <= MAX_SEARCH_MATCHES)
            else:
                self.search_result = self._run_search(request, jobs, term)
        matches = jobs.filter(pk__in=[*self.exact_match_ids, *self.search_result.job_ids])
        if job_id is None or self.params.get(ORDER_VAR):
            return matches
        return matches.order_by(Case(When(pk=job_id, then=0), default=1), "-pk")

    def _run_search(self, request: HttpRequest, jobs: QuerySet[Any], term: str) -> JobSearchResult:
        search = JobSearch(
            jobs,
            term,
            redact=self.model_admin.redact,
            visible_failures=display.match_visible("failure"),
        )
        return search.run(
            before_id=parse_row_id(request.GET.get(BEFORE_PARAM, "").strip()),
            time_limit=self.model_admin.search_time_limit,
            max_matches=MAX_SEARCH_MATCHES + 1,
        )

    def load_all_ids(self) -> None:
        """Set `all_ids` for "Select all", unless the query times out."""
        if not self.has_timed_out:
            with timeouts.give_up_on_timeout():
                # One statement, so that a job is found even if it moves between two unfinished states.
                ids = self.queryset.order_by().values_list("pk", flat=True)
                self.all_ids = list(ids[: MAX_SEARCH_MATCHES + 1])
        self.has_timed_out = self.all_ids is None

    def _find_jobs_by_external_id(self, external_id: str, using: str) -> list[int]:
        headers = self.model_admin.redact({EXTERNAL_ID_HEADER: external_id})
        if not isinstance(headers, dict) or headers.get(EXTERNAL_ID_HEADER) != external_id:
            return []  # A match would confirm a guess at a redacted value.
        jobs = Job.objects.using(using).with_external_id(external_id)
        return list(jobs.values_list("pk", flat=True)[: MAX_SEARCH_MATCHES + 1])

    def get_results(self, request: HttpRequest) -> None:
        """Load the current page's jobs, and format their redacted arguments as `arguments_text`."""
        super().get_results(request)
        if self.incomplete_notice:
            self.total = CappedCount(self.result_count or None, is_partial=True)
            self.full_result_count = self.result_count
        reader = JobValueReader(self.model_admin.redact)
        for job in self.result_list:
            job.arguments_text = format_listed_arguments(job, reader)
            if job.state == State.BLOCKED and job.limit_key:
                job.shown_limit_key = mask_key(job.limit_key, job.task, job.payload_text, reader)
        get_page_state(request).job_list = self

    @property
    def listed_jobs(self) -> str:
        """The value of the hidden field that tells an action how this page showed its jobs."""
        return encode_listed_jobs(self.result_list)

    @property
    def older_rows_url(self) -> str:
        """The URL that continues an incomplete search with older jobs, or an empty string."""
        result = self.search_result
        if result is None or result.is_complete or result.oldest_searched_id is None:
            return ""
        return self.get_query_string({BEFORE_PARAM: str(result.oldest_searched_id)})

    @property
    def incomplete_notice(self) -> str:
        """A warning that the list, the search or "Select all" misses matching jobs, or an empty string."""
        found_ids = self.search_result.job_ids if self.search_result else ()
        if max(len(found_ids), len(self.exact_match_ids), len(self.all_ids or ())) > MAX_SEARCH_MATCHES:
            return _("More than %(count)s jobs match. Add a filter or a search term.") % {
                "count": format_number(MAX_SEARCH_MATCHES)
            }
        if self.search_result is None or self.search_result.is_complete:
            return super().incomplete_notice
        return _(
            "The search is incomplete: it reached its time limit before the oldest jobs."
            " Choose a state, queue or task to search further back."
        )

    @property
    def unnamed_arguments_notice(self) -> str:
        """A warning that a `name=value` search may have missed jobs, or an empty string."""
        if self.search_result is None or not (unnamed := self.search_result.unnamed):
            return ""
        tasks = [task for task, _count in unnamed.most_common(MAX_NAMED_TASKS)]
        return ngettext(
            "%(count)s job is left out, although one of its positional arguments may have this value. This"
            " process cannot import the task or find the argument's name in its signature: %(tasks)s.",
            "%(count)s jobs are left out, although one of their positional arguments may have this value. This"
            " process cannot import the task or find the argument's name in its signature: %(tasks)s.",
            unnamed.total(),
        ) % {
            "count": format_number(unnamed.total()),
            "tasks": ", ".join(tasks + ["…"] * (len(unnamed) > len(tasks))),
        }

    @property
    def redacted_filter_notice(self) -> str:
        """An explanation of why a filter such as `password=secret` matches nothing, or an empty string."""
        filters = SearchTerms.parse(self.query.strip()).filters
        names = ", ".join(item.name for item in filters if item.is_redacted())
        return names and _("Redacted values cannot be searched: %(names)s.") % {"names": names}

    def get_select_all_refusal(self, request: HttpRequest) -> str:
        """Return why "Select all" would miss matching jobs and what to do instead, or "" if it would miss none."""
        before_id = parse_row_id(request.GET.get(BEFORE_PARAM, "").strip())
        if before_id is not None and self.root_queryset.filter(pk__gte=before_id).exists():
            return _("This list leaves out the newer jobs. Start again from the newest jobs.")
        return self.incomplete_notice

    def get_selection_warnings(self) -> list[str]:
        """Return the ways in which the selected jobs may differ from what the user expects. Some may be empty."""
        return [self.incomplete_notice, self.unnamed_arguments_notice]

    def describe_filters(self) -> list[str]:
        """Return one line for each condition that the listed jobs meet."""
        terms = SearchTerms.parse(self.query.strip())
        exact = _("The argument or header %(name)s is exactly %(value)s")
        lines = [exact % {"name": item.name, "value": item.text} for item in terms.filters]
        lines += [f"{_('Workflow')}: #{pk}" for pk in terms.workflow_ids]
        lines += [_("The job matches the search term “%(word)s”") % {"word": word} for word in terms.words]
        has_key = Q(pk__in=self.exact_match_ids) | Q(unique_key=terms.identifier)
        if terms.filters and self.queryset.filter(has_key).exists():
            lines.append(_("Or the job has the key or external ID “%(key)s”") % {"key": terms.identifier})
        for spec in self.filter_specs:
            choices = list(spec.choices(self))[1:]  # The first is "All".
            lines += [
                f"{capfirst(spec.title)}: {choice['display']}" for choice in choices if choice["selected"]
            ]
        return lines

    def get_state_tabs(self) -> list[JobStateTab]:
        """Return the tabs above the job list, one for each job state."""
        choices = [("", _("All")), (StateFilter.unfinished, _("unfinished")), *State.choices]
        if self.tab == StateFilter.due:
            choices.append((StateFilter.due, _("due")))
        if self.tab in (State.RUNNING, StateFilter.expired):
            choices.append((StateFilter.expired, _("lease expired")))
        return [
            JobStateTab(
                label=str(label),
                url=self.get_query_string({"state": state or None}, remove=[BEFORE_PARAM]),
                count=str(self.counts_by_state.get(state, "")),
                is_selected=state == self.tab,
            )
            for state, label in choices
        ]


def build_last_error_expression() -> Case:
    """Return an expression for the kind, class and message of a job's latest failure. It is NULL after a success."""
    # Ordering by `id + 0` makes PostgreSQL use the index on the job ID instead of the primary key.
    visible = Failure.objects.filter(display.match_visible("failure"))
    failures = visible.filter(job_id=OuterRef("pk")).order_by((F("id") + 0).desc())
    error = JSONObject(
        kind="kind", exception_class="exception_class", message=Left("message", MAX_LINE_CHARS)
    )
    has_never_run = Q(state__in=WAITING_STATES, last_attempted_at__isnull=True)
    return Case(
        When(~Q(shown_state=State.DONE) & ~has_never_run, then=Subquery(failures.values_list(error)[:1]))
    )


def build_postponement_error_expression() -> Case:
    """Return an expression for the error of a job that is waiting for a worker with a matching task, or NULL."""
    error = select_postponement(Left("note", MAX_LINE_CHARS))
    return Case(When(state__in=WAITING_STATES, then=error))
