"""A worker's time-limited ownership of a job.

`Lease` is the immutable value that a claim returns. `Holding` is the mutable state that a worker's threads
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

from ..constants import Fencing
from ..db.connections import has_active_query
from ..db.sessions import ConnectionTracker
from ..log import log_extra, logger
from ..retry import RetryPolicy
from ..serialization import decode_payload

if TYPE_CHECKING:
    from .progress import Progress
    from .store import JobStore

# (job id, generation, the claim's own time in microseconds since 1970): what every fenced write presents. A server that
# loses a committed claim (an asynchronous failover, a restore) gives the first two out again, for another claim.
LeaseKey = tuple[int, int, int]
# (negated priority, id): where a job stands in the claim index of its queue.
QueuePosition = tuple[int, int]
QUEUE_START: QueuePosition = (-32768, 0)
EMPTY_CURSOR: Mapping[str, QueuePosition] = MappingProxyType({})
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class Lease(NamedTuple):
    """One claim of one job. `generation` is the fencing number that every later write must present.

    `claimed` is the claim's own time by the database's clock, `enqueued` and `started` (the first claim) are the job's:
    in whole microseconds since 1970, for a naive datetime would not come back equal in the hour that a clock is set
    back, and most jobs never need one. `payload` is the JSON text of the arguments, `workers` are those of the last
    claims, None if this one is the first, `headers` is JSON text, `expires_in` the seconds after the claim in which the
    job must have begun, `has_dependents` whether others wait for it, `waited` the seconds from when it was due to its
    claim, where its row tells, `duration` how far a renewal pushes the lease ahead. A claim returns the fields in their
    order, but for the last three, which the claimant knows.
    """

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
    headers: str | None
    expires_in: float | None
    has_dependents: bool | None
    waited: float | None
    worker: str
    duration: timedelta
    fencing: Fencing

    def __repr__(self) -> str:
        """Name the claim, never the payload: a traceback or a log may show this."""
        return f"<Lease of job {self.job_id} ({self.task!r}), generation {self.generation}, worker {self.worker!r}>"

    @property
    def key(self) -> LeaseKey:
        """What every later write presents."""
        return self[:3]

    @property
    def worker_ids(self) -> list[str]:
        """The workers of the last claims, this one's last."""
        return [self.worker] if self.workers is None else self.workers

    @property
    def claimed_at(self) -> datetime:
        """The claim's own time, aware or naive as Django's times are."""
        return from_epoch_microseconds(self.claimed)

    @property
    def enqueued_at(self) -> datetime:
        """When the job was enqueued."""
        return from_epoch_microseconds(self.enqueued)

    @property
    def started_at(self) -> datetime | None:
        """When the job was claimed first."""
        return None if self.started is None else from_epoch_microseconds(self.started)

    @property
    def position(self) -> QueuePosition:
        """Where the job stood in the claim index."""
        return -self.priority, self.job_id

    @property
    def is_last_attempt(self) -> bool:
        """Whether the job fails permanently if this attempt fails or loses its lease."""
        return self.attempt >= self.max_attempts

    @property
    def is_strict(self) -> bool:
        """Whether a write after the lease has expired is refused although nobody has reclaimed the job."""
        return self.fencing == Fencing.STRICT

    def arguments(self) -> tuple[list[Any], dict[str, Any]]:
        """Return the positional and keyword arguments of the job. Raises InvalidPayload for another shape."""
        return decode_payload(self.payload)


_PRIORITY = itemgetter(Lease._fields.index("priority"))


def leases_from_rows(rows: Sequence[tuple[Any, ...]], worker: str, duration: timedelta) -> list[Lease]:
    """Return what a claim came back with as leases of that worker, in no order."""
    claimant = (worker, duration, Fencing.TOKEN)
    return [Lease._make(row + claimant) for row in rows]


def sort_by_priority(leases: list[Lease]) -> list[Lease]:
    """Sort the leases by priority, then by id."""
    leases.sort()  # their first field
    leases.sort(key=_PRIORITY, reverse=True)
    return leases


def build_lease_params(leases: Sequence[Lease]) -> dict[str, Any]:
    """Return the keys of leases as a statement takes them: `ids`, `generations` and `claims`."""
    return {
        "ids": _format_bigint_array([lease[0] for lease in leases]),
        "generations": _format_bigint_array([lease[1] for lease in leases]),
        "claims": _format_bigint_array([lease[2] for lease in leases]),
    }


def build_exclusion_params(keys: Collection[LeaseKey]) -> dict[str, Any]:
    """Return the keys of jobs that a statement shall leave alone, as it takes them."""
    return {
        "held_ids": _format_bigint_array([key[0] for key in keys]),
        "held_generations": _format_bigint_array([key[1] for key in keys]),
        "held_claims": _format_bigint_array([key[2] for key in keys]),
    }


def to_epoch_microseconds(at: datetime) -> int:
    """Return a time as a lease carries it; a naive one is in the default time zone."""
    aware = at if at.tzinfo else timezone.make_aware(at, timezone.get_default_timezone())
    return (aware - EPOCH) // timedelta(microseconds=1)


def from_epoch_microseconds(microseconds: int) -> datetime:
    """Return the time that a lease carries so, aware or naive as Django's times are."""
    at = EPOCH + timedelta(microseconds=microseconds)
    use_tz = timezone.now().tzinfo is not None
    return at if use_tz else timezone.make_naive(at, timezone.get_default_timezone())


def _format_bigint_array(numbers: list[int]) -> str:
    """Return the text of a bigint[]: psycopg takes ten times as long to make it of a list, for each job."""
    return f"{{{','.join(map(str, numbers))}}}"


# Leases run out while the host sleeps, and CLOCK_MONOTONIC stands still then (Linux).
_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def uptime() -> float:
    """Return the seconds since the host was started, by which leases are counted; also those for which it slept."""
    return time.clock_gettime(_CLOCK)


class LeaseState:
    """What is known of the lease. Written by the heartbeat (in a child process by the thread that hears the parent).

    `deadline` is in seconds of `uptime()`, counted from before the last successful renewal was sent: after it
    the lease may have expired. Only the database decides whether it was really lost.
    """

    # Of the class, as in the next two: most jobs are over before any of it changes, and pay for none.
    lost = False  # read by the job's thread, and the one that tells a child; also set by a write of the job's own
    cancel_requested = False  # read by the same; also set by the loop, after a hint
    # Since when the row says that this claim has ended the job; read by the loop.
    completion_seen_at: float | None = None
    # What the row has of `Run.progress`; read by whoever ends the lease.
    progress: Progress | None = None

    def __init__(self, deadline: float) -> None:
        self.deadline = deadline  # read by the job's thread, and by the one that tells a child
        self.renewed_until = deadline  # the same, without what was only put off because the row was locked


class RunState:
    """What its attempt has come to. Written by the job's thread (in a parent process by the one that hears children).

    `timeout` is in seconds from `started`. `closing` is set while the job itself ends its lease, `committing_since`
    (monotonic seconds) once a block of its own is through, `completed` once that has ended the job and is committed,
    with `result` as JSON text, at `finished_at`. `backoff` and `no_retry_on` come from the task, once its code was
    found; None is the backend's policy.
    """

    started: float | None = None  # read by the loop, for the time limit
    timeout: float | None = None  # read by the loop
    completing = False  # read by the heartbeat
    fenced = False  # a block of the job's own has its row; read by the same
    # Read by the loop: a time limit comes too late from then on. Moved on by the watch, which cuts what is stuck.
    committing_since: float | None = None
    completed = False  # read by the loop and the heartbeat
    # For which a block of its own was rolled back, so that the attempt does not count; read by the same thread.
    conflict: BaseException | None = None
    result: str | None = None  # read after `completed`
    finished_at: datetime | None = None  # by the database's clock; read after `completed`
    backoff: RetryPolicy | None = None  # read by whoever ends the attempt
    no_retry_on: tuple[type[BaseException], ...] = ()  # read by the same
    # The last that it has said; read by the heartbeat, and at the end.
    progress: Progress | None = None

    @property
    def seconds(self) -> float:
        """For how long the job's code has run, in seconds; 0 if it has not begun."""
        return time.monotonic() - self.started if self.started is not None else 0.0


class OutcomeFlags:
    """What was decided of it. Written by the loop; `ended` by whoever ends it first, as the registry says."""

    abandoned = False  # its time has run out; read by the job's thread
    decided = False  # an ending is on its way; read by the loop and the heartbeat


# A commit of a job's own, or an end that the heartbeat has found, of which its thread has no word for so long.
STUCK_SECONDS = 20.0


class ClaimedJob:
    """A lease in this process and what is known of it.

    `lease` is replaced by the job's thread once the task's own duration and fencing are known, and read by all.
    `on_completed` is called once the job has ended its own lease. `sessions` are those of the thread it runs on,
    which sets them, or its own.
    """

    # Where the job has its row and its effects, if not in the queue's tables.
    store: ClassVar[JobStore | None] = None
    on_completed: Callable[[ClaimedJob], object] | None = None
    # Made by whoever runs the job: most leases are held for a millisecond.
    connections: ConnectionTracker | None = None

    def __init__(self, lease: Lease, *, sent_at: float, stopping: threading.Event, using: str) -> None:
        self.lease = lease
        self.using = using
        self.held_since = sent_at
        self.stopping = stopping
        self.lease_state = LeaseState(sent_at + lease.duration.total_seconds())
        self.run = RunState()
        self.outcome_flags = OutcomeFlags()

    def record_renewal(self, *, sent_at: float) -> None:
        """Note a renewal that was sent at `sent_at` (seconds of `uptime()`); for the heartbeat."""
        self.lease_state.deadline = self.lease_state.renewed_until = sent_at + self.lease.duration.total_seconds()
        self.lease_state.lost = False

    def lease_fraction_left(self, at: float) -> float:
        """Return which share of the lease is left at that second of `uptime()`; less than 0 once it has expired."""
        return (self.lease_state.renewed_until - at) / self.lease.duration.total_seconds()

    def record_locked_row(self, *, sent_at: float) -> None:
        """Note that the row could not be renewed then, nor be taken by anybody: it was locked; for the heartbeat."""
        self.lease_state.deadline = sent_at + self.lease.duration.total_seconds()

    def lease_expires_before(self, by: float) -> bool:
        """Whether a locked row's lease runs out by then. The job's own fence renews it before it lets go."""
        return self.lease_state.renewed_until < by and not self.run.fenced

    @property
    def may_be_lost(self) -> bool:
        """Whether the lease was lost, or no renewal has succeeded for its whole duration."""
        return self.lease_state.lost or uptime() > self.lease_state.deadline

    @property
    def may_start(self) -> bool:
        """Whether the lease is certain not to have expired, as it may have while the process was paused.

        Unlike `may_be_lost`, this allows no extra time for a locked row: another worker may be reclaiming it.
        """
        return not self.lease_state.lost and uptime() < self.lease_state.renewed_until

    @property
    def has_expired(self) -> bool:
        """Whether the job was to begin by now, and has not: an earlier attempt would have begun it.

        Counted from before the claim was sent, and not by the time of day, which may be hours off here.
        """
        expires_in = self.lease.expires_in
        return expires_in is not None and self.lease.attempt == 1 and uptime() - self.held_since >= expires_in

    def get_lease_relative_to(self, held_since: float) -> Lease:
        """Return the lease as it is for who counts from another moment."""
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

    @property
    def unsaved_progress(self) -> Progress | None:
        """How far the job says that it is, if its row does not say so yet."""
        progress = self.run.progress
        return None if progress is self.lease_state.progress else progress

    def record_completion_seen(self) -> None:
        """Note that the row says that this very claim has ended the job as done; for the heartbeat."""
        if self.lease_state.completion_seen_at is None:
            self.lease_state.completion_seen_at = time.monotonic()

    @property
    def is_stuck_after_completion(self) -> bool:
        """Whether that was found long ago, and the job's thread has still not heard of it."""
        since = self.lease_state.completion_seen_at
        return (
            since is not None
            and not (self.outcome_flags.decided or self.run.completed)
            and time.monotonic() - since > 2 * STUCK_SECONDS
        )

    def check_for_stuck_commit(self) -> None:
        """If a commit of its own does not return, look on a thread of its own whether the server is still at it."""
        since = self.run.committing_since
        if since is not None and time.monotonic() - since > STUCK_SECONDS:
            self.run.committing_since = time.monotonic()
            with suppress(RuntimeError):  # no thread can be started now: the next look comes in as long again
                threading.Thread(target=self._disconnect_if_stuck, name="pgqueue-look", daemon=True).start()

    def _disconnect_if_stuck(self) -> None:
        """Cut the job's sessions if the server waits, or has answered: its thread then asks the row.

        While the server is away that is for TCP to find out, and the next look.
        """
        lease = self.lease
        try:
            if self.connections is None or has_active_query(self.using, *self.connections.get_backend_identifiers()):
                return
        except (DatabaseError, InterfaceError):
            return
        if self.run.committing_since is None:
            return  # it has come meanwhile
        logger.warning(
            "Job %s (%s): the reply to its own commit has not come for %.0f s; cutting its session",
            *(lease.job_id, lease.task, STUCK_SECONDS),
            extra=log_extra("commit_stuck", lease),
        )
        self.interrupt_connections()

    def interrupt_connections(self, *, permanently: bool = False) -> None:
        """End a wait of the job's thread for a database: its blocked call returns with an error."""
        if self.connections is not None:
            self.connections.shut_down_sockets(permanently=permanently)

    @property
    def is_finishing(self) -> bool:
        """Whether an ending of this lease is decided or under way: a refused renewal then means nothing."""
        return self.outcome_flags.decided or self.run.completing or self.run.completed
