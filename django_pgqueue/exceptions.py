"""What this package raises."""

from __future__ import annotations

from datetime import timedelta


class LeaseLost(Exception):
    """The job has moved on: this worker no longer owns it, and its write was refused."""

    def __init__(self, job_id: int, generation: int, verdict: str = "") -> None:
        self.job_id = job_id
        self.generation = generation
        self.verdict = verdict
        reason = f" ({verdict})" if verdict else ""
        super().__init__(f"generation {generation} no longer owns job {job_id}{reason}")


class JobCancelled(Exception):
    """Somebody asked for this running job to be cancelled.

    Where a job is interrupted by force, the interpreter raises it, and knows no `job_id`.
    """

    def __init__(self, job_id: int | None = None) -> None:
        self.job_id = job_id
        which = "this job" if job_id is None else f"job {job_id}"
        super().__init__(f"cancellation of {which} was requested")


class InvalidPayload(ValueError):
    """A value that JSON or PostgreSQL cannot hold; the message names where it stands."""


class UnsupportedType(InvalidPayload, TypeError):
    """A value of a type that JSON does not have: the TypeError of `django.tasks`, in its words."""


class DoNotRetry(Exception):
    """Raised by a task to fail its job at once, whatever attempts are left."""


class Snooze(Exception):
    """Raised by a task to run again after `delay` without using up an attempt."""

    def __init__(self, delay: timedelta) -> None:
        if not isinstance(delay, timedelta):
            raise TypeError(f"Snooze takes a datetime.timedelta, not {delay!r}: write timedelta(seconds=…)")
        self.delay = delay
        super().__init__(f"run again in {delay}")


class Retry(Exception):
    """Raised by a task that has failed and shall be tried again, `after` so long, or after its policy's wait.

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
    """Recorded for a job whose process died under it."""


class PrerequisiteFailed(Exception):
    """Recorded for a job that was cancelled because one that it needs has failed, or was cancelled or deleted."""


class CrossDatabaseWrite(RuntimeError):
    """A write to another database inside a fenced block, which the fence could not guard."""


# Raised in the thread of a job that is given up, wherever that is: they say nothing of the code that they come from.
INTERRUPTIONS = (JobTimeout, JobCancelled)
# What a job tells the queue by raising it.
WORDS = (LeaseLost, JobCancelled, Snooze, Retry, DoNotRetry)


def word_in(error: BaseException) -> BaseException:
    """Return what a job has told the queue out of an `asyncio.TaskGroup`, which wraps it; else the error itself."""
    inner = error
    while isinstance(inner, BaseExceptionGroup) and len(inner.exceptions) == 1:
        (inner,) = inner.exceptions
    return inner if isinstance(inner, WORDS) else error
