"""The one line that the log has of each attempt's end: at ERROR if its job has failed for good."""

from __future__ import annotations

import logging
from datetime import timedelta
from typing import Any

from .lease import Lease
from .log import about, is_written, jobs_logger, logger
from .outcomes import Ending, Settled, Spent
from .payloads import get_loggable_exception
from .states import Happening, Kind, State

MOST_CHARS = 200


def has_line(settled: Settled) -> bool:
    """Return whether the end has a line, and somebody reads it. Cheap for a job that is done."""
    if settled.state == State.DONE:
        return is_done_written()
    return not settled.ending.is_told


def is_done_written() -> bool:
    """Return whether anybody reads the lines of jobs that are done."""
    return is_written(jobs_logger.logger, logging.INFO)


def tell_end(settled: Settled) -> None:
    """Write the line of an ending that was accepted. What a worker or a job gave back has none here."""
    ending, lease = settled.ending, settled.ending.lease
    if settled.state == State.DONE:
        jobs_logger.info(
            "Job %s (%s): done in %.3f s",
            *(lease.job_id, lease.task, ending.seconds),
            extra=_facts("done", lease, ending.seconds),
        )
    elif settled.state == State.FAILED:
        tell_failed(ending)
    elif ending.event == Happening.EXPIRED:
        tell_expired(lease)
    elif settled.state == State.CANCELLED:
        logger.info(
            "Job %s (%s): cancelled on request",
            *(lease.job_id, lease.task),
            extra=_facts("cancelled", lease, ending.seconds),
        )
    elif ending.kind is not None:
        delay = ending.delay or timedelta(0)
        logger.warning(
            "Job %s (%s): attempt %s of %s failed: %s; again in %.1f s",
            *(lease.job_id, lease.task, lease.attempt, lease.max_attempts),
            *(_what(ending), delay.total_seconds()),
            extra=_facts("attempt_failed", lease, ending.seconds, kind=ending.kind),
        )


def tell_failed(ending: Ending) -> None:
    """Log a permanent failure, with its traceback if there is one."""
    lease = ending.lease
    logger.error(
        "Job %s (%s): attempt %s of %s failed, for good: %s",
        *(lease.job_id, lease.task, lease.attempt, lease.max_attempts, _what(ending)),
        exc_info=get_loggable_exception(ending.cause, ending.error),
        exc_text=ending.error and ending.error.traceback,
        extra=_facts("failed", lease, ending.seconds, kind=ending.kind or Kind.ERROR),
    )


def tell_spent(spent: Spent) -> None:
    """Write the line of a job that has ended because its last lease expired."""
    told = (spent.job_id, spent.task, spent.worker or "?", spent.attempt)
    if spent.state == State.CANCELLED:
        logger.warning(
            "Job %s (%s): cancelled on request, once the lease of worker %s for attempt %s had expired",
            *told,
            extra=_facts("cancelled", spent, spent.seconds),
        )
        return
    logger.error(
        "Job %s (%s): failed for good: the lease of worker %s for attempt %s expired, and no attempt is left",
        *told,
        extra=_facts("failed", spent, spent.seconds, kind=Kind.LEASE_EXPIRED),
    )


def tell_expired(job: Lease | Spent) -> None:
    """Write the line of a job that has ended because it had not begun in time."""
    logger.info(
        "Job %s (%s): cancelled, for it had not begun before it expired",
        *(job.job_id, job.task),
        extra=about("expired", job),
    )


def tell_doomed(job: Spent) -> None:
    """Write the line of a job that was cancelled because one that it needs is not done."""
    logger.warning(
        "Job %s (%s): cancelled, for a job that it needs has failed, or was cancelled or deleted",
        *(job.job_id, job.task),
        extra=about("prerequisite_failed", job),
    )


def _what(ending: Ending) -> str:
    if ending.error is None:
        return "its outcome could not be stored"
    name = ending.error.exception_class.removeprefix("builtins.")
    first_line = ending.error.message.strip().partition("\n")[0][:MOST_CHARS]
    return f"{name}: {first_line}" if first_line else name


def _facts(event: str, job: Lease | Spent, seconds: float, kind: Kind | None = None) -> dict[str, Any]:
    """Return the fields of a line: `duration` is the seconds for which the attempt ran."""
    facts = about(event, job)
    facts["attempt"] = job.attempt
    facts["duration"] = round(seconds, 6)
    if kind is not None:
        facts["kind"] = str(kind)
    return facts
