"""Render values for the admin's list columns and detail pages. All text from the database is escaped.

Rows are annotated with `clock`, the database time of the query. Jobs also have `last_worker` and, in lists,
`refused_endings`. Django passes no request to a column, so this module tracks the current request and admin
site.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextvars import ContextVar
from datetime import datetime
from functools import wraps
from typing import Any

from django.contrib import admin
from django.contrib.admin.utils import quote, unquote
from django.core.signals import request_finished
from django.db.models import Model
from django.http import Http404, HttpRequest, HttpResponse
from django.urls import NoReverseMatch, URLPattern, reverse
from django.utils import timezone
from django.utils.html import conditional_escape, format_html, format_html_join
from django.utils.http import urlencode
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from ..constants import WAITING_STATES, State
from ..formatting import showable, spoken
from ..jobs.progress import progress_of
from ..monitoring import history
from ..monitoring.history import ObjectReference, SentencePart, Sentence

NOTHING = "-"
SHOWN_WORKER = 40

# A number of more digits is no int for Python; it is shown as text.
LONGEST_INT = 4000

# Django renders a page after its view has returned, so that it lasts until the request has finished.
_request: ContextVar[HttpRequest | None] = ContextVar("pgqueue_admin_request", default=None)


def badge(word: str, choices: Any, *, tone: str = "") -> str:
    """Return `word` as a badge; a word of a newer version is shown as it is."""
    known = word in choices.values
    label = choices(word).label if known else word
    tone = tone or (word if known else "unknown")
    return format_html('<span class="pgqueue-badge pgqueue-{}">{}</span>', tone, label)


def admin_url(page: str, *args: Any, **query: Any) -> str:
    """Return the address of one of this app's pages on the admin site that serves the request, for `linked()`.

    `args` begin with the row's id, which may hold any text. Nothing if that site does not show the model, or not to
    this user. Numbers are never localised.
    """
    model, _underscore, view = page.partition("_")
    if view in ("changelist", "change") and not may_view(model):
        return ""
    if not has_pages_of(model):
        return ""
    row, others = [quote(str(arg)) for arg in args[:1]], [str(arg) for arg in args[1:]]
    url = reverse(f"admin:django_pgqueue_{page}", args=[*row, *others], current_app=site_name())
    return f"{url}?{urlencode(query)}" if query else url


def linked(url: str, text: object, *, style: str = "") -> str:
    """Return `text` as a link to `url`; as text only if there is none."""
    if not url:
        return format_html("{}", text)
    if style:
        return format_html('<a class="{}" href="{}">{}</a>', style, url, text)
    return format_html('<a href="{}">{}</a>', url, text)


def cut(text: str, limit: int) -> str:
    """Return `text`, or its beginning and an ellipsis."""
    return text if len(text) <= limit else f"{text[:limit]}…"


def timed(at: datetime, text: str) -> str:
    """Return `text` about the moment `at`, which the title tells exactly."""
    return format_html('<time datetime="{}" title="{}">{}</time>', at.isoformat(), exact(at), text)


def exact(at: datetime) -> str:
    """Return a moment to the millisecond in the present time zone, which it names: "2026-12-24 00:08:56.123 CET"."""
    if timezone.is_naive(at):  # without USE_TZ
        at = at.replace(tzinfo=timezone.get_default_timezone())
    else:
        at = timezone.localtime(showable(at))
    return f"{at.replace(tzinfo=None).isoformat(sep=' ', timespec='milliseconds')} {at.tzname()}"


def moment(model: type[Model], name: str) -> Callable[[Any], str]:
    """Return the field of a page that tells the time in a column of `model`, under the column's own name."""

    def shown(row: Any) -> str:
        at = getattr(row, name)
        return (
            NOTHING
            if at is None
            else format_html('<time dir="ltr" datetime="{}">{}</time>', at.isoformat(), exact(at))
        )

    shown.__name__ = name
    field: Any = model._meta.get_field(name)
    return admin.display(description=field.verbose_name)(shown)


def moments(model: type[Model], *names: str) -> tuple[Callable[[Any], str], ...]:
    """Return such fields for several columns, to stand on one line."""
    return tuple(moment(model, name) for name in names)


def worker_name(name: str | None, *, url: str = "") -> str:
    """Return a worker's name, shortened and linked to `url`; the title has all of it."""
    if not name:
        return NOTHING
    return format_html(
        '<span class="pgqueue-worker" title="{}">{}</span>', name[:500], linked(url, cut(name, SHOWN_WORKER))
    )


@admin.display(description=gettext_lazy("id"))
def number(row: Any) -> str:
    """The id as digits only, whatever the locale."""
    return str(row.pk)


@admin.display(description=gettext_lazy("generation"))
def generation(row: Any) -> str:
    """The number of the claim."""
    return str(row.generation)


@admin.display(description=gettext_lazy("worker"))
def worker(row: Any) -> str:
    """The worker of a record."""
    return worker_name(row.worker)


@admin.display(description=gettext_lazy("job"))
def job_link(row: Any) -> str:
    """The job's id, linked to its page if there is still a job: records outlive theirs."""
    if not row.has_job:
        return format_html("{} ({})", str(row.job_id), _("deleted"))
    return linked(admin_url("job_change", row.job_id), str(row.job_id))


@admin.display(description=gettext_lazy("when"))
def when(row: Any) -> str:
    """When it was recorded, by the database's clock."""
    return timed(row.created_at, _("%(age)s ago") % {"age": spoken(row.clock - row.created_at)})


@admin.display(description=gettext_lazy("task"))
def task(job: Any) -> str:
    """The function's name over its module's path, which may wrap after a dot."""
    *modules, name = job.task.split(".")
    shown = format_html('<span title="{}">{}</span>', job.task, name)
    if not modules:
        return shown
    rest = format_html_join("", ".<wbr>{}", ((part,) for part in modules[1:]))
    return format_html('{} <span class="pgqueue-path">{}{}</span>', shown, modules[0], rest)


@admin.display(description=gettext_lazy("state"))
def state(job: Any) -> str:
    """The state; of a running job how far it is, and whether its owner was asked to stop."""
    shown = badge(job.state, State)
    if job.state != State.RUNNING:
        return shown
    if said := progress_of(job):
        part = f"{said.fraction:.0%}"
        shown = format_html(
            '{} <span class="pgqueue-quiet" title="{}">{}</span>', shown, said.note or part, part
        )
    if job.cancel_requested_at:
        shown = format_html('{} <span class="pgqueue-quiet">{}</span>', shown, _("cancellation requested"))
    return shown


@admin.display(description=gettext_lazy("progress"))
def progress(job: Any) -> str:
    """How far the job's last attempt said that it was, and what of."""
    said = progress_of(job)
    return NOTHING if said is None else f"{said.fraction:.0%} {said.note}".strip()


@admin.display(description=gettext_lazy("queue"))
def queue(job: Any) -> str:
    """The queue, and whether the job waits because it is paused."""
    if not (job.is_queue_paused and job.state in WAITING_STATES):
        return str(job.queue)
    return format_html('{} <span class="pgqueue-quiet">{}</span>', job.queue, _("paused"))


@admin.display(description=gettext_lazy("age"))
def age(job: Any) -> str:
    """Waiting since run_after, running since its claim, or ended since finished_at."""
    if job.state in WAITING_STATES:
        since, phrase = job.run_after, _("waiting %(age)s")
        if since and since > job.clock:
            phrase = _("due in %(age)s")
    elif job.state == State.RUNNING:
        since, phrase = job.last_attempted_at, _("running %(age)s")
    else:
        since, phrase = job.finished_at, _("ended %(age)s ago")
    if since is None:
        return NOTHING
    return timed(since, phrase % {"age": spoken(job.clock - since)})


@admin.display(description=gettext_lazy("attempts"))
def attempts(job: Any) -> str:
    """Runs so far, of the most allowed."""
    return _("%(attempts)s of %(max_attempts)s") % {
        "attempts": job.attempts,
        "max_attempts": job.max_attempts,
    }


@admin.display(description=gettext_lazy("lease"))
def lease(job: Any) -> str:
    """What is left of the lease, or how long ago it expired, by the database's clock."""
    if job.lease_until is None:
        return NOTHING
    left = job.lease_until - job.clock
    if left.total_seconds() >= 0:
        return _("%(time)s left") % {"time": spoken(left)}
    return format_html(
        '<span class="pgqueue-late">{}</span>', _("expired %(time)s ago") % {"time": spoken(left)}
    )


@admin.display(description=gettext_lazy("worker"))
def last_worker(job: Any) -> str:
    """The worker of the newest generation, linked to its page if it still has one."""
    return worker_name(
        job.last_worker, url=admin_url("worker_change", job.last_worker) if job.has_worker else ""
    )


@admin.display(description=gettext_lazy("rejected completions"))
def refused_endings(job: Any) -> str:
    """How many attempts to complete or fail the job were refused, with a link to them."""
    if not job.refused_endings:
        return "0"
    url = admin_url("rejection_changelist", job=job.pk, action="endings")
    return linked(url, str(job.refused_endings), style="pgqueue-count")


def told(part: SentencePart) -> str:
    """Return a sentence, or a part of one, as HTML."""
    if isinstance(part, Sentence):
        places: dict[str, Any] = {name: told(each) for name, each in part.parts.items()}
        return format_html(part.template, **places) if places else conditional_escape(part.template)
    if isinstance(part, tuple):
        return format_html_join("; ", "{}", ((told(each),) for each in part))
    if isinstance(part, datetime):
        return timed(part, history.format_timestamp(part))
    if isinstance(part, ObjectReference):
        link = linked(_address(part), part.key)
        return format_html("{} {}", link, badge(part.state, State)) if part.state else link
    return conditional_escape(str(part))


def _address(named: ObjectReference) -> str:
    if named.model_name == "queue":
        return admin_url("job_changelist", queue=named.key)
    return admin_url(f"{named.model_name}_change", named.key)


def parsed(text: str) -> Any:
    """Return the value of a JSON text from the database. Raises RecursionError if it is nested too deep."""
    return json.loads(text, parse_int=lambda digits: int(digits) if len(digits) <= LONGEST_INT else digits)


def indented(value: Any) -> str:
    """Return the JSON text of `value` as people read it."""
    return json.dumps(value, indent=2, ensure_ascii=False)


def begin(request: HttpRequest) -> None:
    """Let the links made from now on lead to the admin site that serves `request`, as far as its user may see."""
    _request.set(request)


def end(**signal: Any) -> None:
    """Forget the request."""
    _request.set(None)


request_finished.connect(end, dispatch_uid="django_pgqueue.admin.display")


def beginning(pattern: Any, site: str, *, can_be_id: Callable[[str], bool]) -> Any:
    """Return an address of the admin site `site` whose view begins with `begin()`, and with an id that can be one."""
    if isinstance(pattern, URLPattern):
        pattern.callback = _beginning(pattern.callback, site, can_be_id)
    return pattern


def _beginning(
    view: Callable[..., HttpResponse], site: str, can_be_id: Callable[[str], bool]
) -> Callable[..., HttpResponse]:
    @wraps(view)
    def begun(request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        for name, value in kwargs.items():
            if name.endswith("_id") and not can_be_id(unquote(str(value))):
                raise Http404(f"{str(value)[:50]!r} can be no id")
        request.current_app = site  # as Django's own views set it, though later
        begin(request)
        return view(request, *args, **kwargs)

    return begun


def site_name() -> str | None:
    """Return the name of the admin site that serves the request; None outside of one."""
    return getattr(_request.get(), "current_app", None)


def may_view(model: str) -> bool:
    """Whether the user may see the rows of `model` ("job"); outside of a request everybody may."""
    request = _request.get()
    if request is None:
        return True
    return any(request.user.has_perm(f"django_pgqueue.{verb}_{model}") for verb in ("view", "change"))


def has_pages_of(model: str) -> bool:
    """Whether the admin site that serves the request shows `model`: a project chooses what it registers there."""
    try:
        reverse(f"admin:django_pgqueue_{model}_changelist", current_app=site_name())
    except NoReverseMatch:
        return False
    return True
