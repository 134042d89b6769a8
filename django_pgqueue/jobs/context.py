"""`JobContext`, which the worker passes as the first argument to a task with `takes_context=True`.

Its `once()` method saves the result of an external side effect, so that later attempts can reuse the result.
"""

from __future__ import annotations

import json
import threading
import uuid
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from inspect import isawaitable
from typing import Any, ParamSpec, TypeVar, overload

from asgiref.sync import sync_to_async
from django.db import connections
from django.utils.asyncio import async_unsafe

from ..compat import TaskContext, TaskResult
from ..constants import MAX_EFFECT_KEY, Action
from ..db.errors import retry_conflicts
from ..exceptions import JobCancelled, LeaseLost
from ..serialization import decode_headers, encode_result
from .fence import (
    TransactionBlock,
    Completion,
    completion_block,
    fence_block,
    fenced_atomic,
    record_rejected_write,
    require_no_transaction,
    require_autocommit,
    retry_while_unavailable,
    run_cancellable,
)
from .lease import ClaimedJob, LeaseKey
from .progress import validate_progress
from .store import get_job_store

P = ParamSpec("P")
R = TypeVar("R")
_IDEMPOTENCY_KEY_NAMESPACE = uuid.UUID("5f0f2c34-5a43-4b7e-9d0f-0a8c3f3f6d11")


class JobContext(TaskContext):
    """What a running job knows of its lease, and how it writes under it.

    `task_result` may be a function that makes it: few tasks look at it, and it takes longer than a small write.
    """

    __slots__ = ("_result", "claimed_job")

    claimed_job: ClaimedJob
    _result: TaskResult | Callable[[], TaskResult]

    def __init__(self, *, task_result: TaskResult | Callable[[], TaskResult], claimed_job: ClaimedJob) -> None:
        # Past what it inherits from, which is frozen.
        object.__setattr__(self, "_result", task_result)
        object.__setattr__(self, "claimed_job", claimed_job)

    @property
    def task_result(self) -> TaskResult:  # type: ignore[override]
        """The job as `django.tasks` describes it."""
        result = self._result
        if callable(result):
            result = result()
            object.__setattr__(self, "_result", result)
        return result

    def __repr__(self) -> str:
        """Name the claim, never the arguments."""
        return f"<JobContext of {self.claimed_job.lease!r}>"

    @property
    def job_id(self) -> int:
        """The job's id."""
        return self.claimed_job.lease.job_id

    @property
    def generation(self) -> int:
        """The fencing number of this claim: higher for every later claim of the job."""
        return self.claimed_job.lease.generation

    @property
    def attempt(self) -> int:
        """Which run this is, 1 for the first; a run that was given back does not count."""
        return self.claimed_job.lease.attempt

    @property
    def idempotency_key(self) -> str:
        """A key for outside receivers, the same on every attempt: derived from the job, never from the attempt.

        It contains the time of the enqueue, so that an id that is used again after a restore gets another key.
        """
        lease = self.claimed_job.lease
        return str(
            uuid.uuid5(
                _IDEMPOTENCY_KEY_NAMESPACE, f"{lease.task} {lease.job_id} {lease.enqueued / 1_000_000:.6f}"
            )
        )

    @property
    def headers(self) -> Mapping[str, Any]:
        """What `using(headers=…)` gave the job, read-only; empty if nothing."""
        return decode_headers(self.claimed_job.lease.headers)

    @property
    def scheduled_for(self) -> datetime | None:
        """The time at which this periodic job was due, in UTC, or None if no schedule occurrence created the job.

        The value is the same for every attempt, however late the job runs.
        """
        scheduled_for = self.headers.get("scheduled_for") if "schedule" in self.headers else None
        return datetime.fromisoformat(scheduled_for) if isinstance(scheduled_for, str) else None

    @property
    def results(self) -> list[Any]:
        """The results of the steps before this one in its flow, in their order, read now; empty outside a flow.

        None stands for a step that is not done, where this one runs all the same. In an async task write
        `await context.aresults()`. Raises LookupError if a needed job was deleted, or is run again.
        """
        return get_job_store(self.claimed_job).get_prerequisite_results(self.claimed_job)

    async def aresults(self) -> list[Any]:
        """Return `results`."""
        return await sync_to_async(lambda: self.results, thread_sensitive=True)()

    @property
    def remaining(self) -> timedelta | None:
        """For how long the job may still run before its `timeout`, never negative; None without one.

        Counted on the worker's monotonic clock from the moment its function was called, so no change of the time of day
        moves it. `complete()` and a shutdown have no part in it.
        """
        timeout, seconds = self.claimed_job.run.timeout, self.claimed_job.run.seconds
        return None if timeout is None else timedelta(seconds=max(timeout - seconds, 0.0))

    @property
    def deadline(self) -> datetime | None:
        """When `remaining` is over by this host's clock, an aware datetime in UTC; None without a timeout.

        To be compared with `datetime.now(UTC)` here, or passed to a client. Two looks may differ by microseconds.
        """
        remaining = self.remaining
        return None if remaining is None else datetime.now(UTC) + remaining

    @property
    def lease_lost(self) -> bool:
        """Whether the worker knows, or must assume, that it no longer owns the job."""
        return self.claimed_job.may_be_lost

    @property
    def should_stop(self) -> bool:
        """Whether the worker is shutting down, so that a long job may tidy up and raise `Snooze`."""
        return self.claimed_job.stopping.is_set()

    def check(self) -> None:
        """Raise LeaseLost or JobCancelled as soon as the worker knows; for long jobs, between steps."""
        if self.claimed_job.may_be_lost:
            raise LeaseLost(self.job_id, self.generation)
        if self.claimed_job.lease_state.cancel_requested:
            raise JobCancelled(self.job_id)

    def progress(self, fraction: float, note: str = "") -> None:
        """Say how far the job is, from 0 to 1, and what of; written with the next heartbeat, so call it at any rate.

        A long note is cut. Raises ValueError for any other number.
        """
        self.claimed_job.run.progress = validate_progress(fraction, note)

    def fence(self) -> TransactionBlock[None]:
        """Return a transaction that commits only if this worker still owns the job.

        The block locks the job's row, so keep it short. If the database is unreachable or read-only, entering the
        block reconnects and waits, unless a transaction is already open.

        Returns:
            A context manager for `with` or `async with`.

        Raises:
            LeaseLost: If the worker no longer owns the job. The block is rolled back.
            CrossDatabaseWrite: If the block writes to a database other than the queue's.
            TransactionManagementError: If the block runs COMMIT or ROLLBACK itself.
            JobCancelled: If the job is cancelled while waiting for the database.
            JobTimeout: If the job times out while waiting for the database.
            Snooze: If the worker starts to shut down while waiting for the database.
        """
        return TransactionBlock(lambda: fence_block(self.claimed_job))

    def complete(self, result: Any = None) -> TransactionBlock[Completion]:
        """Return a transaction that also marks the job as done when it commits.

        The block waits for the database and raises exceptions in the same way as `fence()`.

        Args:
            result: The job's result. You can instead set `result` on the object that the block yields. The task's
                return value is ignored.

        Returns:
            A context manager for `with` or `async with`.

        Raises:
            InvalidPayload: If the result is not JSON-serializable. The block is rolled back.
            RuntimeError: If the block is entered inside another transaction.
        """
        return TransactionBlock(lambda: completion_block(self.claimed_job, result))

    def once(self, name: str, func: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Return the saved result of this job's effect `name`, or call `func` and save its result, fenced.

        At-least-once: a crash between the call and the save repeats the call, so pass the idempotency key to
        the receiver. Raises LeaseLost and leaves a Rejection if the job has moved on during the call; RuntimeError,
        before it, inside a transaction, which could roll the saved result back, and inside the same effect.
        """
        result: R = run_effect_once(self.claimed_job, name, func, args, kwargs)
        return result

    @overload
    async def aonce(
        self, name: str, func: Callable[P, Coroutine[Any, Any, R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> R: ...

    @overload
    async def aonce(self, name: str, func: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R: ...

    async def aonce(self, name: str, func: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Run `once()` from an async task, with the same arguments. `func` may be a coroutine function."""
        with track_running_effect(self.claimed_job, name) as load_result:
            is_saved, result = await run_cancellable(load_result)
            if is_saved:
                return result
            value = func(*args, **kwargs)
            if isawaitable(value):
                value = await value
            return await run_cancellable(save_effect_result, self.claimed_job, name, value)


@async_unsafe("In an async task write `await context.aonce(...)`, not `context.once(...)`.")
def run_effect_once(claimed_job: ClaimedJob, key: str, func: Callable[..., Any], args: Any, kwargs: Any) -> Any:
    """Return the saved result of `key`, or call `func` outside any transaction and save what it returns."""
    with track_running_effect(claimed_job, key) as load_result:
        is_saved, result = load_result()
        return result if is_saved else save_effect_result(claimed_job, key, func(*args, **kwargs))


# The once() calls in progress in this process, on any thread or event loop.
_running_effects: set[tuple[LeaseKey, str]] = set()
_running_effects_lock = threading.Lock()


@contextmanager
def track_running_effect(claimed_job: ClaimedJob, key: str) -> Iterator[Callable[[], tuple[bool, Any]]]:
    """Keep this job from having the effect `key` twice at once; yield a function that says what is `saved` of it.

    That one raises RuntimeError if the effect is under way already, inside its own call or on another thread.
    """
    effect_id = (claimed_job.lease.key, key)
    with _running_effects_lock:
        is_first = effect_id not in _running_effects
        _running_effects.add(effect_id)
    try:
        yield partial(_load_effect_or_reject_reentry, claimed_job, key, is_first=is_first)
    finally:
        if is_first:
            with _running_effects_lock:
                _running_effects.discard(effect_id)


def _load_effect_or_reject_reentry(claimed_job: ClaimedJob, key: str, *, is_first: bool) -> tuple[bool, Any]:
    is_saved, result = retry_while_unavailable(claimed_job, partial(load_effect_result, claimed_job, key))
    if not is_saved and not is_first:
        raise RuntimeError(
            f"once({key!r}) while the job is in once({key!r}) already, in the call itself or on another thread: the "
            "effect would be had twice. Give each effect a name of its own, or call it without once() in there."
        )
    return is_saved, result


def load_effect_result(claimed_job: ClaimedJob, key: str) -> tuple[bool, Any]:
    """Return (True, result) of an effect that this job has already had under `key`, else (False, None).

    Raises LeaseLost, and leaves a Rejection, if the job has moved on: nothing is called for a lost lease, and another
    job may have got its id by now, and effects of its own. Raises RuntimeError where the result could not be kept.
    """
    if not key or len(key) > MAX_EFFECT_KEY:
        raise ValueError(f"the key of an effect must have 1 to {MAX_EFFECT_KEY} characters, not {key[:50]!r}")
    connection = connections[claimed_job.using]
    require_autocommit(connection)  # before the call: nothing of it could be kept
    require_no_transaction(
        connection,
        f"once({key!r})",
        "the effect would have happened, and its saved result be gone. Call once() before the block (complete(), "
        "fence(), atomic()), and not in a transactional task",
    )
    is_saved, result, is_running = get_job_store(claimed_job).get_effect(claimed_job, key)
    if not is_saved and not is_running:
        raise record_rejected_write(claimed_job, Action.EFFECT)
    return is_saved, result


def save_effect_result(claimed_job: ClaimedJob, key: str, value: Any) -> Any:
    """Keep the result of an effect, if this lease still owns the job; return it as a later attempt will see it.

    Raises LeaseLost, and leaves a Rejection, if the job has moved on; InvalidPayload for a result that JSON
    cannot hold (the effect has happened, but will be repeated by a retry).
    """
    text = encode_result(value)
    result = None if text is None else json.loads(text)

    def save() -> None:
        with fenced_atomic(claimed_job, Action.EFFECT):
            get_job_store(claimed_job).save_effect(claimed_job, key, result)

    retry_conflicts(save)
    return result
