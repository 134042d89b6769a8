"""What this package raises."""

from __future__ import annotations

from datetime import timedelta


class LeaseLost(Exception):
    """Raised when the worker no longer owns the job."""

    def __init__(self, job_id: int, generation: int, verdict: str = "") -> None:
        self.job_id = job_id
        self.generation = generation
        self.verdict = verdict
        reason = f" ({verdict})" if verdict else ""
        super().__init__(f"generation {generation} no longer owns job {job_id}{reason}")


class JobCancelled(Exception):
    """Raised inside a running job after its cancellation was requested.

    Where a job is interrupted by force, the interpreter raises it, and knows no `job_id`.
    """

    def __init__(self, job_id: int | None = None) -> None:
        self.job_id = job_id
        subject = "this job" if job_id is None else f"job {job_id}"
        super().__init__(f"cancellation of {subject} was requested")


class InvalidPayload(ValueError):
    """Raised when a value cannot be stored as JSON in PostgreSQL."""


class UnsupportedType(InvalidPayload, TypeError):
    """Raised when a value's type is not supported by JSON. It is also a `TypeError`."""


class DoNotRetry(Exception):
    """Raise this in a task to fail the job permanently, even if it has attempts left."""


class Snooze(Exception):
    """Raise this in a task to run the job again after `delay`, without using an attempt."""

    def __init__(self, delay: timedelta) -> None:
        if not isinstance(delay, timedelta):
            raise TypeError(f"Snooze takes a datetime.timedelta, not {delay!r}: write timedelta(seconds=…)")
        self.delay = delay
        super().__init__(f"run again in {delay}")


class Retry(Exception):
    """Raise this in a task to fail the attempt and retry. The `after` argument overrides the backoff.

    The attempt is used up: on the last one the job has failed. Raised `from` another exception, that one is recorded.
    """

    def __init__(self, after: timedelta | None = None) -> None:
        if after is not None and not isinstance(after, timedelta):
            raise TypeError(f"Retry takes a datetime.timedelta, not {after!r}: write timedelta(seconds=…)")
        self.after = after
        super().__init__("try again" if after is None else f"try again in {after}")


class JobTimeout(Exception):
    """Raised inside a job that has run for longer than its timeout."""


class JobCrashed(Exception):
    """Recorded when the child process that was running a job dies."""


class PrerequisiteFailed(Exception):
    """Recorded when a job is cancelled because a prerequisite failed, was cancelled or was deleted."""


class CrossDatabaseWrite(RuntimeError):
    """Raised when a fenced block writes to a database other than the queue's."""


# Raised in the thread of a job that is given up, wherever that is: they say nothing of the code that they come from.
INTERRUPTIONS = (JobTimeout, JobCancelled)
# What a job tells the queue by raising it.
CONTROL_EXCEPTIONS = (LeaseLost, JobCancelled, Snooze, Retry, DoNotRetry)


def unwrap_control_exception(error: BaseException) -> BaseException:
    """Return what a job has told the queue out of an `asyncio.TaskGroup`, which wraps it; else the error itself."""
    inner = error
    while isinstance(inner, BaseExceptionGroup) and len(inner.exceptions) == 1:
        (inner,) = inner.exceptions
    return inner if isinstance(inner, CONTROL_EXCEPTIONS) else error
