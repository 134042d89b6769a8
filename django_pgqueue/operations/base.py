"""The result type and argument validation shared by the operations on jobs."""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import TypeGuard, cast

from django.utils.translation import gettext_noop

from ..compat import TaskResult
from ..conf import ensure_aware
from ..constants import RUN_AFTER, State, parse_row_id
from ..db.routing import get_queue_database, require_selected_database
from ..jobs.results import OperationResult as OperationResult
from ..models import Job
from ..tasks.backends import get_task_backend_databases

type JobReference = int | str | TaskResult | Job


def build_job_changed_result(state: str) -> OperationResult:
    """Build the `OperationResult` for a successful operation, given the job's new state.

    If the job is still running, the operation was a cancellation request, and the message says so.
    """
    message = gettext_noop("cancellation requested") if state == State.RUNNING else str(state)
    return OperationResult(message=message, outcomes={message: 1}, state=str(state))


def build_job_unchanged_result(
    message: str, state: str = "", *, holder: int | None = None, prerequisite: int | None = None
) -> OperationResult:
    """Return the result of an operation that left the job unchanged, with the reason in `message`."""
    reason = f"{message}: job {prerequisite}" if prerequisite else message.removeprefix("the job ")
    return OperationResult(
        message=message, skipped={reason: 1}, state=state, holder=holder, prerequisite=prerequisite
    )


# Messages are in English, as the commands print them. They are marked for the admin, which translates them.
JOB_NOT_FOUND = build_job_unchanged_result(gettext_noop("the job no longer exists"))
# Another connection holds the row lock, for example in `context.fence()` or while running a transactional
# task.
JOB_LOCKED = build_job_unchanged_result(gettext_noop("the job's row is locked; try again"))
LOCKED_JOB_ADVICE = gettext_noop(
    "If a job stays locked, it may be stuck in its own transaction. Pause its queue, restart its worker, cancel the"
    " job, and resume the queue. Kill the worker if it does not stop."
)

_WRONG_STATE_MESSAGES: dict[str, str] = {
    State.SCHEDULED: gettext_noop("the job is scheduled"),
    State.BLOCKED: gettext_noop("the job is blocked"),
    State.READY: gettext_noop("the job is ready"),
    State.RUNNING: gettext_noop("the job is running"),
    State.DONE: gettext_noop("the job has already finished as done"),
    State.FAILED: gettext_noop("the job has already finished as failed"),
    State.CANCELLED: gettext_noop("the job has already finished as cancelled"),
}


def build_wrong_job_state_result(state: str) -> OperationResult:
    """Build the `OperationResult` that reports that a job's current state does not allow the operation."""
    return build_job_unchanged_result(_WRONG_STATE_MESSAGES.get(state, f"the job is {state}"), state)


def build_invalid_id_result(job: JobReference) -> OperationResult:
    """Build the `OperationResult` that reports that no job could have the given ID."""
    job_id = job if isinstance(job, int | str) else job.id
    return build_job_unchanged_result(
        f"the ID {job_id!r:.50} is invalid: a job ID is a positive 64-bit integer"
    )


MAX_REASONS = 10


def _format_job_ids(ids: Iterable[int]) -> str:
    """Format the lowest few IDs for a message, such as "3, 6, 9, …"."""
    names = [str(job_id) for job_id in sorted(set(ids))]
    return ", ".join(names[:MAX_REASONS] + ["…"] * (len(names) > MAX_REASONS))


def attach_later_steps(results: dict[int, OperationResult], step_ids: Collection[int]) -> None:
    """Record the later steps of one transaction on its first changed job, because jobs can share their steps."""
    if step_ids:
        job_id = next(job_id for job_id, result in results.items() if result.changed)
        results[job_id] = replace(results[job_id], later_steps=frozenset(step_ids))


def collect_later_steps(
    step_ids: set[int], batch: Mapping[int, OperationResult]
) -> dict[int, OperationResult]:
    """Add a batch's later steps to `step_ids`, and return its results to count. Each job is counted in only one place.

    A selected job that an earlier batch has already changed as a later step counts as changed, so that the counts
    agree with those of a confirmation or a dry run, whatever the size of a batch.
    """
    step_ids.update(*(result.later_steps for result in batch.values()))
    results = dict(batch)
    for job_id in step_ids.intersection(batch):
        if (state := batch[job_id].state) and batch[job_id] == build_wrong_job_state_result(state):
            results[job_id] = build_job_changed_result(State.READY if state == State.RUNNING else state)
    step_ids.difference_update(job_id for job_id, result in results.items() if result.changed)
    return {job_id: result for job_id, result in results.items() if job_id not in step_ids}


def summarize_operation_results(
    results: Iterable[OperationResult],
    later_steps: Collection[int] = (),
    phrase: Callable[[str], str] = lambda message: message.removeprefix("the job "),
) -> OperationResult:
    """Combine the results of single jobs into one result, which counts the changed and the skipped jobs.

    `phrase` turns a result's message into the outcome or reason to count. The admin passes `gettext`.
    """
    outcomes: Counter[str] = Counter()
    skipped: Counter[str] = Counter()
    prerequisites: dict[str, list[int]] = {}
    for result in results:
        if result.prerequisite:
            prerequisites.setdefault(result.message, []).append(result.prerequisite)
        else:
            (outcomes if result else skipped)[phrase(result.message)] += 1
    for message, ids in prerequisites.items():
        jobs = phrase(gettext_noop("job {job}")).format(job=_format_job_ids(ids))
        skipped[f"{phrase(message)}: {jobs}"] = len(ids)
    reasons = dict(skipped.most_common(MAX_REASONS))  # Each job can have its own reason.
    if rest := skipped.total() - sum(reasons.values()):
        reasons[phrase(gettext_noop("other reasons"))] = rest
    return OperationResult(
        message=_format_summary(outcomes, reasons),
        outcomes=dict(outcomes.most_common()),
        skipped=reasons,
        later_steps=frozenset(later_steps),
    )


def _format_summary(outcomes: Counter[str], skipped: Mapping[str, int]) -> str:
    text = "1 job changed" if outcomes.total() == 1 else f"{outcomes.total():,} jobs changed"
    if outcomes:
        text += f" ({', '.join(f'{count:,} {outcome}' for outcome, count in outcomes.most_common())})"
    elif not skipped:
        text += "; no jobs were selected"
    return "; ".join([text, *(f"{count:,} skipped: {reason}" for reason, count in skipped.items())])


def is_single_job(value: object) -> TypeGuard[JobReference]:
    """Return whether `value` is a job ID, a `TaskResult` or a `Job`. A string is one ID, and a boolean is none."""
    return isinstance(value, (int, str, Job, cast(type, TaskResult))) and not isinstance(value, bool)


def get_job_id_and_database(
    job: JobReference, using: str | None, aliases: Sequence[str]
) -> tuple[int | None, str]:
    """Return a job's ID and database alias. The ID is `None` if it is malformed or out of range.

    `aliases` is the result of `iter_queue_databases()`. Raises `TypeError` unless `job` is an ID, a `TaskResult` or
    a `Job`, and `ValueError` if its database is ambiguous.
    """
    if not is_single_job(job):
        raise TypeError(f"Expected a job ID, TaskResult or Job instance, got {job!r:.100}.")
    if isinstance(job, Job):
        loaded_from = job.database if job.database in aliases else None  # Ignore a replica.
        if not (using or loaded_from) and len(candidates := get_task_backend_databases(job.backend)) == 1:
            loaded_from = candidates[0]
        return job.pk, choose_job_database(f"Job {job.pk}", loaded_from, using, aliases)
    if isinstance(job, int | str):
        return parse_row_id(job), choose_job_database(f"The job ID {job!r:.50}", None, using, aliases)
    return parse_row_id(job.id), choose_job_database(
        f"Job {job.id}", getattr(job, "database", None), using, aliases
    )


def choose_job_database(
    subject: str, loaded_from: str | None, using: str | None, aliases: Sequence[str]
) -> str:
    """Return the database for an operation on jobs, or raise ValueError if that could be the wrong one.

    Args:
        subject: A description of the jobs, for error messages.
        loaded_from: The database that the jobs came from, if known.
        using: The database that the caller asked for, if any.
        aliases: The result of `iter_queue_databases()`.
    """
    if using != loaded_from and using in aliases and loaded_from in aliases:
        raise ValueError(f"{subject} belongs to the database {loaded_from!r}, but using={using!r} was given.")
    if not (using or loaded_from) and len(aliases) > 1:
        return require_selected_database(aliases, subject)
    return get_queue_database(using or loaded_from)


def validate_datetime_or_delay(
    run_after: datetime | timedelta, *, name: str = "run_after"
) -> datetime | timedelta:
    """Validate an argument that is either a datetime or a delay from now.

    Return a datetime converted to UTC, or a timedelta unchanged. A naive datetime is interpreted in the
    current time zone. Raise `TypeError` for other types and `ValueError` for a value that is out of range.
    """
    if isinstance(run_after, timedelta):
        if not RUN_AFTER.contains(run_after):
            raise ValueError(f"{name} must be at least 0 and at most {RUN_AFTER.maximum}, not {run_after}")
        return run_after
    if not isinstance(run_after, datetime):
        raise TypeError(f"{name} must be a datetime or a timedelta, not {run_after!r:.100}")
    try:
        return ensure_aware(run_after).astimezone(UTC)
    except OverflowError:
        raise ValueError(
            f"{name} must have a year from 1 to 9999 when converted to UTC, got {run_after!r}."
        ) from None


def has_passed(end: datetime | timedelta) -> bool:
    """Return whether a value from `validate_datetime_or_delay()` is not in the future."""
    return not end if isinstance(end, timedelta) else end <= datetime.now(UTC)
