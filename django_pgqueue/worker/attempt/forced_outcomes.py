"""The outcomes that the worker decides without the task: after a timeout, a cancellation, a crash or a shutdown.

The supervisor and the pools call this, also in the parent of the process that runs the task.
"""

from datetime import timedelta

from ...conf import Options
from ...constants import FailureKind, State
from ...exceptions import JobCancelled, JobCrashed, JobInterrupted
from ...jobs.outcomes import AttemptOutcome
from ...jobs.running.claimed_job import ClaimedJob
from ...tracebacks import format_exception_as_text
from .retries import build_failure

STILL_RUNNING = "still running at the shutdown timeout"


def build_timeout_outcome(job: ClaimedJob, backend: Options) -> AttemptOutcome:
    """Return the outcome of a job that is terminated because of its timeout."""
    return build_failure(job.build_timeout_error(), job, backend, FailureKind.TIMEOUT)


def build_crash_outcome(job: ClaimedJob, backend: Options, reason: str) -> AttemptOutcome:
    """Return the outcome of a job whose process or thread died, with `reason` as the error message."""
    return build_failure(JobCrashed(reason), job, backend, FailureKind.CRASHED)


def build_suspension_outcome(job: ClaimedJob, backend: Options, reason: str) -> AttemptOutcome:
    """Return the outcome of a job whose suspended child was killed. As after an expired lease, there is no backoff."""
    outcome = build_crash_outcome(job, backend, reason)
    return outcome._replace(state=State.READY, delay=timedelta(0)) if outcome.is_retry else outcome


def build_cancelled_outcome(job: ClaimedJob) -> AttemptOutcome:
    """Return the outcome of a job that is terminated because it was cancelled."""
    error = JobCancelled(job.lease.job_id)
    outcome = AttemptOutcome.failed(
        job.lease, format_exception_as_text(error), None, FailureKind.CANCELLED, error
    )
    return outcome._replace(seconds=job.elapsed_seconds)


def end_attempt_at_shutdown(job: ClaimedJob) -> None:
    """Release a job at the shutdown timeout, or fail it if it must not run again.

    The caller must ensure that the job's function cannot start from now on.
    """
    lease, started = job.lease, job.has_started_function
    if job.committed is not None:  # Only the error reaches the job's history.
        error = format_exception_as_text(JobInterrupted(f"The task was {STILL_RUNNING}."))
        job.end(AttemptOutcome.failed(lease, error, None))
    outcome = AttemptOutcome.released(lease, started=started, note=STILL_RUNNING if started else "")
    job.end(outcome._replace(seconds=job.elapsed_seconds))
