"""Public operations that cancel, retry, reschedule, move or delete jobs, or revoke their leases.

A single job is identified by its id, result or model instance. If its row stays locked, the result reports
that it is in use. `by` names the actor in the job's events, and `using` is the alias of the queue's database.

The `*_many()` functions process a queryset in id order, with one transaction per batch unless the caller has
opened one. Committed batches remain if a later batch fails. Locked rows are skipped, then retried for up to
ten seconds.

Deletion includes a job's failures, effects, events and rejections. It uses the ORM, so `on_delete` applies to
the project's foreign keys.
"""

from __future__ import annotations

import threading
from array import array
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from django.db import IntegrityError, connections, transaction
from django.db.models import ProtectedError, QuerySet, RestrictedError

from .. import conf
from ..constants import ALL_QUEUES, PRIORITY, State
from ..log import log_extra, logger
from ..models import Event, Job, Prerequisite, Rejection
from ..policies.workflows import follow_after_commit
from .base import (
    GONE,
    IN_USE,
    BulkResult,
    JobName,
    OperationResult,
    counted,
    database_of_all,
    named,
    refused,
    time_given,
)
from .queues import check_name
from .transitions import (
    ANY_GENERATION,
    LOCK_WAIT,
    RETRYING,
    REVOKING_LEASE,
    RUNNING_NOW,
    Operation,
    cancelling,
    moving,
    operate_alone,
    operate_on,
    rescheduling,
    seen_in,
)

if TYPE_CHECKING:
    Jobs = QuerySet[Job, Any]


def cancel(
    job: JobName, /, *, force: bool = False, by: str = "", using: str | None = None
) -> OperationResult:
    """Cancel a waiting job, or ask a running one to stop: the reply says which it was.

    With `force` a running one is interrupted, as by a timeout, instead of being told at its next `context.check()`.
    """
    return _operate(cancelling(force=force), job, by, using)


def retry(job: JobName, /, *, by: str = "", using: str | None = None) -> OperationResult:
    """Make an ended job ready again, with all its attempts; refused while another live job holds its unique key."""
    return _operate(RETRYING, job, by, using)


def run_now(job: JobName, /, *, by: str = "", using: str | None = None) -> OperationResult:
    """Make a scheduled job ready at once, whether it waits for its time or to be tried again."""
    return _operate(RUNNING_NOW, job, by, using)


def reschedule(
    job: JobName, /, run_after: datetime | timedelta, *, by: str = "", using: str | None = None
) -> OperationResult:
    """Let a waiting job run at another time: a datetime, or so long from now. Past times mean now.

    Raises TypeError or ValueError for what is no such time.
    """
    return _operate(rescheduling(time_given(run_after)), job, by, using)


def move(
    job: JobName,
    /,
    *,
    queue: str | None = None,
    priority: int | None = None,
    by: str = "",
    using: str | None = None,
) -> OperationResult:
    """Move a waiting job to another queue, another priority (-100 to 100, higher runs first) or both.

    Raises TypeError or ValueError, naming the value, for what `enqueue` would refuse too.
    """
    return _operate(place_given(queue, priority), job, by, using)


def revoke_lease(
    job: JobName, /, *, generation: int, by: str = "", using: str | None = None
) -> OperationResult:
    """Revoke the lease of a running job and make the job ready immediately.

    The worker is not stopped, but its later writes for the job are rejected. The attempt still counts, so a job on
    its last attempt is left unchanged. A job whose cancellation was requested is cancelled instead.

    Args:
        job: A job ID, TaskResult or Job instance.
        generation: The fencing token of the lease to revoke. A job that was claimed again is left unchanged.
        by: The name to record in Event.actor.
        using: The database alias. Defaults to the queue's database.

    Returns:
        Whether the lease was revoked and, if not, the reason.
    """
    return _operate(REVOKING_LEASE, job, by, using, generation)


def _operate(
    operation: Operation, job: JobName, by: str, using: str | None, generation: int = ANY_GENERATION
) -> OperationResult:
    job_id, using = named(job, using)
    if job_id is None:
        return GONE
    return operate_alone(operation, job_id, generation=generation, by=str(by), within=LOCK_WAIT, using=using)


def cancel_many(jobs: Jobs, /, *, force: bool = False, by: str = "") -> BulkResult:
    """Cancel these jobs where they wait, and ask them to stop where they run; see `cancel`."""
    return _operate_many(cancelling(force=force), jobs, by)


def retry_many(jobs: Jobs, /, *, by: str = "") -> BulkResult:
    """Make these jobs ready again where they have ended; of several with one unique key, only the first."""
    return _operate_many(RETRYING, jobs, by)


def run_now_many(jobs: Jobs, /, *, by: str = "") -> BulkResult:
    """Make these jobs ready at once where they are scheduled."""
    return _operate_many(RUNNING_NOW, jobs, by)


def reschedule_many(jobs: Jobs, /, run_after: datetime | timedelta, *, by: str = "") -> BulkResult:
    """Let these jobs run at another time where they wait; see `reschedule`."""
    return _operate_many(rescheduling(time_given(run_after)), jobs, by)


def move_many(
    jobs: Jobs, /, *, queue: str | None = None, priority: int | None = None, by: str = ""
) -> BulkResult:
    """Move these jobs to another queue, another priority or both where they wait; see `move`."""
    return _operate_many(place_given(queue, priority), jobs, by)


def revoke_lease_many(jobs: Jobs, /, *, by: str = "") -> BulkResult:
    """Call `revoke_lease()` for each running job in `jobs`, with the generation read when it is selected."""
    return _operate_many(REVOKING_LEASE, jobs, by)


def _operate_many(operation: Operation, jobs: Jobs, by: str) -> BulkResult:
    using = database_of_all(jobs)
    batches = operate_on(operation, seen_in(jobs, using), by=str(by), using=using)
    return counted(reply for batch in batches for reply in batch.values())


BATCH = 500
# Seconds before each look at the rows that others have locked.
PAUSES = (0.0, 0.05, 0.2, 0.5, 1.0, 2.0)
DELETED = OperationResult(accepted=True, message="deleted")
REFERRED_TO = refused("other rows refer to the job and forbid it", "")
RUNNING = refused("the job is running: cancel it, and delete it once it has ended", State.RUNNING)


def delete(job: JobName, /, *, by: str = "", using: str | None = None) -> OperationResult:
    """Delete a job that is not running, and all that the queue keeps of it."""
    job_id, using = named(job, using)
    if job_id is None:
        return GONE
    (reply,) = _deleted([job_id], by, using)
    return reply


def delete_many(jobs: Jobs, /, *, by: str = "") -> BulkResult:
    """Delete these jobs where they are not running, and all that the queue keeps of them."""
    using = database_of_all(jobs)
    return counted(_deleted(array("q", (job_id for job_id, _ in seen_in(jobs, using))), by, using))


def _deleted(ids: Sequence[int], by: str, using: str) -> Iterator[OperationResult]:
    count = 0
    for replies in _in_batches(ids, using):
        count += sum(reply.accepted for reply in replies.values())
        yield from replies.values()
    if count:  # no event is left that could say so
        logger.info("%s jobs deleted by %s", count, by or "?", extra=log_extra("jobs_deleted"))


def _in_batches(ids: Sequence[int], using: str) -> Iterator[Mapping[int, OperationResult]]:
    for pause in PAUSES:
        threading.Event().wait(pause)
        locked: list[int] = []
        for start in range(0, len(ids), BATCH):
            batch = ids[start : start + BATCH]
            replies = delete_batch(batch, using=using)
            locked += (job_id for job_id in batch if job_id not in replies)
            yield replies
        if not locked:
            return
        ids = locked
    yield dict.fromkeys(ids, IN_USE)


def delete_batch(
    ids: Iterable[int],
    *,
    using: str,
    running_too: bool = False,
    records_too: bool = True,
    before: Callable[[Jobs], object] = lambda jobs: None,
) -> dict[int, OperationResult]:
    """Delete these jobs in one transaction; one that others have locked has no reply.

    `before` is called with those that go, in the transaction. Locks are taken in id order. Without `records_too` events
    and rejections stay, as they do when a job is pruned.
    """
    batch, jobs = list(ids), Job.objects.using(using)
    try:
        with transaction.atomic(using=using):
            rows = jobs.filter(pk__in=batch).order_by("pk").select_for_update(skip_locked=True)
            held: dict[int, str] = {}
            needed = set()
            for pk, state, has_dependents in rows.values_list("pk", "state", "has_dependents"):
                held[pk] = state
                if has_dependents:
                    needed.add(pk)
            doomed = [pk for pk, state in held.items() if running_too or state != State.RUNNING]
            going = jobs.filter(pk__in=doomed).only("pk", "task")
            before(going)
            going.delete()
            Prerequisite.objects.using(using).filter(job_id__in=doomed).delete()
            follow_after_commit(needed.intersection(doomed), using=using)
            if records_too:
                for records in (Event, Rejection):
                    records.objects.using(using).filter(job_id__in=doomed).delete()
            # Now: at the end of a transaction of the caller's it would be too late.
            connections[using].check_constraints()
    except (ProtectedError, RestrictedError, IntegrityError):
        if len(batch) == 1:
            return {batch[0]: REFERRED_TO}
        more: dict[str, Any] = {"running_too": running_too, "records_too": records_too, "before": before}
        return {
            pk: reply for job_id in batch for pk, reply in delete_batch([job_id], using=using, **more).items()
        }
    replies = dict.fromkeys(held, RUNNING) | dict.fromkeys(doomed, DELETED)
    if rest := set(batch) - replies.keys():
        replies |= dict.fromkeys(rest.difference(jobs.filter(pk__in=rest).values_list("pk", flat=True)), GONE)
    return replies


def place_given(queue: str | None, priority: int | None) -> Operation:
    """Return the operation that moves waiting jobs to this queue and this priority; None leaves it as it is.

    Raises TypeError or ValueError, naming the value, if both are None, for what is none, and for a queue that no
    backend in TASKS lists.
    """
    if queue is None and priority is None:
        raise TypeError("where to? Give a queue, a priority or both")
    if queue is not None:
        _check_queue(queue)
    if isinstance(priority, bool) or not isinstance(priority, int | None):
        raise TypeError(f"priority must be a whole number, not {priority!r:.100}")
    if priority is not None and not PRIORITY.contains(priority):
        raise ValueError(
            f"priority must be between {PRIORITY.minimum} and {PRIORITY.maximum}, not {priority}"
        )
    return moving(queue=queue, priority=priority)


def _check_queue(queue: str) -> None:
    check_name(queue)
    if queue == ALL_QUEUES:
        raise ValueError("* is every queue: name the one that the jobs shall wait in")
    listed = [conf.get_backend_queues(alias) for alias in conf.backend_aliases()]
    if listed and not any(not names or queue in names for names in listed):
        known = ", ".join(sorted(set().union(*listed)))
        raise ValueError(f"queue {queue!r} is not in QUEUES of TASKS, which has {known}: add it there")
