"""The columns of the job list and the fields of a job's page."""

from collections.abc import Iterator
from datetime import datetime
from typing import TYPE_CHECKING

from django.contrib import admin
from django.db.models import Case, F, When
from django.utils.html import format_html, format_html_join
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from ...constants import CANCELLATION_KINDS, SETTLE_TASK, WAITING_STATES, FailureKind, State
from ...db.routing import get_queue_database
from ...models import Job
from ...text.formatting import format_duration, format_number, format_timestamp, get_first_line
from ..display import (
    EMPTY_VALUE,
    admin_url,
    render_link,
    render_name,
    render_time_element,
    render_worker_name,
    task_name_and_module,
    truncate,
)
from ..filters import AGE_SINCE
lazy from ...jobs.progress import get_job_progress
lazy from ...monitoring.keys import mask_job_keys
lazy from ...redaction import redact_secrets
lazy from .workflows import describe_settling_job

if TYPE_CHECKING:
    from ..rows import JobRow

MAX_LINE_CHARS = 200


@admin.display(description=gettext_lazy("progress"))
def job_progress(job: JobRow) -> str:
    """Show the progress percentage and note that the job's latest attempt reported."""
    reported = get_job_progress(job)
    return EMPTY_VALUE if reported is None else f"{reported.fraction:.0%} {reported.note}".strip()


@admin.display(description=gettext_lazy("queue"))
def queue(job: JobRow) -> str:
    """Show the queue name, marked as paused if the job is waiting in a paused queue."""
    if not (job.is_queue_paused and job.state in WAITING_STATES):
        return str(job.queue)
    return format_html('{} <span class="pgqueue-quiet">{}</span>', job.queue, _("paused"))


@admin.display(description=gettext_lazy("age"), ordering=AGE_SINCE.asc(nulls_last=True))
def age(job: JobRow) -> str:
    """Show how long the job has been waiting or running, or how long ago it finished."""
    since: datetime | None
    if job.answer_deadline is not None:
        since, phrase = job.answer_deadline, _("times out in %(age)s")
    elif job.state in WAITING_STATES:
        since, phrase = max(job.enqueued_at, job.run_after), _("waiting %(age)s")
        if since and since > job.clock:
            phrase = _("due in %(age)s")
    elif job.state == State.RUNNING:
        since, phrase = job.last_attempted_at, _("running %(age)s")
    else:
        since, phrase = job.finished_at, _("finished %(age)s ago")
    if since is None:
        return EMPTY_VALUE
    return render_time_element(since, phrase % {"age": format_duration(job.clock - since)})


# The value that duration() shows, for sorting.
DURATION = Case(
    When(state=State.RUNNING, then="clock"), When(state__in=(State.DONE, State.FAILED), then="finished_at")
) - F("last_attempted_at")


@admin.display(description=gettext_lazy("duration"), ordering=DURATION.desc(nulls_last=True))
def duration(job: JobRow) -> str:
    """Show the time from the claim of a running or finished job's last attempt until its end, or until now."""
    end = job.clock if job.state == State.RUNNING else job.finished_at
    # A job that was cancelled while it waited for a retry has no record of when its last attempt ended.
    if end is None or job.last_attempted_at is None or job.state == State.CANCELLED:
        return EMPTY_VALUE
    return format_duration(end - job.last_attempted_at)


@admin.display(description=gettext_lazy("attempts"))
def attempts(job: JobRow) -> str:
    """Show the number of attempts used and the maximum allowed, or an integration's own attempt number."""
    if isinstance(job.external_attempt, int):
        return _("attempt %(number)s") % {"number": format_number(job.external_attempt)}
    return _("%(attempts)s of %(max_attempts)s") % {
        "attempts": format_number(job.attempts),
        "max_attempts": format_number(job.max_attempts),
    }


@admin.display(description=gettext_lazy("lease"))
def lease_time_left(job: JobRow) -> str:
    """Show the time left on the lease or since its expiry, according to the database clock."""
    if job.lease_until is None:
        return EMPTY_VALUE
    remaining = job.lease_until - job.clock
    if remaining.total_seconds() >= 0:
        return _("%(time)s left") % {"time": format_duration(remaining)}
    if job.has_live_worker:
        return _("held by a transaction")
    return format_html(
        '<span class="pgqueue-late">{}</span>',
        _("expired %(time)s ago") % {"time": format_duration(remaining)},
    )


@admin.display(description=gettext_lazy("worker"))
def last_worker(job: JobRow) -> str:
    """Show the worker that last claimed the job, as a link if the worker is still registered."""
    return render_worker_name(
        job.last_worker, url=admin_url("worker_change", job.last_worker) if job.has_worker else ""
    )


@admin.display(description=gettext_lazy("rejected completions"))
def rejected_completions(job: JobRow) -> str:
    """Show how often a worker's result for this job was rejected because it had lost the job.

    A nonzero count links to the list of those rejections.
    """
    if not job.rejected_completions:
        return "0"
    url = admin_url("rejection_changelist", job=job.pk, action="completions")
    return render_link(url, format_number(job.rejected_completions), css_class="pgqueue-count")


@admin.display(description=gettext_lazy("task"))
def task_summary(job: JobRow) -> str:
    """Show a summary of the job in one table cell: its task, arguments and last error.

    For a running job, also show the worker and the time left on the lease. For a blocked job, show what it awaits.
    """
    return format_html_join("", '<div class="pgqueue-job-{}">{}</div>', _iter_job_summary_lines(job))


def _iter_job_summary_lines(job: JobRow) -> Iterator[tuple[str, str]]:
    yield "task", task_name_and_module(job)
    if job.task == SETTLE_TASK:
        yield "blocked", describe_settling_job(job)
    elif job.arguments_text:
        yield "arguments", _render_shortened_line(job.arguments_text)
    if note := getattr(job, "postponement_error", None):
        yield "error", _render_shortened_line(note)
    elif error := getattr(job, "last_error", None):
        variant = "cancellation" if error["kind"] in CANCELLATION_KINDS else "error"
        yield variant, _render_shortened_line(_format_error(**error))
    if job.state == State.RUNNING:
        lease = format_html(_("lease: {}"), lease_time_left(job))
        yield "lease", format_html("<bdi>{}</bdi> <bdi>{}</bdi>", last_worker(job), lease)
    elif job.answer_deadline is not None and (since := job.last_attempted_at):
        yield "blocked", _("Waiting for an answer since %(at)s") % {"at": format_timestamp(since)}
    elif job.state == State.BLOCKED and job.awaits_prerequisites:
        yield "blocked", _("Waiting for earlier steps")
    elif job.state == State.BLOCKED:
        yield (
            "blocked",
            format_html(
                _("Waiting for the limit {}"), _render_shortened_line(getattr(job, "shown_limit_key", ""))
            ),
        )


def _render_shortened_line(text: str) -> str:
    return format_html('<span dir="ltr" title="{0}">{0}</span>', truncate(text, MAX_LINE_CHARS))


def _format_error(kind: str, exception_class: str, message: str) -> str:
    label = str(dict(FailureKind.choices).get(kind, kind))
    if kind == FailureKind.LEASE_EXPIRED:  # The message mostly repeats the label.
        return label
    return ": ".join(filter(None, (exception_class.rpartition(".")[2] or label, get_first_line(message))))


@admin.display(description=gettext_lazy("limit"))
def limit_key_link(job: Job) -> str:
    """Show the key of the job's concurrency or rate limit, as a link to the jobs with the same key."""
    if job.limit_key is None:
        return EMPTY_VALUE
    key = _mask_key(job, job.limit_key)
    return render_link(admin_url("job_changelist", limit_key=key), render_name(key))


def _mask_key(job: Job, key: str) -> str:
    redact = getattr(job, "redact", redact_secrets)
    return mask_job_keys([(job.pk, key)], using=get_queue_database(), redact=redact)[0]


@admin.display(description=gettext_lazy("unique key"))
def unique_key(job: Job) -> str:
    """Show the job's unique key, which prevents duplicate jobs from being enqueued."""
    if job.unique_key is None:
        return EMPTY_VALUE
    until = _("held until the job starts") if job.unique_until_start else _("held until the job finishes")
    html = '<span class="pgqueue-worker">{}</span> <span class="pgqueue-quiet">{}</span>'
    return format_html(html, _mask_key(job, job.unique_key), until)
