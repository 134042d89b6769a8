"""The admin for concurrency and rate limits, which shows their usage, edits their overrides and resumes them."""

from copy import copy
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

from django import forms
from django.contrib import admin, messages
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.contrib.admin.views.main import ChangeList
from django.core.exceptions import PermissionDenied, ValidationError
from django.db.models import Model, Q, QuerySet
from django.db.models.functions import Now, Right
from django.db.models.lookups import In
from django.http import HttpRequest, HttpResponse
from django.urls import URLPattern
from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from ..conf import get_health_thresholds
from ..constants import BURST, LIMIT_CONCURRENCY, MAX_LIMIT_KEY, ORDERED, State
from ..db.routing import get_queue_database
from ..models import Job, LimitState
from ..text.formatting import format_duration
from . import display
from .base import ChangeTrackingModelForm, WholeNumberField, get_job_redactor
from .changelist import BoundedChangeList
from .filters import ChoiceFilter
from .status_page import StatusPage, StatusPageAdmin, render_details
lazy from ..monitoring.counts import CappedCount, give_up_on_slow_count, rank_limit_keys_by_blocked_jobs
lazy from ..monitoring.health import describe_stalled_limit
lazy from ..monitoring.keys import build_key_mask, mask_limit_keys, unmask_limit_key
lazy from ..monitoring.limits import fetch_limit_settings, format_limit_rule, format_rate, limit_status
lazy from ..monitoring.stalls import fetch_stalled_limits
lazy from ..operations.limits import resume_limit, save_limit_overrides
lazy from ..redaction import REDACTED
lazy from ..tasks.arguments import may_produce_key
lazy from ..tasks.limits import find_declared_rules, get_default_rate_limit_burst, list_declared_keys
lazy from ..tasks.registry import discover_tasks
lazy from ..text.parsing import parse_rate

if TYPE_CHECKING:
    from .rows import LimitRow

MAX_SEARCHED_KEYS = 10_000


@admin.display(description=gettext_lazy("key"))
def limit_key(limit: LimitRow) -> str:
    """Show the key that identifies a concurrency or rate limit, wrapping long keys across lines."""
    return display.render_name(limit.key)


def _is_used_only_by_spend(limit: LimitRow) -> bool:
    """Return whether the rate was stored by `spend()`, and no task or job has the key."""
    has_jobs = limit.job_id or limit.concurrency is not None or limit.active.value or limit.blocked.value
    return limit.rate is not None and not (has_jobs or find_declared_rules([limit.key]))


def _classify_limit(limit: LimitRow) -> tuple[str, str, str]:
    """Return the variant and the label of the limit's badge, and a sentence that explains its state."""
    status = limit.status
    stopped = _("The concurrency is 0, so no job is unblocked.") if status.concurrency == 0 else ""
    counts = _("%(active)s active, %(blocked)s blocked") % {"active": limit.active, "blocked": limit.blocked}
    if _is_used_only_by_spend(limit):
        counts = _(
            "Only spend() uses this limit. The jobs that wait for it are running, and are not counted here."
        )
        stopped = stopped and counts
    if status.paused_for is not None:
        return "scheduled", _("paused, %(time)s left") % {"time": format_duration(status.paused_for)}, stopped
    if stopped:
        return "scheduled", _("stopped"), stopped
    if limit.stall is not None and not limit.stall.paused_for:
        return "failed", _("stalled"), describe_stalled_limit(limit.stall, limit.shown_key)
    if limit.active.value is None:
        return "cancelled", _("unknown"), ""
    if status.is_full or status.is_held or status.next_token_in is not None:
        return "attention" if status.blocked else "done", _("reached"), counts
    if status.active or status.blocked:
        return "done", _("busy"), counts
    return "ready", _("idle"), counts


def _describe_debt(limit: LimitRow) -> str:
    text = _(
        "Calls of spend() have left a debt that lasts %(time)s. Resume forgives it, unless there is a pause."
    )
    return text % {"time": format_duration(limit.status.in_debt_for)} if limit.status.in_debt_for else ""


def _describe_unknown_key(limit: LimitRow) -> str:
    text = _(
        "No task declares a limit with this key, so check its spelling. A task's own key starts with the task's path,"
        " as in shop.tasks.send:tenant-42."
    )
    is_used = limit.active.value or limit.blocked.value or limit.job_id
    return text if limit.concurrency is None and limit.rate is None and not is_used else ""


def _describe_pause(limit: LimitRow) -> str:
    job_id, paused_for = limit.status.paused_by_job_id, limit.status.paused_for
    if paused_for is None:
        return ""
    exists = Job.objects.using(get_queue_database()).filter(pk=job_id or 0).exists()
    job = display.render_job_link(job_id, exists=exists)
    text = _("Job {job} has paused the limit, which resumes in {time}.")
    return format_html(text, job=job, time=format_duration(paused_for))


@admin.display(description=gettext_lazy("state"))
def limit_state(limit: LimitRow) -> str:
    """Show whether the limit is idle, busy, reached, paused, stopped or, as the dashboard reports it, stalled."""
    variant, label, _sentence = _classify_limit(limit)
    return format_html('<span class="pgqueue-badge pgqueue-{}">{}</span>', variant, label)


@admin.display(description=gettext_lazy("active jobs"))
def active_job_count(limit: LimitRow) -> str:
    """Show the number of ready and running jobs that count towards the limit."""
    return str(limit.active)


@admin.display(description=gettext_lazy("blocked"))
def blocked_job_count(limit: LimitRow) -> str:
    """Show the number of jobs blocked by the limit, as a link to those jobs."""
    if limit.blocked.value == 0:
        return "0"
    url = display.admin_url("job_changelist", blocked_by=limit.shown_key, state=State.BLOCKED.value)
    return display.render_link(url, str(limit.blocked), css_class="pgqueue-count")


@admin.display(description=gettext_lazy("effective limit"))
def effective_limit(limit: LimitRow) -> str:
    """Show the concurrency and rate that currently apply, including overrides."""
    return limit.status.rule or display.EMPTY_VALUE


@admin.display(description=gettext_lazy("declared limit"))
def declared_limit(limit: LimitRow) -> str:
    """Show the concurrency and rate limit as declared in code, ignoring manual overrides.

    The values come from the newest job that uses the limit.
    """
    is_ordered = limit.concurrency == ORDERED
    concurrency = None if is_ordered else limit.concurrency
    return (
        format_limit_rule(concurrency, limit.rate, limit.burst, is_ordered=is_ordered) or display.EMPTY_VALUE
    )


@admin.display(description=gettext_lazy("overridden by"))
def overridden_by(limit: LimitRow) -> str:
    """Show who last overrode the limit's values or removed the override, and when."""
    if limit.set_at is None:
        return display.EMPTY_VALUE
    ago = _("%(age)s ago") % {"age": format_duration(limit.clock - limit.set_at)}
    name = limit.set_by or _("an operator")
    actor = name if limit.is_overridden else _("cleared by %(name)s") % {"name": name}
    return format_html("{} {}", actor, display.render_time_element(limit.set_at, ago))


@admin.display(description=gettext_lazy("next start allowed"))
def time_until_next_allowed_start(limit: LimitRow) -> str:
    """Show the time until the rate limit and any pause allow another job to start."""
    due = max(filter(None, [limit.status.next_token_in, limit.status.paused_for]), default=None)
    return display.EMPTY_VALUE if due is None else _("in %(time)s") % {"time": format_duration(due)}


@admin.display(description=gettext_lazy("first in line"))
def first_job_in_line(limit: LimitRow) -> str:
    """Link to the job for which the other jobs of an ordered limit wait."""
    job_id = limit.status.head_id
    return display.EMPTY_VALUE if job_id is None else display.render_job_link(job_id)


class LimitStateFilter(ChoiceFilter):
    """List only the limits that a job has paused, that a concurrency of 0 has stopped, or that are stalled."""

    title = gettext_lazy("state")
    parameter_name = "state"
    options = [
        ("paused", gettext_lazy("paused")),
        ("stopped", gettext_lazy("stopped")),
        ("stalled", gettext_lazy("stalled")),
    ]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the limits in the selected state."""
        if self.value() == "stalled":
            stalls = fetch_stalled_limits(get_health_thresholds().stalled_limit_after, using=queryset.db)
            return queryset.filter(pk__in=[stall.key for stall in stalls if not stall.paused_for])
        if self.value() == "stopped":
            return queryset.filter(concurrency_override=0)
        return queryset.filter(paused_until__gt=Now()) if self.value() == "paused" else queryset


class HasOverrideFilter(ChoiceFilter):
    """List only the concurrency and rate limits whose values were overridden manually."""

    title = gettext_lazy("overrides")
    parameter_name = "numbers"
    options = [("set", gettext_lazy("overridden"))]
    conditions = {"set": ~Q(*((name, None) for name in LimitState.OVERRIDE_FIELDS))}


class RateField(forms.Field):
    """A rate that is typed and shown as text such as "100/m". Its value is the number of starts per second."""

    def prepare_value(self, value: Any) -> Any:
        """Format a stored rate, and leave typed text as it is."""
        return format_rate(value) if isinstance(value, float | int) else value

    def to_python(self, value: Any) -> float | None:
        """Parse the text, which may be blank."""
        if not (text := str(value or "").strip()):
            return None
        try:
            return parse_rate(text)
        except ValueError as error:
            message = _("Enter a rate such as 100/m: %(reason)s. To stop all jobs, set the concurrency to 0.")
            raise ValidationError(message % {"reason": error}) from None


class LimitOverrideForm(ChangeTrackingModelForm):
    """The form for manually overriding a concurrency or rate limit. Blank fields keep the values set in code."""

    concurrency_override = WholeNumberField(
        label=gettext_lazy("Concurrency"),
        min_value=0,
        max_value=LIMIT_CONCURRENCY.maximum,
        required=False,
        help_text=gettext_lazy(
            "The maximum number of ready and running jobs; 0 blocks all further jobs. "
            "Leave blank to use the task's value."
        ),
    )
    rate_override = RateField(
        label=gettext_lazy("Rate"),
        required=False,
        help_text=gettext_lazy(
            "The number of job starts per period, such as 100/m, 5/s, 20/h or 3/10m. A number alone is per second. "
            "Leave blank to use the task's value."
        ),
    )
    burst_override = WholeNumberField(
        label=gettext_lazy("Burst"),
        min_value=BURST.minimum,
        max_value=BURST.maximum,
        required=False,
        help_text=gettext_lazy(
            "The number of jobs that can start in a single burst. Leave blank to use the rate's default, or a "
            "larger burst that the task has chosen."
        ),
    )

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        limit = self.instance
        if not limit.is_burst_explicit and limit.burst_override == self._choose_burst(limit.rate_override):
            self.initial["burst_override"] = None
        elif limit.burst_override:
            self.initial["burst_override"] = int(limit.burst_override)  # The column is a float.

    def clean(self) -> dict[str, Any]:
        """Refuse a change that would have no effect, and set `changes` to the columns to save."""
        data: dict[str, Any] = super().clean() or self.cleaned_data
        self.changes = {name: data[name] for name in self.changed_data if name in data}
        if (self.changes.get("concurrency_override") or 0) > 1 and self.instance.status.is_ordered:
            text = _("This limit is ordered, so it runs one job at a time. Enter 0 or 1, or leave it blank.")
            self.add_error("concurrency_override", text)
        elif self.changes.get("concurrency_override") and _is_used_only_by_spend(self.instance):
            text = _(
                "A limit that only spend() uses has no concurrency. Enter 0 to stop it, or leave this blank."
            )
            self.add_error("concurrency_override", text)
        if self.changes.keys() & {"rate_override", "burst_override"} and not self.errors:
            values = {**self.initial, **self.changes}
            rate, burst = values["rate_override"], values["burst_override"]
            if burst and not (rate or self.instance.rate):
                self.add_error(
                    "burst_override", _("A burst needs a rate. Enter a rate, or leave this blank.")
                )
            self.changes["is_burst_explicit"] = bool(burst)
            if not burst:  # Workers read only the column, so a blank burst may need a value.
                self.changes["burst_override"] = self._choose_burst(rate)
        return data

    def _choose_burst(self, rate: float | None) -> float | None:
        """Return the default burst of an overridden rate, or None if the task has chosen one that is large enough."""
        if not rate:
            return None
        limit, default = self.instance, get_default_rate_limit_burst(rate)
        # The declared rate's default does not carry over, because it can be far too large for a slower rate.
        is_chosen = limit.rate and limit.burst != get_default_rate_limit_burst(limit.rate)
        return None if is_chosen and (limit.burst or 1) >= default else default


class LimitChangeList(BoundedChangeList):
    """The change list for limits, which starts with the limit that blocks the most jobs."""

    max_ranked_keys = 10_000

    def select_matching_ids(self, limit: int) -> list[Any]:
        """Return the matching keys, ordered by their blocked jobs and then by key."""
        ranked = []
        with give_up_on_slow_count(self.queryset.db):
            ranked = rank_limit_keys_by_blocked_jobs(limit=self.max_ranked_keys, using=self.queryset.db)
        matching = set(self.queryset.filter(pk__in=ranked).values_list("pk", flat=True))
        first = super().select_matching_ids(limit)
        return list(dict.fromkeys([*(key for key in ranked if key in matching), *first]))[:limit]


@admin.register(LimitState)
class LimitAdmin(StatusPageAdmin):
    """Admin for concurrency and rate limits. Only the overrides are editable."""

    ordering = ("pk",)
    form = LimitOverrideForm
    editable = True
    list_display = [
        limit_key,
        limit_state,
        *display.add_mobile_labels(active_job_count, blocked_job_count),
        *display.add_mobile_labels(effective_limit, declared_limit, overridden_by),
    ]
    list_filter = [LimitStateFilter, HasOverrideFilter]
    search_fields = ["key"]
    search_help_text = gettext_lazy("Search by any part of the limit key, such as the task path.")
    fieldsets = [(gettext_lazy("Overrides"), {"fields": LimitState.OVERRIDE_FIELDS})]

    def get_readonly_fields(self, request: HttpRequest, obj: Model | None = None) -> Any:
        """Return no fields, because the form contains only the overrides."""
        return ()

    def build_status_page(self, request: HttpRequest, obj: LimitRow) -> StatusPage:
        """Return the limit's state and details."""
        counts = [active_job_count, blocked_job_count, time_until_next_allowed_start]
        if obj.status.is_ordered:
            counts.append(first_job_in_line)
        url = self.with_preserved_filters(request, display.admin_url("limitstate_resume", obj.shown_key))
        url += f"{'&' if '?' in url else '?'}was_paused=1" if obj.status.paused_for else ""
        debt = _describe_debt(obj)
        can_resume = (obj.status.paused_for or debt) and self.has_change_permission(request, obj)
        return StatusPage(
            title=_("Limit %(key)s") % {"key": obj.shown_key},
            badge=limit_state(obj),
            summary=[_describe_pause(obj), _classify_limit(obj)[2], debt, _describe_unknown_key(obj)],
            buttons=[(url, _("Resume"))] if can_resume else [],
            buttons_submit_form=True,
            jobs_url=display.admin_url("job_changelist", limit_key=obj.shown_key),
            details=render_details(obj, [*counts, effective_limit, declared_limit, overridden_by]),
        )

    def get_urls(self) -> list[URLPattern]:
        """Add the URL for the "Resume" button."""
        return [self.route_button("resume", self.resume_view), *super().get_urls()]

    def resume_view(self, request: HttpRequest, key: str) -> HttpResponse | None:
        """Handle the "Resume" button, which also saves what the user has typed in the limit's form."""
        limit = self.get_object(request, key)
        if not self.has_change_permission(request, limit):
            raise PermissionDenied
        if limit and (errors := self.save_submitted_form(request, limit)):
            return errors
        # A pause can end while its page is open. The debt behind it must then stay.
        is_as_shown = limit and (limit.status.paused_for or "was_paused" not in request.GET)
        if not (limit and is_as_shown and resume_limit(limit.key)):
            self.message_user(request, f"{_('Not paused')}.", messages.WARNING)
        elif limit.status.paused_for:
            self.log_change(request, limit, _("Resumed"))
            self.message_user(request, _("Resumed the limit. The job that paused it keeps its delay."))
            if (status := fetch_limit_settings([limit.key], using=get_queue_database())[0]).is_held:
                text = _("The limit is ordered, so its jobs still wait for job {job}, which is not due yet.")
                job = display.render_job_link(status.head_id)
                self.message_user(request, format_html(text, job=job), messages.WARNING)
        else:
            self.log_change(request, limit, _("Forgave the debt"))
            self.message_user(
                request, _("Forgave the debt. The jobs that wait in spend() book their turns again.")
            )
        return None

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show the list, and offer the searched key and the declared ones, which have rows only while they are used."""
        if self.get_queryset(request).query.where or not self.has_change_permission(request):
            return super().changelist_view(request, extra_context)
        discover_tasks()
        term = request.GET.get("q", "").strip()
        declared = {"…".join(texts): len(texts) == 1 for texts in list_declared_keys()}
        declared |= dict.fromkeys(filter(_may_add_key, _complete_key(term)), True)
        keys = {term: True} if _may_add_key(term) else {}
        keys |= {key: is_constant for key, is_constant in declared.items() if _has_words(key, term)}
        stored = set(self.get_queryset(request).filter(pk__in=keys).values_list("pk", flat=True))
        unused = [
            (key, display.admin_url("limitstate_change", key) if keys[key] else "", key in declared)
            for key in keys
            if key not in stored
        ]
        return super().changelist_view(request, {"unused_keys": unused, **(extra_context or {})})

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> type[ChangeList]:
        """Return the change list class that sorts by blocked jobs."""
        return LimitChangeList

    def prepare_changelist_rows(self, request: HttpRequest, ids: list[Any]) -> list[LimitRow]:
        """Fetch one page of limits, and set `status` on each to its current job counts and settings."""
        limits = _attach_status_to_limits(super().prepare_changelist_rows(request, ids), self.admin_site)
        return [_copy_with_shown_key(limit) for limit in limits]

    def response_action(
        self, request: HttpRequest, queryset: QuerySet[Any], *args: Any, **kwargs: Any
    ) -> Any:
        """Run one of the project's actions. The checkboxes have the keys as they are shown."""
        data = request.POST.copy()
        data.setlist(ACTION_CHECKBOX_NAME, [*map(_unmask_key, data.getlist(ACTION_CHECKBOX_NAME))])
        request.POST = data  # type: ignore[assignment]
        return super().response_action(request, queryset, *args, **kwargs)

    def render_change_form(
        self, request: HttpRequest, context: dict[str, Any], *args: Any, **kwargs: Any
    ) -> HttpResponse:
        """Render the limit's page, whose links have the key as it is shown."""
        context["original"] = _copy_with_shown_key(context["original"])
        return super().render_change_form(request, context, *args, **kwargs)

    def log_change(self, request: HttpRequest, obj: LimitRow, message: Any) -> Any:
        """Record a change under the key as it is shown."""
        return super().log_change(request, _copy_with_shown_key(obj), message)

    def get_object(
        self, request: HttpRequest, object_id: str, from_field: str | None = None
    ) -> LimitRow | None:
        """Return the limit with its status attached. Without a row it is unsaved, unless a project filters the rows."""
        key = _unmask_key(object_id)
        if limit := super().get_object(request, key, from_field):
            return _attach_status_to_limits([limit], self.admin_site)[0]
        if self.get_queryset(request).query.where or not _may_add_key(key):
            return None
        (unsaved,) = _attach_status_to_limits([cast("LimitRow", LimitState(key=key))], self.admin_site)
        unsaved.shown_key = object_id  # The user has typed it, or else it stays masked.
        return unsaved

    def get_search_results(
        self, request: HttpRequest, queryset: QuerySet[Any], search_term: str
    ) -> tuple[QuerySet[Any], bool]:
        """Search the keys as they are shown, so that a masked key cannot be guessed piece by piece."""
        if not (term := search_term.strip()):
            return queryset, False
        matches, _has_duplicates = super().get_search_results(request, queryset, term)
        keys = list(matches.values_list("pk", flat=True)[:MAX_SEARCHED_KEYS])
        shown_keys = mask_limit_keys(keys, using=queryset.db, redact=get_job_redactor(self.admin_site))
        found = [
            key
            for key, shown in zip(keys, shown_keys, strict=True)
            if shown == key or _has_words(shown, term)
        ]
        return queryset.filter(pk__in=[_unmask_key(term), *found]), False

    def match_history(self, object_ids: list[str]) -> Q:
        """Select the limits' changes, whether or not their keys were masked when the changes were made."""
        keys, ending = [*map(_unmask_key, object_ids)], Right("object_id", len(build_key_mask("")))
        return Q(object_id__in=keys) | Q(In(ending, [*map(build_key_mask, keys)]))

    def get_history_names(self, names: dict[str, str]) -> dict[str, str]:
        """Mask the keys that were recorded in full."""
        keys, redact = [key for key in names if REDACTED not in key], get_job_redactor(self.admin_site)
        return names | dict(
            zip(keys, mask_limit_keys(keys, using=get_queue_database(), redact=redact), strict=True)
        )

    def save_model(self, request: HttpRequest, obj: LimitRow, form: LimitOverrideForm, change: bool) -> None:
        """Save only the changed overrides, because workers update the other columns concurrently."""
        if form.changes:
            save_limit_overrides(obj.key, form.changes, by=request.user.get_username())
            redact = get_job_redactor(self.admin_site)  # The history must not record a secret that was typed.
            (obj.shown_key,) = mask_limit_keys([obj.key], using=get_queue_database(), redact=redact)


def _may_add_key(key: str) -> bool:
    return 0 < len(key) <= MAX_LIMIT_KEY and REDACTED not in key and "\x00" not in key


def _complete_key(term: str) -> list[str]:
    """Return the declared keys that consist of a task's path or a prefix, a colon and the search term."""
    starts = {texts: texts[0].partition(":")[0] + ":" for texts in list_declared_keys() if ":" in texts[0]}
    if not term or term.startswith(tuple(starts.values())):
        return []
    return [start + term for texts, start in starts.items() if may_produce_key(texts, start + term)]


def _has_words(key: str, search_term: str) -> bool:
    return all(word in key.lower() for word in search_term.lower().split())


def _copy_with_shown_key(limit: LimitRow) -> LimitRow:
    """Return a copy for the parts of Django that put the primary key in a page. Permission hooks get the original."""
    shown = copy(limit)
    shown.key = limit.shown_key
    return shown


def _unmask_key(text: str) -> str:
    try:
        return unmask_limit_key(text, using=get_queue_database())
    except ValueError:
        return text


def _attach_status_to_limits(limits: list[LimitRow], site: admin.AdminSite) -> list[LimitRow]:
    keys, using = [limit.key for limit in limits], get_queue_database()
    counted, stalled = [], []
    with give_up_on_slow_count(using):
        stalled = fetch_stalled_limits(get_health_thresholds().stalled_limit_after, using=using)
        counted = limit_status(keys, using=using)
    stalls = {stall.key: stall for stall in stalled}
    statuses = counted or fetch_limit_settings(keys, using=using)
    shown_keys = mask_limit_keys(keys, using=using, redact=get_job_redactor(site))
    unseen = [limit.key for limit in limits if limit.concurrency is None and limit.rate is None]
    rules = {rule.key: rule for rule in find_declared_rules(unseen)}
    for limit, status, shown_key in zip(limits, statuses, shown_keys, strict=True):
        limit.status, limit.stall = status, stalls.get(limit.key)
        if rule := rules.get(limit.key):  # No worker has copied the declared values yet.
            limit.concurrency, limit.rate, limit.burst = rule.concurrency, rule.rate, rule.burst
            concurrency = (rule.concurrency or None) if status.concurrency is None else status.concurrency
            limit.status = replace(
                status,
                concurrency=concurrency,
                rate=status.rate or rule.rate,
                burst=limit.burst_override or rule.burst,
                is_ordered=rule.concurrency == ORDERED,
            )
        limit.shown_key = shown_key
        # Decide this now, because an invalid form changes the instance.
        limit.is_overridden = limit.has_overrides
        limit.active = CappedCount(status.active if counted else None)
        limit.blocked = CappedCount(status.blocked if counted else None)
    return limits
