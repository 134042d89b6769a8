"""The equivalents of the classes in `celery.exceptions` that projects raise or catch."""

from __future__ import annotations

from builtins import TimeoutError
from datetime import datetime

from ...exceptions import JobCancelled, JobTimeout, PrerequisiteFailed

__all__ = [
    "ChordError",
    "MaxRetriesExceededError",
    "Retry",
    "SoftTimeLimitExceeded",
    "TaskRevokedError",
    "TimeLimitExceeded",
    "TimeoutError",
]

ChordError = PrerequisiteFailed
SoftTimeLimitExceeded = JobTimeout
TaskRevokedError = JobCancelled
TimeLimitExceeded = JobTimeout


class Retry(Exception):
    """Raised by `Task.retry()` to end the current attempt and run the task again.

    Args:
        message: A description of the retry.
        exc: The exception that caused the retry.
        when: The delay in seconds, or the time of the next attempt.
    """

    def __init__(
        self,
        message: str | None = None,
        exc: BaseException | None = None,
        when: float | datetime | None = None,
    ) -> None:
        super().__init__(message or "The task requested a retry.")
        self.message, self.exc, self.when = message, exc, when


class MaxRetriesExceededError(Exception):
    """Raised by `Task.retry()` if the task has no retries left and no `exc` argument was passed."""
