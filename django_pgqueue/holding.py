"""A lease as the threads of one worker share it, in parts: each has one kind of writer, so that none needs a lock."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, ClassVar

from django.db import DatabaseError, InterfaceError

from .connections import is_at_work
from .lease import Lease
from .log import about, logger
from .retry import RetryPolicy
from .sessions import Sessions

if TYPE_CHECKING:
    from .context.rows import Rows
    from .progress import Progress

# A commit of a job's own, or an end that the heartbeat has found, of which its thread has no word for so long.
STUCK_SECONDS = 20.0
# Leases run out while the host sleeps, and CLOCK_MONOTONIC stands still then (Linux).
_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def uptime() -> float:
    """Return the seconds since the host was started, by which leases are counted; also those for which it slept."""
    return time.clock_gettime(_CLOCK)


class Trust:
    """What is known of the lease. Written by the heartbeat (in a child process by the thread that hears the parent).

    `deadline` is in seconds of `uptime()`, counted from before the last successful renewal was sent: after it
    the lease may have expired. Only the database decides whether it was really lost.
    """

    # Of the class, as in the next two: most jobs are over before any of it changes, and pay for none.
    lost = False  # read by the job's thread, and the one that tells a child; also set by a write of the job's own
    cancel_requested = False  # read by the same; also set by the loop, after a hint
    # Since when the row says that this claim has ended the job; read by the loop.
    ended_since: float | None = None
    # What the row has of `Run.progress`; read by whoever ends the lease.
    progress: Progress | None = None

    def __init__(self, deadline: float) -> None:
        self.deadline = deadline  # read by the job's thread, and by the one that tells a child
        self.renewed_until = deadline  # the same, without what was only put off because the row was locked


class Run:
    """What its attempt has come to. Written by the job's thread (in a parent process by the one that hears children).

    `timeout` is in seconds from `started`. `closing` is set while the job itself ends its lease, `committing_since`
    (monotonic seconds) once a block of its own is through, `completed` once that has ended the job and is committed,
    with `result` as JSON text, at `finished_at`. `retry` and `no_retry` are the task's own, known once its code was
    found; None is the backend's policy.
    """

    started: float | None = None  # read by the loop, for the time limit
    timeout: float | None = None  # read by the loop
    closing = False  # read by the heartbeat
    fenced = False  # a block of the job's own has its row; read by the same
    # Read by the loop: a time limit comes too late from then on. Moved on by the watch, which cuts what is stuck.
    committing_since: float | None = None
    completed = False  # read by the loop and the heartbeat
    # For which a block of its own was rolled back, so that the attempt does not count; read by the same thread.
    conflict: BaseException | None = None
    result: str | None = None  # read after `completed`
    finished_at: datetime | None = None  # by the database's clock; read after `completed`
    retry: RetryPolicy | None = None  # read by whoever ends the attempt
    no_retry: tuple[type[BaseException], ...] = ()  # read by the same
    # The last that it has said; read by the heartbeat, and at the end.
    progress: Progress | None = None

    @property
    def seconds(self) -> float:
        """For how long the job's code has run, in seconds; 0 if it has not begun."""
        return time.monotonic() - self.started if self.started is not None else 0.0


class Fate:
    """What was decided of it. Written by the loop; `ended` by whoever ends it first, as the registry says."""

    abandoned = False  # its time has run out; read by the job's thread
    ended = False  # an ending is on its way; read by the loop and the heartbeat


class Holding:
    """A lease in this process and what is known of it.

    `lease` is replaced by the job's thread once the task's own duration and fencing are known, and read by all.
    `on_completed` is called once the job has ended its own lease. `sessions` are those of the thread it runs on,
    which sets them, or its own.
    """

    # Where the job has its row and its effects, if not in the queue's tables.
    rows: ClassVar[Rows | None] = None
    on_completed: Callable[[Holding], object] | None = None
    # Made by whoever runs the job: most leases are held for a millisecond.
    sessions: Sessions | None = None

    def __init__(self, lease: Lease, *, sent_at: float, stopping: threading.Event, using: str) -> None:
        self.lease = lease
        self.using = using
        self.held_since = sent_at
        self.stopping = stopping
        self.trust = Trust(sent_at + lease.duration.total_seconds())
        self.run = Run()
        self.fate = Fate()

    def renewed(self, *, sent_at: float) -> None:
        """Note a renewal that was sent at `sent_at` (seconds of `uptime()`); for the heartbeat."""
        self.trust.deadline = self.trust.renewed_until = sent_at + self.lease.duration.total_seconds()
        self.trust.lost = False

    def share_left(self, at: float) -> float:
        """Return which share of the lease is left at that second of `uptime()`; less than 0 once it has expired."""
        return (self.trust.renewed_until - at) / self.lease.duration.total_seconds()

    def found_locked(self, *, sent_at: float) -> None:
        """Note that the row could not be renewed then, nor be taken by anybody: it was locked; for the heartbeat."""
        self.trust.deadline = sent_at + self.lease.duration.total_seconds()

    def runs_out(self, by: float) -> bool:
        """Whether a locked row's lease runs out by then. The job's own fence renews it before it lets go."""
        return self.trust.renewed_until < by and not self.run.fenced

    @property
    def may_be_lost(self) -> bool:
        """Whether the lease was lost, or no renewal has succeeded for its whole duration."""
        return self.trust.lost or uptime() > self.trust.deadline

    @property
    def may_start(self) -> bool:
        """Whether the lease is certain not to have expired, as it may have while the process was paused.

        Unlike `may_be_lost`, this allows no extra time for a locked row: another worker may be reclaiming it.
        """
        return not self.trust.lost and uptime() < self.trust.renewed_until

    @property
    def has_expired(self) -> bool:
        """Whether the job was to begin by now, and has not: an earlier attempt would have begun it.

        Counted from before the claim was sent, and not by the time of day, which may be hours off here.
        """
        within = self.lease.expires_in
        return within is not None and self.lease.attempt == 1 and uptime() - self.held_since >= within

    def lease_since(self, held_since: float) -> Lease:
        """Return the lease as it is for who counts from another moment."""
        lease = self.lease
        if lease.expires_in is None:
            return lease
        return lease._replace(expires_in=lease.expires_in + self.held_since - held_since)

    @property
    def is_overdue(self) -> bool:
        """Whether the job has run for longer than its timeout."""
        run = self.run
        return (
            run.timeout is not None
            and run.started is not None
            and not (self.fate.ended or run.committing_since is not None)
            and time.monotonic() - run.started > run.timeout
        )

    @property
    def untold_progress(self) -> Progress | None:
        """How far the job says that it is, if its row does not say so yet."""
        said = self.run.progress
        return None if said is self.trust.progress else said

    def found_ended(self) -> None:
        """Note that the row says that this very claim has ended the job as done; for the heartbeat."""
        if self.trust.ended_since is None:
            self.trust.ended_since = time.monotonic()

    @property
    def is_found_ended(self) -> bool:
        """Whether that was found long ago, and the job's thread has still not heard of it."""
        since = self.trust.ended_since
        return (
            since is not None
            and not (self.fate.ended or self.run.completed)
            and time.monotonic() - since > 2 * STUCK_SECONDS
        )

    def look_if_stuck(self) -> None:
        """If a commit of its own does not return, look on a thread of its own whether the server is still at it."""
        since = self.run.committing_since
        if since is not None and time.monotonic() - since > STUCK_SECONDS:
            self.run.committing_since = time.monotonic()
            with suppress(RuntimeError):  # no thread can be started now: the next look comes in as long again
                threading.Thread(target=self._cut_if_stuck, name="pgqueue-look", daemon=True).start()

    def _cut_if_stuck(self) -> None:
        """Cut the job's sessions if the server waits, or has answered: its thread then asks the row.

        While the server is away that is for TCP to find out, and the next look.
        """
        lease = self.lease
        try:
            if self.sessions is None or is_at_work(self.using, *self.sessions.marks()):
                return
        except (DatabaseError, InterfaceError):
            return
        if self.run.committing_since is None:
            return  # it has come meanwhile
        logger.warning(
            "Job %s (%s): the reply to its own commit has not come for %.0f s; cutting its session",
            *(lease.job_id, lease.task, STUCK_SECONDS),
            extra=about("commit_stuck", lease),
        )
        self.cut_sessions()

    def cut_sessions(self, *, for_good: bool = False) -> None:
        """End a wait of the job's thread for a database: its blocked call returns with an error."""
        if self.sessions is not None:
            self.sessions.cut(for_good=for_good)

    @property
    def is_over(self) -> bool:
        """Whether an ending of this lease is decided or under way: a refused renewal then means nothing."""
        return self.fate.ended or self.run.closing or self.run.completed
