"""The actions and buttons of `JobAdmin`: retry, run now, cancel, reschedule, move, revoke a lease and delete.

Each action checks its own permission and uses the same transitions as `operations`. Jobs are processed in
batches, with a time limit for each request.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from itertools import takewhile
from typing import Any

from django.contrib import admin, messages
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.contrib.admin.models import CHANGE, LogEntry
from django.core.exceptions import PermissionDenied
from django.db import connections
from django.db.models import ProtectedError, QuerySet, RestrictedError
from django.db.models.deletion import Collector
from django.http import HttpRequest, HttpResponse, HttpResponseNotAllowed, HttpResponseRedirect
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext, ngettext_lazy

from ..constants import State, parse_id
from ..db.routing import queue_database
from ..models import Failure, Job
from ..operations import transitions
from ..operations.base import OperationResult
from ..operations.jobs import BATCH, REFERRED_TO, delete_batch
from ..operations.transitions import Operation, lock_wait, operate_on
from . import confirmation, display
from .changelist import LISTED
from .confirmation import asked_about

# A web server kills a request after 30 s as a rule; what was not reached by then is reported instead.
LONGEST_REQUEST = timedelta(seconds=20)
# A running job may hold its own row (in `context.fence()`, or for its whole run if it is transactional).
LOCK_WAIT = timedelta(seconds=1)

COUNTED_FAILURES = 1_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Verb:
    """One thing that people can do to jobs, and how it is asked about. Without an operation it needs a form first."""

    name: str
    label: Any
    question: Any
    operation: Operation | None = None


RETRY = Verb(
    name="retry",
    label=gettext_lazy("Retry"),
    question=ngettext_lazy("Retry %(count)s job?", "Retry %(count)s jobs?", "count"),
    operation=transitions.RETRYING,
)
CANCEL = Verb(
    name="cancel",
    label=gettext_lazy("Cancel"),
    question=ngettext_lazy("Cancel %(count)s job?", "Cancel %(count)s jobs?", "count"),
    operation=transitions.cancelling(),
)
RUN_NOW = Verb(
    name="run_now",
    label=gettext_lazy("Run now"),
    question=ngettext_lazy("Run %(count)s job now?", "Run %(count)s jobs now?", "count"),
    operation=transitions.RUNNING_NOW,
)
RESCHEDULE = Verb(
    name="reschedule",
    label=gettext_lazy("Reschedule"),
    question=ngettext_lazy("When is %(count)s job to run?", "When are %(count)s jobs to run?", "count"),
)
MOVE = Verb(
    name="move",
    label=gettext_lazy("Move"),
    question=ngettext_lazy(
        "To which queue or priority is %(count)s job to move?",
        "To which queue or priority are %(count)s jobs to move?",
        "count",
    ),
)
REVOKE_LEASE = Verb(
    name="revoke_lease",
    label=gettext_lazy("Revoke lease"),
    question=ngettext_lazy(
        "Revoke the lease of %(count)s job?", "Revoke the leases of %(count)s jobs?", "count"
    ),
    operation=transitions.REVOKING_LEASE,
)
VERBS = {verb.name: verb for verb in (RETRY, CANCEL, RUN_NOW, RESCHEDULE, MOVE, REVOKE_LEASE)}


@admin.action(permissions=["retry"], description=gettext_lazy("Retry selected jobs that have ended"))
def retry_jobs(job_admin: Any, request: HttpRequest, queryset: QuerySet[Any]) -> HttpResponse | None:
    """Make ended jobs ready again."""
    return _act(job_admin, request, RETRY, queryset, "retry_jobs")


@admin.action(permissions=["run_now"], description=gettext_lazy("Run selected scheduled jobs now"))
def run_jobs_now(job_admin: Any, request: HttpRequest, queryset: QuerySet[Any]) -> HttpResponse | None:
    """Make scheduled jobs ready at once."""
    return _act(job_admin, request, RUN_NOW, queryset, "run_jobs_now")


@admin.action(permissions=["cancel"], description=gettext_lazy("Cancel selected jobs"))
def cancel_jobs(job_admin: Any, request: HttpRequest, queryset: QuerySet[Any]) -> HttpResponse | None:
    """Cancel waiting jobs, and ask running ones to stop."""
    return _act(job_admin, request, CANCEL, queryset, "cancel_jobs")


@admin.action(permissions=["reschedule"], description=gettext_lazy("Reschedule selected jobs"))
def reschedule_jobs(job_admin: Any, request: HttpRequest, queryset: QuerySet[Any]) -> HttpResponse | None:
    """Ask for a time, then let waiting jobs run at it."""
    return _act(job_admin, request, RESCHEDULE, queryset, "reschedule_jobs")


@admin.action(
    permissions=["move"], description=gettext_lazy("Move selected jobs to another queue or priority")
)
def move_jobs(job_admin: Any, request: HttpRequest, queryset: QuerySet[Any]) -> HttpResponse | None:
    """Ask where to, then let waiting jobs wait there."""
    return _act(job_admin, request, MOVE, queryset, "move_jobs")


@admin.action(permissions=["revoke_lease"], description=gettext_lazy("Revoke the leases of selected jobs"))
def revoke_leases(job_admin: Any, request: HttpRequest, queryset: QuerySet[Any]) -> HttpResponse | None:
    """Make the selected running jobs ready again. Later writes under their old leases are rejected."""
    return _act(job_admin, request, REVOKE_LEASE, queryset, "revoke_leases")


@admin.action(permissions=["delete"], description=gettext_lazy("Delete selected jobs"))
def delete_selected(job_admin: Any, request: HttpRequest, queryset: QuerySet[Any]) -> HttpResponse | None:
    """Ask once, then delete in batches. Takes the place of Django's action, which lists every row."""
    ids = chosen_ids(request, job_admin.get_queryset(request), queryset)
    if not confirmation.is_sure(request):
        return _ask_about_deletion(job_admin, request, ids)
    result = delete(ids, before=partial(job_admin.log_deletions, request))
    for line, good in outcome_lines(result):
        messages.add_message(request, messages.SUCCESS if good else messages.WARNING, line)
    return None


def may(request: HttpRequest, verb: Verb) -> bool:
    """Whether the user has the permission for `verb`."""
    return bool(request.user.has_perm(f"django_pgqueue.{verb.name}_job"))


def perform(
    request: HttpRequest, verb: Verb, job_ids: list[int], *, operation: Operation | None = None
) -> int:
    """Apply an action to the jobs, log and report the results, and return the number of jobs changed."""
    operation = operation or verb.operation
    assert operation is not None
    generation = parse_id(request.POST.get("seen_generation", ""))
    seen = confirmation.asked_about(request) if generation is None else dict.fromkeys(job_ids, generation)
    replies, not_reached = apply(operation, job_ids, by=request.user.get_username(), seen=seen)
    changed_ids = [job_id for job_id, reply in replies.items() if reply.accepted]
    log(request, verb, changed_ids)
    report(request, verb, replies, not_reached)
    return len(changed_ids)


def press(job_admin: Any, request: HttpRequest, job_id: int, *, verb: Verb) -> HttpResponse:
    """Do `verb` to one job, for the button on its page; by POST only."""
    if request.method != "POST":
        return HttpResponseNotAllowed(["POST"])
    if not (job_admin.has_view_permission(request) and may(request, verb)):
        raise PermissionDenied
    job_ids = list(job_admin.get_queryset(request).filter(pk=job_id).values_list("pk", flat=True))
    page = job_admin.with_filters(request, display.admin_url("job_change", job_id))
    return _once_clear(job_admin, request, verb, job_ids, back=page) or HttpResponseRedirect(page)


def _act(
    job_admin: Any, request: HttpRequest, verb: Verb, queryset: QuerySet[Any], action: str
) -> HttpResponse | None:
    ids = chosen_ids(request, job_admin.get_queryset(request), queryset)
    return _once_clear(job_admin, request, verb, ids, back=request.get_full_path(), action=action)


def _once_clear(
    job_admin: Any,
    request: HttpRequest,
    verb: Verb,
    ids: list[int],
    *,
    back: str,
    action: str = "",
) -> HttpResponse | None:
    """Do `verb` to the jobs; or return the page that asks what it needs to know first, or whether it is meant."""
    question = verb.question % {"count": len(ids)}
    ask = partial(
        confirmation.ask,
        *(job_admin, request, ids),
        title=verb.label,
        question=question,
        action=action,
        back=back,
        about_jobs=True,
    )
    if kind := confirmation.FORMS.get(verb.name):
        form = kind(request.POST if kind.base_fields.keys() & request.POST.keys() else None)
        if not form.is_valid():
            return ask(form=form)
        if perform(request, verb, ids, operation=form.operation()) and (warning := form.warning()):
            messages.warning(request, warning)
        return None
    if not confirmation.is_sure(request):
        note = confirmation.done_note(ids) if verb is RETRY else ""
        if note or confirmation.is_whole_list(request):
            return ask(notes=[note])
    perform(request, verb, ids)
    return None


def _ask_about_deletion(job_admin: Any, request: HttpRequest, ids: list[int]) -> HttpResponse:
    running = running_among(ids)
    question = ngettext(
        "Are you sure you want to delete %(count)s job with its failures?",
        "Are you sure you want to delete %(count)s jobs with their failures?",
        len(ids),
    )
    return confirmation.ask(
        job_admin,
        request,
        ids,
        title=_("Delete jobs"),
        question=question % {"count": len(ids)},
        notes=[
            running_note(running) if running else "",
            _("Rejections and events are kept: they outlive their jobs."),
        ],
        action="delete_selected",
        back=request.get_full_path(),
        about_jobs=True,
    )


def chosen_ids(request: HttpRequest, visible: QuerySet[Any], listed: QuerySet[Any]) -> list[int]:
    """Return the ids an action is for, in id order: those asked about, the whole list, or the rows that were ticked.

    Ticked rows are taken as ticked even if the list's filter does not match them any more: then the transition
    says why it refuses them, instead of passing over them in silence.
    """
    if asked := asked_about(request):
        return sorted(visible.filter(pk__in=asked).values_list("pk", flat=True))
    if request.POST.get("select_across") == "1":
        return sorted(listed.values_list("pk", flat=True)[:LISTED])
    ticked = {parse_id(value.strip()) for value in request.POST.getlist(ACTION_CHECKBOX_NAME)} - {None}
    return sorted(visible.filter(pk__in=ticked).values_list("pk", flat=True))


def apply(
    operation: Operation,
    job_ids: Sequence[int],
    *,
    by: str = "",
    seen: Mapping[int, int] | None = None,
    longest: timedelta = LONGEST_REQUEST,
) -> tuple[dict[int, OperationResult], int]:
    """Apply an operation to the jobs on behalf of `by`, stopping after `longest`.

    `seen` maps job ids to the generations that the page displayed. Other jobs use their current generation.
    Return the replies by job id, and the number of jobs that were not reached in time.
    """
    using = queue_database()
    deadline = time.monotonic() + longest.total_seconds()
    jobs = Job.objects.using(using).filter(pk__in=job_ids).order_by("pk")
    found = dict(jobs.values_list("pk", "generation"))
    found |= {job_id: generation for job_id, generation in (seen or {}).items() if job_id in found}
    in_time = takewhile(lambda _: time.monotonic() < deadline, found.items())
    replies: dict[int, OperationResult] = {}
    for batch in operate_on(operation, in_time, by=by, using=using, within=LOCK_WAIT):
        replies.update(batch)
    return replies, len(found) - len(replies)


def log(request: HttpRequest, verb: Verb, job_ids: Sequence[int]) -> None:
    """Write who did it to the admin's history of each job."""
    jobs = Job.objects.using(queue_database()).filter(pk__in=job_ids).only("pk", "task")
    if request.user.pk is not None and job_ids:
        LogEntry.objects.log_actions(
            user_id=request.user.pk,
            queryset=jobs,
            action_flag=CHANGE,
            change_message=str(verb.label),
        )


def report(
    request: HttpRequest, verb: Verb, replies: Mapping[int, OperationResult], not_reached: int
) -> None:
    """Add a message with the number of jobs for each outcome."""
    accepted = Counter(reply.message for reply in replies.values() if reply.accepted)
    refused = Counter(reply.message for reply in replies.values() if not reply.accepted)
    for reason, count in sorted(accepted.items()):
        text = ngettext(
            "%(verb)s: %(count)s job changed: %(outcome)s.",
            "%(verb)s: %(count)s jobs changed: %(outcome)s.",
            count,
        )
        messages.success(request, text % {"verb": verb.label, "count": count, "outcome": _(reason)})
    for reason, count in sorted(refused.items()):
        text = ngettext(
            "%(verb)s: %(count)s job was refused: %(reason)s.",
            "%(verb)s: %(count)s jobs were refused: %(reason)s.",
            count,
        )
        messages.warning(request, text % {"verb": verb.label, "count": count, "reason": _(reason)})
    if not_reached:
        text = ngettext(
            "%(verb)s: %(count)s job was not reached in time; run the action again.",
            "%(verb)s: %(count)s jobs were not reached in time; run the action again.",
            not_reached,
        )
        messages.warning(request, text % {"verb": verb.label, "count": not_reached})
    if not (replies or not_reached):
        messages.warning(
            request, _("%(verb)s: none of the chosen jobs exists any more.") % {"verb": verb.label}
        )


@dataclass(slots=True, kw_only=True)
class Deleted:
    """How many jobs were deleted, and how many were left and why."""

    jobs: int = 0
    in_use: int = 0
    protected: int = 0
    not_reached: int = 0


def delete(
    job_ids: Sequence[int],
    *,
    before: Callable[[Any], object] = lambda jobs: None,
    longest: timedelta = LONGEST_REQUEST,
) -> Deleted:
    """Delete the jobs with their failures, a batch per transaction; rows that someone has locked are left.

    `before` is called with the jobs of each batch, in its transaction. Locks are taken in id order.
    """
    using, result = queue_database(), Deleted()
    deadline = time.monotonic() + longest.total_seconds()
    for start in range(0, len(job_ids), BATCH):
        batch = list(job_ids[start : start + BATCH])
        if time.monotonic() > deadline:
            result.not_reached += len(batch)
        else:
            replies = delete_batch(batch, using=using, running_too=True, records_too=False, before=before)
            result.jobs += sum(reply.accepted for reply in replies.values())
            result.protected += sum(reply is REFERRED_TO for reply in replies.values())
            result.in_use += len(batch) - len(replies)
    return result


def delete_one(job: Any) -> None:
    """Delete one job, not waiting long for a row that a running job holds. Raises OperationalError then.

    Raises IntegrityError if a constraint that Django knows nothing of forbids it.
    """
    using = queue_database()
    with lock_wait(using, LOCK_WAIT):
        job.delete(using=using)
        connections[using].check_constraints()


def running_among(job_ids: Sequence[int]) -> int:
    """Return how many of the jobs are running."""
    return Job.objects.using(queue_database()).filter(pk__in=job_ids, state=State.RUNNING).count()


def summary(job: Any) -> list[str]:
    """Return what goes when the job is deleted, as lines."""
    using = queue_database()
    failures = Failure.objects.using(using).filter(job_id=job.pk)[: COUNTED_FAILURES + 1].count()
    shown = f"{COUNTED_FAILURES}+" if failures > COUNTED_FAILURES else str(failures)
    lines = [str(job)]
    if failures:
        lines.append(ngettext("%(count)s failure", "%(count)s failures", failures) % {"count": shown})
    if job.state == State.RUNNING:
        lines.append(running_note(1))
    return lines


def running_note(count: int) -> str:
    """Return what it means to delete running jobs."""
    return ngettext(
        "%(count)s job is running: its worker goes on until it notices, and its completion will be refused.",
        "%(count)s jobs are running: their workers go on until they notice, and their completions will be refused.",
        count,
    ) % {"count": count}


def protectors(job: Any) -> list[str]:
    """Return the rows of other apps that forbid deleting the job."""
    try:
        Collector(using=queue_database(), origin=job).collect([job])
    except ProtectedError as error:
        return [str(row) for row in error.protected_objects]
    except RestrictedError as error:
        return [str(row) for row in error.restricted_objects]
    return []


def outcome_lines(result: Deleted) -> list[tuple[str, bool]]:
    """Return what to tell the operator, each with whether it is good news."""
    lines = [
        (
            ngettext("%(count)s job deleted.", "%(count)s jobs deleted.", result.jobs)
            % {"count": result.jobs},
            True,
        )
    ]
    reasons = [
        (result.in_use, _("in use by its worker; try again")),
        (result.protected, _("other rows refer to it and forbid it")),
        (result.not_reached, _("not reached in time; run the action again")),
    ]
    for count, reason in reasons:
        if count:
            text = ngettext(
                "%(count)s job not deleted: %(reason)s.", "%(count)s jobs not deleted: %(reason)s.", count
            )
            lines.append((text % {"count": count, "reason": reason}, False))
    return lines
