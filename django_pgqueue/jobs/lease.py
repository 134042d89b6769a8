"""A worker's time-limited ownership of a job.

`Lease` is the immutable value that a claim returns. `ClaimedJob` is the mutable state that a worker's threads
share for that lease. Each of its parts has a single kind of writer, so none needs a lock.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from operator import itemgetter
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

from django.db import DatabaseError, InterfaceError
from django.utils import timezone

from ..constants import FencingMode
from ..db.connections import has_active_query
from ..db.sessions import ConnectionTracker
from ..exceptions import JobTimeout
from ..log import log_extra, logger
from ..retry import RetryPolicy
from ..serialization import decode_payload

if TYPE_CHECKING:
    from .progress import Progress
    from .store import JobStore

# (job ID, generation, claim time in epoch microseconds), which every fenced write checks. The time is needed
# because a database that loses a committed claim, in an asynchronous failover or a restore, reuses the ID and
# generation.
LeaseKey = tuple[int, int, int]
# (negated priority, job ID): a job's position in its queue's claim order.
QueuePosition = tuple[int, int]
QUEUE_START: QueuePosition = (-32768, 0)
EMPTY_CURSOR: Mapping[str, QueuePosition] = MappingProxyType({})
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class Lease(NamedTuple):
    """A worker's time-limited ownership of one job, as returned by a claim.

    Attributes:
        job_id: The job's ID.
        generation: The job's claim counter at this claim. Writes with an outdated value are rejected.
        claimed: The time of this claim on the database clock, in microseconds since 1970.
        attempt: The attempt number, starting at 1.
        max_attempts: The maximum number of attempts.
        task: The task's dotted path.
        queue: The queue name.
        priority: The job's priority. Higher values are claimed first.
        backend: The alias of the task backend.
        payload: The task's arguments as JSON text. See `arguments()`.
        workers: The worker IDs of the most recent claims, or None for the first claim.
        enqueued: The enqueue time, in microseconds since 1970.
        started: The time of the job's first claim, in microseconds since 1970.
        limit_key: The key of the job's concurrency or rate limit, if any.
        has_rate_limit: True if the job has a rate limit, otherwise None.
        headers: The job's headers as JSON text, if any.
        expires_in: The seconds after the claim within which the job must start, or None.
        has_dependents: Whether other jobs wait for this job.
        waited: The seconds between the job's due time and this claim, or None if unknown.
        worker: The ID of the claiming worker.
        duration: How long the lease lasts after each renewal.
        fencing: The fencing mode. See `is_strict`.
    """

    # The claim statement returns all but the last three fields, in this order. Times are integers because naive
    # datetimes are ambiguous when daylight saving time ends, and most jobs never need the conversion.
    job_id: int
    generation: int
    claimed: int
    attempt: int
    max_attempts: int
    task: str
    queue: str
    priority: int
    backend: str
    payload: str
    workers: list[str] | None
    enqueued: int
    started: int | None
    limit_key: str | None
    has_rate_limit: bool | None
    headers: str | None
    expires_in: float | None
    has_dependents: bool | None
    waited: float | None
    worker: str
    duration: timedelta
    fencing: FencingMode

    def __repr__(self) -> str:
        """Identify the lease without exposing the job's arguments in logs and tracebacks."""
        return f"<Lease of job {self.job_id} ({self.task!r}), generation {self.generation}, worker {self.worker!r}>"

    @property
    def key(self) -> LeaseKey:
        """The (job ID, generation, claim time) tuple that uniquely identifies this lease."""
        return self[:3]

    @property
    def worker_ids(self) -> list[str]:
        """The IDs of the workers that most recently claimed the job, ending with this lease's worker."""
        return [self.worker] if self.workers is None else self.workers

    @property
    def claimed_at(self) -> datetime:
        """The time of this claim. The datetime is aware if `USE_TZ` is true."""
        return from_epoch_microseconds(self.claimed)

    @property
    def enqueued_at(self) -> datetime:
        """When the job was enqueued."""
        return from_epoch_microseconds(self.enqueued)

    @property
    def started_at(self) -> datetime | None:
        """When the job was first claimed."""
        return None if self.started is None else from_epoch_microseconds(self.started)

    @property
    def position(self) -> QueuePosition:
        """The sort key that determines the order in which jobs are claimed, as (-priority, job ID)."""
        return -self.priority, self.job_id

    @property
    def is_last_attempt(self) -> bool:
        """Whether the job fails permanently if this attempt fails or loses its lease."""
        return self.attempt >= self.max_attempts

    @property
    def is_strict(self) -> bool:
        """Whether the worker loses the right to update the job as soon as the lease expires.

        Otherwise, it can still update the job until another worker claims it.
        """
        return self.fencing == FencingMode.STRICT

    def arguments(self) -> tuple[list[Any], dict[str, Any]]:
        """Decode the task's arguments from the payload.

        Returns:
            An (args, kwargs) tuple.

        Raises:
            InvalidPayload: If the payload is malformed.
        """
        return decode_payload(self.payload)


_PRIORITY = itemgetter(Lease._fields.index("priority"))


def leases_from_rows(rows: Sequence[tuple[Any, ...]], worker: str, duration: timedelta) -> list[Lease]:
    """Build a worker's leases from the rows that a claim statement returned."""
    claimant = (worker, duration, FencingMode.TOKEN)
    return [Lease._make(row + claimant) for row in rows]


def sort_by_priority(leases: list[Lease]) -> list[Lease]:
    """Sort the leases in place, highest priority first and then by job ID, and return them."""
    leases.sort()  # By job ID, the first field.
    leases.sort(key=_PRIORITY, reverse=True)
    return leases


def build_lease_sql_params(leases: Sequence[Lease]) -> dict[str, Any]:
    """Return the SQL array parameters that identify the leases: `ids`, `generations` and `claims`."""
    return {
        "ids": _format_bigint_array([lease[0] for lease in leases]),
        "generations": _format_bigint_array([lease[1] for lease in leases]),
        "claims": _format_bigint_array([lease[2] for lease in leases]),
    }


def build_lease_exclusion_params(keys: Collection[LeaseKey]) -> dict[str, Any]:
    """Return the SQL array parameters that exclude these leases from a scan for expired leases."""
    return {
        "held_ids": _format_bigint_array([key[0] for key in keys]),
        "held_generations": _format_bigint_array([key[1] for key in keys]),
        "held_claims": _format_bigint_array([key[2] for key in keys]),
    }


def to_epoch_microseconds(at: datetime) -> int:
    """Convert a datetime to microseconds since 1970. A naive value is interpreted in the default time zone."""
    aware = at if at.tzinfo else timezone.make_aware(at, timezone.get_default_timezone())
    return (aware - EPOCH) // timedelta(microseconds=1)


def from_epoch_microseconds(microseconds: int) -> datetime:
    """Convert microseconds since 1970 to a datetime, which is aware if `USE_TZ` is true."""
    at = EPOCH + timedelta(microseconds=microseconds)
    use_tz = timezone.now().tzinfo is not None
    return at if use_tz else timezone.make_naive(at, timezone.get_default_timezone())


def _format_bigint_array(numbers: list[int]) -> str:
    """Return a PostgreSQL bigint[] literal. This is ten times faster than letting psycopg adapt a list."""
    return f"{{{','.join(map(str, numbers))}}}"


# Prefer CLOCK_BOOTTIME: on Linux, CLOCK_MONOTONIC stops during suspend, but leases still expire.
_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def seconds_since_boot() -> float:
    """Return the seconds since the host booted, including time in suspend. Lease deadlines use this clock."""
    return time.clock_gettime(_CLOCK)


class LeaseState:
    """What a worker currently knows about one of its leases, based on its latest heartbeat.

    `deadline` is the earliest time at which the lease could expire, in seconds since the host booted. Only
    the heartbeat updates this state. In a child process, the updates arrive from the parent.
    """

    # Defaults are class attributes, as in AttemptExecutionState and AttemptEndFlags,
    # because most jobs never change them.
    # The job's thread, and the thread that updates child processes, read the next two flags and `deadline`.
    lost = False  # Also set when one of the task's own writes is rejected.
    cancel_requested = False  # Also set by the worker loop after a notification.
    # The monotonic time at which the heartbeat first saw the job done under this claim. Read by the worker loop.
    completion_seen_at: float | None = None
    # The last saved value of `AttemptExecutionState.progress`. Read by the thread that finishes the attempt.
    progress: Progress | None = None

    def __init__(self, deadline: float) -> None:
        self.deadline = deadline
        self.renewed_until = deadline  # Like `deadline`, but not extended while the row is locked.


class AttemptExecutionState:
    """The execution state of one attempt.

    The job's thread writes this state. In a parent process, the thread that receives child messages writes
    it.

    Attributes:
        started: The monotonic time at which the task started.
        timeout: The time limit, in seconds from `started`.
        timeout_grace: The seconds for which the task may clean up after its timeout.
        interrupt: A function that interrupts the task. Set while a task with a grace period is running.
        completing: Whether the task is inside a `complete()` block.
        fenced: Whether a task's transaction, such as `context.fence()`, has locked the job's row.
        committing_since: The monotonic time at which that transaction began to commit.
        completed: Whether a `complete()` block has committed.
        extended_types: Whether the task's result may contain types such as UUID and Decimal.
        conflict: The transaction conflict that rolled back the task's writes without using up the attempt.
        result: The result that `complete()` saved, as JSON text.
        finished_at: The finish time that `complete()` saved, on the database clock.
        backoff: The task's retry policy once it is imported. None means the backend's policy.
        no_retry_on: The exception classes that the task does not retry.
        progress: The task's latest progress report.
    """

    started: float | None = None  # Read by the worker loop.
    timeout: float | None = None  # Read by the worker loop.
    timeout_grace = 0.0  # Read by the worker loop.
    interrupt: Callable[[], None] | None = None  # Called on another thread.
    completing = False  # Read by the heartbeat.
    fenced = False  # Read by the heartbeat.
    # The worker loop does not enforce the timeout while this is set. `check_for_stuck_commit()` advances it.
    committing_since: float | None = None
    completed = False  # Read by the worker loop and the heartbeat.
    # Read only by the job's thread.
    extended_types = False
    conflict: BaseException | None = None
    result: str | None = None  # Valid once `completed` is set.
    finished_at: datetime | None = None  # Valid once `completed` is set.
    backoff: RetryPolicy | None = None  # Read by the thread that finishes the attempt.
    no_retry_on: tuple[type[BaseException], ...] = ()  # Read together with `backoff`.
    # Read by the heartbeat, and when the attempt finishes.
    progress: Progress | None = None

    @property
    def elapsed_seconds(self) -> float:
        """The seconds since the task started, or 0 if it has not started."""
        return time.monotonic() - self.started if self.started is not None else 0.0


class AttemptEndFlags:
    """Flags that tell a worker's threads whether an attempt to run a job is over.

    `timed_out_at` is when the job was told to stop because of its timeout. `abandoned` means that the worker
    no longer waits for the job. `decided` means that a thread has already reported how the attempt ended.
    """

    timed_out_at: float | None = None  # A monotonic time. Read by the job's thread.
    abandoned = False  # The job has run out of time. Read by the job's thread.
    decided = False  # An outcome is waiting to be saved. Read by the worker loop and the heartbeat.


# How long a job's thread may wait for the reply to its COMMIT before the worker checks the connection.
STUCK_SECONDS = 20.0


class ClaimedJob:
    """A job that this process has claimed, with its lease and the state that the worker's threads share.

    `on_completed` is called after the task's `context.complete()` block commits. `connections` tracks the
    job's database connections, so that other threads can interrupt its queries.
    """

    # An alternative store for jobs that are not in the database.
    store: ClassVar[JobStore | None] = None
    on_completed: Callable[[ClaimedJob], object] | None = None
    # Set only when the job runs, because most leases are held for about a millisecond.
    connections: ConnectionTracker | None = None

    def __init__(self, lease: Lease, *, sent_at: float, stopping: threading.Event, using: str) -> None:
        self.lease = lease
        self.using = using
        self.held_since = sent_at
        self.stopping = stopping
        self.lease_state = LeaseState(sent_at + lease.duration.total_seconds())
        self.run = AttemptExecutionState()
        self.outcome_flags = AttemptEndFlags()

    def record_renewal(self, *, sent_at: float) -> None:
        """Update the in-memory expiry time of the lease after a successful renewal.

        `sent_at` is when the renewal was sent to the database, in seconds since the host booted.
        """
        self.lease_state.deadline = self.lease_state.renewed_until = (
            sent_at + self.lease.duration.total_seconds()
        )
        self.lease_state.lost = False

    def lease_fraction_left(self, at: float) -> float:
        """Return the fraction of the lease duration that remains, which is negative after expiry.

        `at` is the time to calculate it for, in seconds since the host booted.
        """
        return (self.lease_state.renewed_until - at) / self.lease.duration.total_seconds()

    def extend_deadline_for_locked_row(self, *, sent_at: float) -> None:
        """Extend the in-memory lease deadline after a renewal was skipped because the job's row is locked.

        Other workers cannot reclaim a locked job, so this worker does not need to assume that the lease is
        lost.
        """
        self.lease_state.deadline = sent_at + self.lease.duration.total_seconds()

    def lease_expires_before(self, by: float) -> bool:
        """Return whether the lease expires before the time `by`, in seconds since the host booted.

        Always return False while the task's own transaction has locked the job's row, because that
        transaction renews the lease itself.
        """
        return self.lease_state.renewed_until < by and not self.run.fenced

    @property
    def is_lease_possibly_lost(self) -> bool:
        """Whether the job's lease is known to be lost, or may have expired because it was not renewed in
        time.
        """
        return self.lease_state.lost or seconds_since_boot() > self.lease_state.deadline

    @property
    def may_start(self) -> bool:
        """Whether the job is safe to start, because its lease is known to be still valid.

        A lease can expire between the claim and the start, for example while the process is suspended.
        """
        return not self.lease_state.lost and seconds_since_boot() < self.lease_state.renewed_until

    @property
    def has_missed_start_deadline(self) -> bool:
        """Whether this is the job's first attempt and the deadline for starting it has passed."""
        expires_in = self.lease.expires_in
        return (
            expires_in is not None
            and self.lease.attempt == 1
            and seconds_since_boot() - self.held_since >= expires_in
        )

    def get_lease_with_adjusted_start_deadline(self, held_since: float) -> Lease:
        """Return a copy of the lease whose `expires_in` counts from `held_since` instead of from the claim.

        `expires_in` is the number of seconds within which the job must start. `held_since` is a time in
        seconds since the host booted.
        """
        lease = self.lease
        if lease.expires_in is None:
            return lease
        return lease._replace(expires_in=lease.expires_in + self.held_since - held_since)

    @property
    def has_timed_out(self) -> bool:
        """Whether the job has run for longer than its timeout."""
        run = self.run
        return (
            run.timeout is not None
            and run.started is not None
            and not (self.outcome_flags.decided or run.committing_since is not None)
            and time.monotonic() - run.started > run.timeout
        )

    def build_timeout_error(self) -> JobTimeout:
        """Return the exception that reports the job's timeout."""
        return JobTimeout(f"the job ran for longer than its timeout of {self.run.timeout:g} s")

    def raise_if_timed_out(self) -> None:
        """Raise JobTimeout if the worker has marked the job as timed out."""
        if self.outcome_flags.timed_out_at is not None:
            raise self.build_timeout_error()

    @property
    def unsaved_progress(self) -> Progress | None:
        """The task's latest progress report, or None if there is nothing new to save."""
        progress = self.run.progress
        return None if progress is self.lease_state.progress else progress

    def record_job_seen_as_done(self) -> None:
        """Remember when the heartbeat first found this job marked as done in the database.

        The time is used to detect a job whose thread never receives the reply to its COMMIT.
        """
        if self.lease_state.completion_seen_at is None:
            self.lease_state.completion_seen_at = time.monotonic()

    @property
    def is_stuck_awaiting_commit_reply(self) -> bool:
        """Whether the job is done in the database, but its thread is stuck waiting for the reply to COMMIT."""
        since = self.lease_state.completion_seen_at
        return (
            since is not None
            and not (self.outcome_flags.decided or self.run.completed)
            and time.monotonic() - since > 2 * STUCK_SECONDS
        )

    def check_for_stuck_commit(self) -> None:
        """Start a background check for a dead connection if the task's COMMIT is taking too long.

        If PostgreSQL is no longer running the COMMIT, the connection is closed so that the task stops
        waiting.
        """
        since = self.run.committing_since
        if since is not None and time.monotonic() - since > STUCK_SECONDS:
            self.run.committing_since = time.monotonic()
            with suppress(RuntimeError):  # If no thread can be started, try again after STUCK_SECONDS.
                threading.Thread(
                    target=self._disconnect_if_commit_is_stuck, name="pgqueue-commit-check", daemon=True
                ).start()

    def _disconnect_if_commit_is_stuck(self) -> None:
        """Disconnect the job if PostgreSQL is no longer executing its COMMIT.

        The job's thread then reconnects and checks whether the commit succeeded. If the database is
        unreachable, rely on the TCP timeout or the next check.
        """
        lease = self.lease
        try:
            if self.connections is None or has_active_query(
                self.using, *self.connections.get_pids_and_application_names()
            ):
                return
        except (DatabaseError, InterfaceError):
            return
        if self.run.committing_since is None:
            return  # The reply arrived during the check.
        logger.warning(
            "Job %s (%s): no reply to COMMIT after %.0f s. Closing the job's database connections.",
            lease.job_id,
            lease.task,
            STUCK_SECONDS,
            extra=log_extra("commit_stuck", lease),
        )
        self.interrupt_connections()

    def interrupt_connections(self, *, permanently: bool = False) -> None:
        """Shut down the job's database connections, so that a blocked query on its thread raises an error."""
        if self.connections is not None:
            self.connections.shut_down_sockets(permanently=permanently)

    @property
    def is_finishing(self) -> bool:
        """Whether the job is being marked as done, or its attempt has already ended."""
        return self.outcome_flags.decided or self.run.completing or self.run.completed
