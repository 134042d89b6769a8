"""Receive notifications for the worker loop, and deliver cancellation requests to running jobs.

Notifications come from other threads, and from PostgreSQL through `LISTEN` on the loop's own connection.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence

import psycopg
from django.db import DatabaseError, connections
from django.db.backends.base.base import BaseDatabaseWrapper

from ..constants import FailureKind, State
from ..db.driver import ask
from ..db.errors import first_line, is_outage
from ..db.notify import CANCELLED, CHANNELS, RETOLD
from ..db.sql import CLAIMED
from ..exceptions import JobCancelled
from ..jobs.lease import Holding, columns
from ..jobs.outcomes import Ending
from ..log import about, logger
from ..policies.limits import Admitting
from ..serialization import render_exception
from .claimer import Claimer
from .leases import LeaseRegistry
from .options import WorkerSettings
from .pools.base import Pool, Reach
from .service import ServiceThread

# A frozen session would be silent for ever, and polls may be far apart.
MAX_LISTEN_WAIT_SECONDS = 10.0
_MAINTENANCE_CHANNELS = CHANNELS[State.SCHEDULED], CHANNELS[State.BLOCKED]  # but for one with a limit's key

# How soon to retry the cancellation of a job that is starting or committing.
CANCEL_RETRY_SECONDS = 0.05


class NotificationListener:
    """Passes each on to whom it concerns. A lost one costs a poll, never a job.

    Those of the server come by NOTIFY. On every new session the loop listens first, and looks for everything then. It
    does not listen behind a pooler, which cannot carry that.
    """

    def __init__(
        self,
        settings: WorkerSettings,
        service: ServiceThread,
        *,
        claimer: Claimer,
        limits: Admitting,
        cancellations: CancellationHandler,
        wake_maintenance: Callable[[State], object],
    ) -> None:
        self._using = settings.using
        self._is_enabled = settings.listen and not settings.batch
        self._service = service
        self._claimer = claimer
        self._limits = limits
        self._cancellations = cancellations
        self._wake_maintenance = wake_maintenance  # upkeep, about jobs of that state
        # By channel, and given what the hint carries: a limit's key, mostly nothing.
        self._handlers: Mapping[str, Callable[[str], object]] = {
            CHANNELS[State.READY]: lambda _: claimer.notify(),
            CHANNELS[State.BLOCKED]: self._handle_blocked_notification,
            CHANNELS[State.SCHEDULED]: lambda _: wake_maintenance(State.SCHEDULED),
            CANCELLED: lambda _: cancellations.request_check(),
            RETOLD: lambda _: claimer.notify(settings_changed=True),
        }
        self._raw_connection: psycopg.Connection | None = None  # the last one it was told of
        self._is_listening = False  # on that one
        self._has_logged_pooler = False
        self._is_readable = False  # its socket had something to read
        self._notifications: deque[psycopg.Notify] = deque()
        self._fatal_message = ""  # with which the server has ended it

    # For any thread

    def notify_jobs_ready(self) -> None:
        """Look for jobs now: there are some."""
        self._claimer.notify()
        self._service.wakeup.set()

    def notify_cancellation(self) -> None:
        """Look now for running jobs that are to be cancelled."""
        self._cancellations.request_check()
        self._service.wakeup.set()

    def notify_limit_capacity(self, keys: Sequence[str], *, is_new: bool = False) -> None:
        """Look now whether these limits have room; `is_new`: they may have a newer rule."""
        self._limits.hear(keys, is_new=is_new)
        self._service.wakeup.set()

    # For the loop

    def wait(self, seconds: float) -> bool:
        """Wait until there is something to do, at most so long; return whether there is."""
        wakeup, raw_connection = self._service.wakeup, self._raw_connection
        if not self._is_listening or raw_connection is None or raw_connection.closed or wakeup.is_set():
            wakeup.wait(seconds)
        else:
            self._collect_notifications(raw_connection)  # the last exchange may have read some
            seconds = min(seconds, MAX_LISTEN_WAIT_SECONDS)
            self._is_readable = not self._notifications and wakeup.wait_with_socket(raw_connection.pgconn.socket, seconds)
        has_work = self.has_pending_input or wakeup.is_set()
        wakeup.clear()
        return has_work

    @property
    def has_pending_input(self) -> bool:
        """Whether the server has said something, which `heed` passes on."""
        return self._is_readable or bool(self._notifications)

    def process_notifications(self) -> bool:
        """Pass on what the server has said, before a look at anything; inside an attempt, on its session.

        Return whether any of it is for the loop: who has sent that may have more, and does not say so each time.
        """
        if not self._is_enabled:
            return False
        connection = connections[self._using]
        raw_connection: psycopg.Connection = connection.connection
        if raw_connection is not self._raw_connection:
            self._start_listening(connection, raw_connection)
        if not self._is_listening:
            return False
        with connection.wrap_database_errors:
            if self._is_readable:
                self._is_readable = False
                raw_connection.pgconn.consume_input()
            self._collect_notifications(raw_connection)
            if self._fatal_message:
                raise psycopg.OperationalError(self._fatal_message)
        is_for_loop = False
        while self._notifications:
            channel, payload, _ = self._notifications.popleft()
            self._handlers[channel](payload)
            is_for_loop |= bool(payload) or channel not in _MAINTENANCE_CHANNELS
        return is_for_loop

    def _start_listening(self, connection: BaseDatabaseWrapper, raw_connection: psycopg.Connection) -> None:
        self._raw_connection, self._is_listening, self._is_readable, self._fatal_message = raw_connection, False, False, ""
        self._notifications.clear()
        if not self._service.is_direct:
            if not self._has_logged_pooler:
                logger.info("A pooler stands before the database: polling only", extra=about("not_listening"))
            self._has_logged_pooler = True
            return
        raw_connection.add_notify_handler(self._notifications.append)  # For notifications that arrive during a query.
        raw_connection.add_notice_handler(self._handle_notice)
        try:
            with connection.wrap_database_errors:
                ask(raw_connection, "; ".join(f"LISTEN {channel}" for channel in self._handlers).encode())
        except DatabaseError as error:
            if is_outage(error):
                raise
            logger.warning(
                "Listening failed (%s); polling goes on", first_line(error), extra=about("listen_failed")
            )
            return
        self._is_listening = True
        for handler in self._handlers.values():
            handler("")

    def _collect_notifications(self, raw_connection: psycopg.Connection) -> None:
        """Queue the notifications that libpq has already read. This does not block."""
        while (raw := raw_connection.pgconn.notifies()) is not None:
            payload = raw.extra.decode(errors="replace")
            self._notifications.append(psycopg.Notify(raw.relname.decode(), payload, raw.be_pid))

    def _handle_notice(self, notice: psycopg.errors.Diagnostic) -> None:
        if notice.severity_nonlocalized == "FATAL":  # between two statements that is no error, but a notice
            self._fatal_message = notice.message_primary or "the server has ended this session"

    def _handle_blocked_notification(self, key: str) -> None:
        if key:
            self._limits.hear([key], is_new=True)
        self._wake_maintenance(State.BLOCKED)  # hints are throttled: there may be other keys


# Which of these jobs are to be cancelled, and whether by force. Raw for the claim's time, which a datetime could not
# carry (see Lease). No lock: an owner's fence that holds one of them is not waited for. Primary key.
CANCEL_REQUESTS_SQL = f"""
    SELECT j.id, j.generation, {CLAIMED}, j.cancel_forced IS TRUE
    FROM django_pgqueue_job AS j
    WHERE j.id = ANY (%(ids)s::bigint[]) AND j.state = 'running' AND j.cancel_requested_at IS NOT NULL
"""


class CancellationHandler:
    """Asks the table which of this process's jobs are to be cancelled, once somebody says that there may be some.

    That is a hint, or a heartbeat's reply. Each job is reached once, and once more if force comes later. All is bound
    to its own lease: what runs after it on the same thread, loop or child process hears nothing.
    """

    def __init__(self, *, using: str, registry: LeaseRegistry, pool: Pool) -> None:
        self._using = using
        self._registry = registry
        self._pool = pool
        self._check_requested = threading.Event()  # set by any thread
        # The loop's own: what is still to be done, and what was done, each with whether by force.
        self._pending: dict[Holding, bool] = {}
        self._delivered: dict[Holding, bool] = {}

    def request_check(self) -> None:
        """Look in the next cycle; for any thread."""
        self._check_requested.set()

    @property
    def retry_delay(self) -> float | None:
        """In how many seconds to come back; None if no job is left to be reached."""
        return CANCEL_RETRY_SECONDS if self._pending else None

    def process_cancellations(self) -> None:
        """Look, if somebody has asked for it, and reach the jobs that are to be cancelled."""
        if self._check_requested.is_set():
            self._check_requested.clear()  # first: what is requested during the look has a look of its own
            try:
                self._fetch_cancel_requests()
            except BaseException:
                self._check_requested.set()
                raise
        for job, forced in list(self._pending.items()):
            if _has_finished(job) or self._deliver_cancellation(job, forced=forced):
                del self._pending[job]

    def _fetch_cancel_requests(self) -> None:
        jobs_by_key = {item.lease.key: item for item in self._registry.get_jobs() if not _has_finished(item)}
        self._delivered = {item: forced for item, forced in self._delivered.items() if item.lease.key in jobs_by_key}
        if not jobs_by_key:
            return
        with connections[self._using].cursor() as cursor:
            cursor.execute(CANCEL_REQUESTS_SQL, columns([item.lease for item in jobs_by_key.values()]))
            rows = cursor.fetchall()
        for *key, forced in rows:
            job = jobs_by_key.get((key[0], key[1], key[2]))
            if job is not None and self._delivered.get(job) not in (True, forced):
                job.trust.cancel_requested = True
                self._pending[job] = forced

    def _deliver_cancellation(self, job: Holding, *, forced: bool) -> bool:
        """Let the pool do what it can; False if it cannot reach the job at this moment."""
        if job.run.committing_since is not None:
            return False  # too late to interrupt it, unless that commit ends no more than a block
        status = self._pool.cancel(job, forced=forced)
        if status == Reach.NOT_NOW:
            return False
        self._delivered[job] = forced
        lease = job.lease
        logger.info(
            "Job %s (%s) is to be cancelled: %s",
            *(lease.job_id, lease.task, status.value),
            extra=about("cancelling", lease),
        )
        if status == Reach.TAKEN_BACK:
            # Its row says that it is to be cancelled, and so it is, instead of waiting again.
            self._registry.submit_outcome(job, Ending.released(lease))
        elif status == Reach.INTERRUPTED:
            self._registry.submit_outcome(job, _build_cancelled_outcome(job))
        return True


def _has_finished(job: Holding) -> bool:
    return job.fate.ended or job.run.completed


def _build_cancelled_outcome(job: Holding) -> Ending:
    """Return the ending of a job that was interrupted; it may have completed itself just before."""
    if job.run.completed:
        return Ending.of_itself(job)
    error = JobCancelled(job.lease.job_id)
    outcome = Ending.failed(job.lease, render_exception(error), None, FailureKind.CANCELLED, error)
    return outcome._replace(seconds=job.run.seconds)
