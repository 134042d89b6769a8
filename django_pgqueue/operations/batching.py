"""Apply a `JobOperation` to one job or to many, in transactions that wait a limited time for locks."""

import re
import time
from collections.abc import Collection, Generator, Iterable, Iterator, Mapping
from dataclasses import replace
from datetime import timedelta
from itertools import batched
from math import inf

from django.db import DatabaseError, connections, transaction

from ..db.errors import DEADLOCK_DETECTED, get_sqlstate, is_lock_timeout, retry_on_conflict
from ..db.sql import OWN_STATEMENT
from . import transitions
from .base import JOB_LOCKED, OperationResult
from .selection import SelectedJob, SelectedJobs
from .transitions import JobOperation

# The lock timeout for an operation on one job. A running job may hold its row lock for a long time.
LOCK_WAIT = timedelta(seconds=2)
# How often to retry an eligible job that was missed because its row changed between two statements.
_MAX_TRIES = 50
# How long to retry locked rows after all other rows have been processed.
LOCK_RETRY_PERIOD = timedelta(seconds=10)
# The timeout for locks that SKIP LOCKED cannot avoid: table locks and uncommitted unique keys.
BATCH_LOCK_TIMEOUT = timedelta(milliseconds=200)
# How long to bisect a batch with contended unique keys before postponing its remaining jobs.
MAX_BISECT_SECONDS = 3.0


def apply_operation_to_job(
    operation: JobOperation, job: SelectedJob, *, by: str, using: str, within: timedelta = timedelta.max
) -> OperationResult:
    """Apply an operation, such as cancel or retry, to one job and return the result.

    Wait up to LOCK_WAIT for the job's row lock, or `within` if that is shorter.
    """
    timeout = min(within, LOCK_WAIT)
    for _ in range(_MAX_TRIES):
        try:
            results = _apply_in_transaction(operation, [job], timeout, by=by, using=using, wait=True)
        except DatabaseError as error:
            if not is_lock_timeout(error):
                raise
            return JOB_LOCKED
        if job.id in results:
            return results[job.id]
        time.sleep(0.01)
    return JOB_LOCKED


def _apply_in_transaction(
    operation: JobOperation,
    jobs: Collection[SelectedJob],
    lock_timeout: timedelta,
    *,
    by: str,
    using: str,
    wait: bool = False,
) -> dict[int, OperationResult]:
    """Apply an operation atomically, and again if its transaction conflicts with another, as in a deadlock.

    Inside an outer atomic block, the error is raised instead, because the outer transaction cannot be restarted here.
    """
    setting = f"SELECT current_setting('lock_timeout'), set_config('lock_timeout', %s, true) {OWN_STATEMENT}"

    def apply() -> dict[int, OperationResult]:
        with transaction.atomic(using=using), connections[using].cursor() as cursor:
            cursor.execute(setting, [f"{lock_timeout // timedelta(milliseconds=1)}ms"])
            (before, _) = cursor.fetchone()
            results = operation.apply(jobs, by=by, using=using, wait=wait)
            cursor.execute(setting, [before])  # Restore the timeout for an outer transaction.
            return results

    return apply() if connections[using].in_atomic_block else retry_on_conflict(apply)


def is_row_lock_timeout(error: BaseException) -> bool:
    """Return whether `error` is a timeout on one row, such as an uncommitted unique key, and not on a table.

    Only the time depends on this. A false yes splits a batch in vain, for `MAX_BISECT_SECONDS`. After a false no, the
    batch's jobs are tried one at a time, and those that the deadline leaves are reported as locked.
    """
    # The server may translate the context, but every language gives the row's position, as in "(0,7)".
    context = getattr(getattr(error.__cause__, "diag", None), "context", None)
    return is_lock_timeout(error) and bool(re.search(r"\d, ?\d", context or ""))


def apply_operation_in_batches(
    operation: JobOperation,
    jobs: SelectedJobs,
    *,
    by: str,
    using: str,
    within: timedelta = LOCK_RETRY_PERIOD,
    stop_at: float = inf,
) -> Generator[Mapping[int, OperationResult]]:
    """Apply an operation, such as cancel or retry, to jobs in batches. Yield the results of each transaction.

    Locked jobs are skipped at first and awaited one at a time at the end, until the timeout `within` has passed.
    Jobs that have not been reached by the monotonic time `stop_at` get no result.
    """
    waiting: dict[int, SelectedJob] = {}
    operation, ordered = replace(operation, postponed=waiting).prepare_batches(jobs, using)
    yield from _apply_without_waiting(operation, ordered, by, using, stop_at)
    deadline = time.monotonic() + within.total_seconds()
    # A `lock_timeout` below one millisecond would mean no timeout.
    while waiting and (left := timedelta(seconds=deadline - time.monotonic())) >= timedelta(milliseconds=1):
        # Between two fenced blocks, a row is free too briefly for polling. So wait for each job's lock in turn.
        job = waiting.pop(next(iter(waiting)))
        wait = min(left, within / 2) if waiting else left  # A stuck job must leave time for the others.
        try:
            result = apply_operation_to_job(operation, job, by=by, using=using, within=wait)
        except DatabaseError as error:
            if get_sqlstate(error) != DEADLOCK_DETECTED:
                raise
            result = JOB_LOCKED  # A caller's transaction has kept the earlier jobs' locks.
        if result is JOB_LOCKED:
            waiting[job.id] = job
        else:
            yield {job.id: result}
        yield from _apply_without_waiting(operation, list(waiting.values()), by, using, stop_at)
    if waiting:
        yield dict.fromkeys(waiting, JOB_LOCKED)


def _apply_without_waiting(
    operation: JobOperation, jobs: Iterable[SelectedJob], by: str, using: str, stop_at: float
) -> Iterator[Mapping[int, OperationResult]]:
    """Apply an operation in batches until the monotonic time `stop_at`, and yield the results of each transaction.

    Locked jobs get no result, and are left in `operation.postponed`. SKIP LOCKED cannot skip a job whose
    unique key another transaction is inserting, or whose dependent is locked. After such a lock timeout, the batch
    is split in half repeatedly so that the other jobs can be changed.
    """
    for batch in batched(jobs, transitions.BATCH_SIZE, strict=False):
        if time.monotonic() >= stop_at:
            return
        parts, deadline = [batch], None
        while parts:
            part = parts.pop()
            try:
                results = _apply_in_transaction(operation, part, BATCH_LOCK_TIMEOUT, by=by, using=using)
            except DatabaseError as error:
                if not is_lock_timeout(error):
                    raise
                results, deadline = {}, deadline or time.monotonic() + MAX_BISECT_SECONDS
                if len(part) > 1 and is_row_lock_timeout(error) and time.monotonic() <= deadline:
                    parts += part[len(part) // 2 :], part[: len(part) // 2]
            operation.postponed.update((job.id, job) for job in part)
            for job_id in results:
                operation.postponed.pop(job_id, None)
            yield results
