"""Merge a job's attempts and records into the timeline of the admin and `pgqueue jobs explain`. Runs no queries."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import IntEnum, auto
from typing import TYPE_CHECKING

from django.utils.text import capfirst
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from ...constants import (
    SHOWN_AS_RETRIED,
    UNFINISHED_STATES,
    EventKind,
    FailureKind,
    JobWriteKind,
    State,
    Verdict,
)
from ...models import Event, Failure, Rejection
from ...text.formatting import format_choice, format_duration, format_number, format_timestamp
from ...tracebacks import CANCELLATION_CLASSES, find_task_line
from .attempts import AttemptRecord, AttemptStatus, is_set_aside_while_waiting
from .records import JobHistoryRecords

if TYPE_CHECKING:
    from .records import HistoryEvent, HistoryFailure, HistoryJob

MAX_HISTORY_TRACEBACK_CHARS = 8_000


@dataclass(frozen=True, slots=True, kw_only=True)
class HistoryEntry:
    """One entry in a job's timeline. `at` is None if the time was not recorded."""

    at: datetime | None
    category: str
    title: str
    detail: str = ""
    worker: str = ""
    traceback: str = ""
    log: str = ""


class _Rank(IntEnum):
    """The order of timeline entries that have the same time."""

    ENQUEUE = auto()
    OMITTED_ATTEMPTS = auto()
    FAILURE_OR_EVENT = auto()
    CLAIM = auto()
    SAVED_WORK = auto()
    FINISH = auto()
    REJECTED_WRITE = auto()


def build_history_entries(
    records: JobHistoryRecords, attempts: Sequence[AttemptRecord], others: Iterable[HistoryEntry] = ()
) -> tuple[HistoryEntry, ...]:
    """Merge the job's claims, failures, rejected writes, events and `others` into a timeline, oldest first.

    A claim with no recorded time is placed after the last failure or event of the previous attempt.
    """
    job, claims = records.job, records.job.generation
    last_record_at: dict[int, datetime] = {}
    failures = [each for each in records.failures if each.kind != FailureKind.AFTER_COMPLETION]
    failures_and_events: list[Failure | Event] = [*failures, *records.events]
    for record in failures_and_events:
        last_record_at[record.generation] = max(
            record.created_at, last_record_at.get(record.generation, record.created_at)
        )
    # Each entry follows its sort key: a time, a rank, and a position among the entries of that rank.
    enqueued = HistoryEntry(at=job.enqueued_at, category="plain", title=_("Enqueued"))
    entries = [(job.enqueued_at, _Rank.ENQUEUE, 0, enqueued)]
    sort_time = job.enqueued_at
    if (omitted := claims - len(attempts)) > 0:
        entries.append((sort_time, _Rank.OMITTED_ATTEMPTS, 0, _build_omitted_attempts_entry(omitted)))
    last_postponed: dict[int, int] = {}  # By the generation of the first postponement.
    for attempt in attempts:
        generation = attempt.generation
        if attempt.postponed_since is not None:
            last_postponed[attempt.postponed_since] = generation
            continue
        if attempt.outcome == AttemptStatus.UNKNOWN_TASK and attempt.claimed_at is None:
            continue  # The postponement's own entry has the generation, the worker and a time.
        sort_time = max(sort_time, attempt.claimed_at or last_record_at.get(generation - 1, sort_time))
        entries.append((sort_time, _Rank.CLAIM, generation, _build_claim_entry(attempt)))
    for failure in records.failures:
        entries.append(
            (failure.created_at, _Rank.FAILURE_OR_EVENT, failure.generation, build_failure_entry(failure))
        )
    for event in records.events:
        entry = _build_event_entry(event, last_postponed.get(event.generation))
        entries.append((event.created_at, _Rank.FAILURE_OR_EVENT, event.generation, entry))
    entries += [(each.at or job.enqueued_at, _Rank.SAVED_WORK, 0, each) for each in others]
    for write in records.rejections:
        entries.append((write.created_at, _Rank.REJECTED_WRITE, write.pk, _build_rejected_write_entry(write)))
    if job.state not in UNFINISHED_STATES:
        sort_time = max(sort_time, job.finished_at or sort_time, last_record_at.get(claims, sort_time))
        entries.append((sort_time, _Rank.FINISH, 0, _build_job_finished_entry(job)))
    return tuple(item for *_key, item in sorted(entries, key=lambda entry: entry[:3]))


def _build_claim_entry(attempt: AttemptRecord) -> HistoryEntry:
    title = _("Claimed as generation %(generation)s") % {"generation": attempt.generation}
    return HistoryEntry(at=attempt.claimed_at, category="running", title=title, worker=attempt.worker)


def build_failure_entry(failure: HistoryFailure) -> HistoryEntry:
    """Build the timeline entry for a failure, with its error message, traceback and log lines."""
    if failure.kind == FailureKind.PREREQUISITE:  # there was no attempt
        return HistoryEntry(
            at=failure.created_at,
            category="cancelled",
            title=_("A prerequisite did not succeed"),
            detail=failure.message_start,
        )
    label = format_choice(FailureKind, failure.kind)
    message = failure.message_start
    if failure.lease_expired_at:
        expiry = _("Lease expiry: %(at)s.") % {"at": format_timestamp(failure.lease_expired_at)}
        message = f"{message} {expiry}".lstrip()
    text = ": ".join(filter(None, (failure.exception_class, message)))
    traceback = failure.traceback_end[-MAX_HISTORY_TRACEBACK_CHARS:]
    category, title = "failed", _("Generation %(generation)s failed: %(kind)s")
    detail = "\n".join(filter(None, (text, describe_error_location(failure.traceback_end))))
    if failure.kind == FailureKind.AFTER_COMPLETION:
        title = _("Generation %(generation)s failed after it had completed the job")
    elif failure.kind == FailureKind.CANCELLED:
        category, title = "cancelled", _("Generation %(generation)s was cancelled")
        frame = find_task_line(failure.traceback_end)
        if frame and failure.exception_class in CANCELLATION_CLASSES:
            detail = _("Interrupted in %(path)s, line %(line)s") % {"path": frame[0], "line": frame[1]}
    return HistoryEntry(
        at=failure.created_at,
        category=category,
        title=title % {"generation": failure.generation, "kind": label},
        detail=detail,
        worker=failure.worker,
        traceback="" if is_traceback_redundant(traceback, text) else traceback,
        log=failure.log,
    )


def is_traceback_redundant(traceback: str, heading: str) -> bool:
    """Return whether a traceback only repeats the exception's class and message, as one without frames does."""
    return heading.rstrip().endswith(traceback.strip())


def describe_error_location(traceback: str) -> str:
    """Return text that names the task's own file and line in a stored traceback, or an empty string."""
    frame = find_task_line(traceback)
    return _("Raised in %(path)s, line %(line)s") % {"path": frame[0], "line": frame[1]} if frame else ""


def describe_rejected_write_lateness(verdict: str, late_by: timedelta) -> str:
    """Return text that says how late a worker's rejected update was, such as "5 s after the lease expired"."""
    templates: dict[str, str] = {
        Verdict.SUPERSEDED: _("%(time)s after the job was claimed again"),
        Verdict.EXPIRED: _("%(time)s after the lease expired"),
        Verdict.NOT_RUNNING: _("%(time)s after the job finished"),
    }
    return templates.get(verdict, _("%(time)s too late")) % {"time": format_duration(late_by)}


def _build_rejected_write_entry(rejection: Rejection) -> HistoryEntry:
    action = format_choice(JobWriteKind, rejection.action)
    verdict = format_choice(Verdict, rejection.verdict)
    detail = []
    if rejection.verdict == Verdict.SUPERSEDED and rejection.current_generation == rejection.generation:
        detail.append(
            _("a newer claim had the same generation, which can happen after a database failover or restore")
        )
    elif rejection.current_generation is not None:
        detail.append(_("the job was at generation %(current)s") % {"current": rejection.current_generation})
    if rejection.late_by is not None:
        detail.append(describe_rejected_write_lateness(rejection.verdict, rejection.late_by))
    return HistoryEntry(
        at=rejection.created_at,
        category="rejected",
        title=_("Rejected: %(action)s by generation %(generation)s, %(verdict)s")
        % {"action": action, "generation": rejection.generation, "verdict": verdict},
        detail=", ".join(detail),
        worker=rejection.worker,
    )


def _build_event_entry(event: HistoryEvent, last_postponed: int | None) -> HistoryEntry:
    label = AttemptStatus.WAITED.label if event.is_wait else format_choice(EventKind, event.kind)
    title = _("%(what)s, generation %(generation)s") % {
        "what": capfirst(label),
        "generation": event.generation,
    }
    if last_postponed is not None and event.kind == EventKind.UNKNOWN_TASK:
        first = event.generation + 1 if is_set_aside_while_waiting(event) else event.generation
        title = _("Postponed %(count)s times, generations %(first)s to %(last)s") % {
            "count": format_number(last_postponed - first + 1),
            "first": first,
            "last": last_postponed,
        }
    return HistoryEntry(
        at=event.created_at,
        category="cancelled" if event.kind == EventKind.CANCEL_REQUESTED else "plain",
        title=title,
        detail="" if event.is_wait else event.note_start,
        worker=event.actor,
    )


def _build_omitted_attempts_entry(count: int) -> HistoryEntry:
    title = ngettext(
        "%(count)s earlier attempt is not shown", "%(count)s earlier attempts are not shown", count
    )
    return HistoryEntry(at=None, category="plain", title=title % {"count": format_number(count)})


def _build_job_finished_entry(job: HistoryJob) -> HistoryEntry:
    label, category = format_choice(State, job.state), job.state if job.state in State.values else "plain"
    if job.shown_state == SHOWN_AS_RETRIED:
        label, category = _("retried"), "plain"
    return HistoryEntry(
        at=job.finished_at, category=category, title=_("Finished as %(state)s") % {"state": label}
    )


def get_failure_display_name(failure: HistoryFailure) -> str:
    """Return the exception's unqualified class name, or the kind of failure if there was no exception."""
    return failure.exception_class.rpartition(".")[2] or format_choice(FailureKind, failure.kind)
