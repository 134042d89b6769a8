"""Load and save the values of `JobContext.once()` and `fence_once()`, on the job's thread.

Errors never quote a step's name, which often contains an argument.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from django.db import connections

from ...constants import MAX_EFFECT_KEY, JobWriteKind
from ...db.connections import in_application_transaction, use_temporary_connection
from ...db.errors import retry_on_conflict
from ...db.session_state import SessionLost
from ...exceptions import LeaseLost
from ...serialization import decode_result, sanitize_text
from .blocks import commit_side_effect_result, fence_block
from .claimed_job import Phase
from .guards import raise_if_ended_by_shutdown, raise_if_rejected, require_no_transaction
from .local_job import LocalJob
from .reconnect import retry_while_database_unavailable, return_pooled_connection
from .transactions import require_autocommit

ONCE_VALUE_LABEL = "the return value of the once() function"
STEP_IN_PROGRESS = (
    "An equal once() call is already in progress for this job, in an outer call or on another thread, so the side"
    " effect would run twice. Use a different name for each side effect, or remove the inner once()."
)


def load_step(job: LocalJob, name: str) -> tuple[bool, Any]:
    """Return whether the job has saved a value under `name`, and the value. Raise an error if it could save none."""
    if not name or sanitize_text(str(name), MAX_EFFECT_KEY) != str(name):
        raise ValueError(
            f"A step's name must have 1 to {MAX_EFFECT_KEY} characters that can be stored. It has {len(name or '')}."
        )

    def load() -> tuple[bool, Any]:
        require_autocommit(connections[job.using])
        _require_no_transaction(job)
        raise_if_ended_by_shutdown(job)
        is_saved, value, is_running = job.store.get_side_effect_result(job.lease, name)
        if not is_saved and not is_running:
            raise_if_rejected(job, JobWriteKind.EFFECT)
            raise LeaseLost(job.lease.job_id, job.lease.generation)
        return is_saved, value

    return replay_step(job, name, load)


def replay_step(job: LocalJob, name: str, load: Callable[[], tuple[Any, ...]]) -> tuple[bool, Any]:
    """Call `load` once the database is available, and record the step if it has a saved value."""
    with return_pooled_connection(job.using):
        is_saved, value, *_ = retry_while_database_unavailable(job, load)
        if is_saved:
            job.step_names.add(name)
            # A new value can precede the newest old one, if the task goes on after a step has failed.
            if job.awaits_restoring and job.has_caught_up and _can_begin_block(job):
                with fence_block(job):
                    job.restore_attempts()
    return is_saved, value


def _can_begin_block(job: LocalJob) -> bool:
    has_block = job.has_open_block or in_application_transaction(connections[job.using])
    return job.phase is Phase.RUNNING and not has_block


def _require_no_transaction(job: LocalJob) -> None:
    require_no_transaction(
        connections[job.using],
        "once() or fence_once()",
        "A rollback would discard the saved value. Call them outside complete(), fence() and atomic(), and not in a "
        "transactional task. To commit database writes with a saved value, move them into the function of fence_once()",
    )


def save_step(job: LocalJob, name: str, value: Any) -> Any:
    """Save the value of a side effect that has happened, and return the value after a round trip through JSON."""
    if job.is_process_exiting:  # The function may have caught the interruption and skipped its work.
        raise_if_ended_by_shutdown(job)
    text = job.encode_result(value, ONCE_VALUE_LABEL)
    write_side_effect_result(job, name, text)
    return decode_result(text)


def write_side_effect_result(job: LocalJob, name: str, text: str | None, *, is_progress: bool = True) -> None:
    """Save an encoded `once()` value. Raise LeaseLost and record a Rejection if the worker no longer owns the job."""
    job.step_names.add(name)
    save_result = partial(commit_side_effect_result, job, name, text, is_progress=is_progress)
    try:
        with return_pooled_connection(job.using):
            retry_on_conflict(save_result)
    except SessionLost:
        # Without a saved result, a retry would repeat the side effect. Saving it needs no settings of the lost session.
        with use_temporary_connection(job.using):
            retry_on_conflict(save_result)


def save_deferred_steps(job: LocalJob) -> None:
    """Save the values of the job's direct calls, unless a block has locked its row, and may be waiting for a call.

    The end of a fenced block, and that of an unsuccessful attempt, call this again.
    """
    with suppress(IndexError):  # The task's threads share the values.
        while not (job.is_finished or job.has_open_block or job.phase is Phase.COMPLETING):
            write_side_effect_result(job, *job.deferred_steps.popleft())


@contextmanager
def fence_task_code(job: LocalJob) -> Iterator[None]:
    """Run a `fence_block()`, and then save the values that other threads could not save meanwhile."""
    with fence_block(job):
        yield
    if job.deferred_steps:
        save_deferred_steps(job)


def commit_fenced_step(
    job: LocalJob, name: str, call: Callable[[], Any], *, extended_types: bool = False
) -> Any:
    """Call a function in a fenced block that also saves its value. Return the value after a round trip through JSON."""
    _require_no_transaction(job)
    with return_pooled_connection(job.using), fence_task_code(job):
        label = "the return value of the fence_once() function"
        text = job.encode_result(call(), label, extended_types=extended_types)
        # An earlier call whose connection was lost may have committed after this one looked for its value.
        if not job.store.insert_side_effect_result(job.lease, name, text):
            raise RuntimeError(STEP_IN_PROGRESS)
        job.step_names.add(name)
        job.restore_attempts()
    return decode_result(text)
