"""Apply a job's retry policy to a failed attempt. Both `failures` and `forced_outcomes` call this.

A task's exception can run arbitrary code on any attribute access, so nothing here raises.
"""

from functools import partial

from ...conf import Options
from ...constants import FailureKind
from ...db.errors import first_line_of_error
from ...exceptions import Retry
from ...jobs.lease import Lease
from ...jobs.outcomes import AttemptOutcome
from ...jobs.running.claimed_job import ClaimedJob
from ...log import log_extra, logger
from ...retry import get_next_retry_delay
from ...tracebacks import format_exception_as_text, get_loggable_exception, get_raw_exception_attribute


def build_failure(
    error: BaseException, job: ClaimedJob, backend: Options, kind: FailureKind, *, may_retry: bool = True
) -> AttemptOutcome:
    """Return the outcome of a failed attempt, including the delay before the job is retried."""
    lease = job.lease
    if job.is_interrupted_by_cancellation or job.delivered_cancellation:
        kind = FailureKind.CANCELLED  # An error in the cleanup does not fail the job.
    delay = get_next_retry_delay(
        attempt=lease.backoff_attempt,
        max_attempts=lease.backoff_attempt + lease.max_attempts - lease.attempt,
        exception=error,
        policies=(job.options.backoff, backend.backoff),
        no_retry_on=job.options.no_retry_on if may_retry else (BaseException,),
        # These failures can be handled on the worker's own threads, which a slow backoff function would block.
        may_call=kind not in (FailureKind.TIMEOUT, FailureKind.CRASHED, FailureKind.CANCELLED),
        on_error=partial(_log_backoff_error, lease),
    )
    cause = get_raw_exception_attribute(error, "__cause__")
    if issubclass(type(error), Retry) and cause is not None:
        error = cause
    # The line that has raised an interruption may be a later query, or the worker's own.
    is_timeout = kind is FailureKind.TIMEOUT and job.has_failed_by_timeout
    stack = job.stack_at_stop if is_timeout or error is job.delivered_cancellation else ()
    outcome = AttemptOutcome.failed(lease, format_exception_as_text(error, stack), delay, kind, error)
    return outcome._replace(seconds=job.elapsed_seconds)


def _log_backoff_error(lease: Lease, error: BaseException) -> None:
    text = format_exception_as_text(error)
    logger.error(
        "Job %s (%s): using the default backoff, because the retry policy failed with %s: %s",
        lease.job_id,
        lease.task,
        text.exception_class.rpartition(".")[2],
        first_line_of_error(error),
        exc_info=get_loggable_exception(error, text),
        extra=log_extra("backoff_failed", lease),
    )
