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
from .leases import Registry
from .options import WorkerSettings
from .pools.base import Pool, Reach
from .service import Service

# A frozen session would be silent for ever, and polls may be far apart.
LONGEST_SILENCE_SECONDS = 10.0
_FOR_UPKEEP = CHANNELS[State.SCHEDULED], CHANNELS[State.BLOCKED]  # but for one with a limit's key

# How soon to retry the cancellation of a job that is starting or committing.
CANCEL_RETRY_SECONDS = 0.05


class Hints:
    """Passes each on to whom it concerns. A lost one costs a poll, never a job.

    Those of the server come by NOTIFY. On every new session the loop listens first, and looks for everything then. It
    does not listen behind a pooler, which cannot carry that.
    """

    def __init__(
        self,
        settings: WorkerSettings,
        service: Service,
        *,
        claimer: Claimer,
        admitting: Admitting,
        cancelling: Cancelling,
        hurry: Callable[[State], object],
    ) -> None:
        self._using = settings.using
        self._is_wanted = settings.listen and not settings.batch
        self._service = service
        self._claimer = claimer
        self._admitting = admitting
        self._cancelling = cancelling
        self._hurry = hurry  # upkeep, about jobs of that state
        # By channel, and given what the hint carries: a limit's key, mostly nothing.
        self._heed: Mapping[str, Callable[[str], object]] = {
            CHANNELS[State.READY]: lambda _: claimer.hint(),
            CHANNELS[State.BLOCKED]: self._heed_blocked,
            CHANNELS[State.SCHEDULED]: lambda _: hurry(State.SCHEDULED),
            CANCELLED: lambda _: cancelling.ask(),
            RETOLD: lambda _: claimer.hint(retold=True),
        }
        self._session: psycopg.Connection | None = None  # the last one it was told of
        self._listens = False  # on that one
        self._is_pooler_noted = False
        self._has_news = False  # its socket had something to read
        self._heard: deque[psycopg.Notify] = deque()
        self._farewell = ""  # with which the server has ended it

    # For any thread

    def jobs(self) -> None:
        """Look for jobs now: there are some."""
        self._claimer.hint()
        self._service.woken.set()

    def cancelled(self) -> None:
        """Look now for running jobs that are to be cancelled."""
        self._cancelling.ask()
        self._service.woken.set()

    def room(self, keys: Sequence[str], *, is_new: bool = False) -> None:
        """Look now whether these limits have room; `is_new`: they may have a newer rule."""
        self._admitting.hear(keys, is_new=is_new)
        self._service.woken.set()

    # For the loop

    def wait(self, seconds: float) -> bool:
        """Wait until there is something to do, at most so long; return whether there is."""
        woken, session = self._service.woken, self._session
        if not self._listens or session is None or session.closed or woken.is_set():
            woken.wait(seconds)
        else:
            self._collect(session)  # the last exchange may have read some
            seconds = min(seconds, LONGEST_SILENCE_SECONDS)
            self._has_news = not self._heard and woken.wait_with(session.pgconn.socket, seconds)
        is_told = self.has_news or woken.is_set()
        woken.clear()
        return is_told

    @property
    def has_news(self) -> bool:
        """Whether the server has said something, which `heed` passes on."""
        return self._has_news or bool(self._heard)

    def heed(self) -> bool:
        """Pass on what the server has said, before a look at anything; inside an attempt, on its session.

        Return whether any of it is for the loop: who has sent that may have more, and does not say so each time.
        """
        if not self._is_wanted:
            return False
        connection = connections[self._using]
        session: psycopg.Connection = connection.connection
        if session is not self._session:
            self._begin(connection, session)
        if not self._listens:
            return False
        with connection.wrap_database_errors:
            if self._has_news:
                self._has_news = False
                session.pgconn.consume_input()
            self._collect(session)
            if self._farewell:
                raise psycopg.OperationalError(self._farewell)
        is_for_loop = False
        while self._heard:
            channel, payload, _ = self._heard.popleft()
            self._heed[channel](payload)
            is_for_loop |= bool(payload) or channel not in _FOR_UPKEEP
        return is_for_loop

    def _begin(self, connection: BaseDatabaseWrapper, session: psycopg.Connection) -> None:
        self._session, self._listens, self._has_news, self._farewell = session, False, False, ""
        self._heard.clear()
        if not self._service.is_direct:
            if not self._is_pooler_noted:
                logger.info("A pooler stands before the database: polling only", extra=about("not_listening"))
            self._is_pooler_noted = True
            return
        session.add_notify_handler(self._heard.append)  # For notifications that arrive during a query.
        session.add_notice_handler(self._note)
        try:
            with connection.wrap_database_errors:
                ask(session, "; ".join(f"LISTEN {channel}" for channel in self._heed).encode())
        except DatabaseError as error:
            if is_outage(error):
                raise
            logger.warning(
                "Listening failed (%s); polling goes on", first_line(error), extra=about("listen_failed")
            )
            return
        self._listens = True
        for heed in self._heed.values():
            heed("")

    def _collect(self, session: psycopg.Connection) -> None:
        """Queue the notifications that libpq has already read. This does not block."""
        while (raw := session.pgconn.notifies()) is not None:
            payload = raw.extra.decode(errors="replace")
            self._heard.append(psycopg.Notify(raw.relname.decode(), payload, raw.be_pid))

    def _note(self, notice: psycopg.errors.Diagnostic) -> None:
        if notice.severity_nonlocalized == "FATAL":  # between two statements that is no error, but a notice
            self._farewell = notice.message_primary or "the server has ended this session"

    def _heed_blocked(self, key: str) -> None:
        if key:
            self._admitting.hear([key], is_new=True)
        self._hurry(State.BLOCKED)  # hints are throttled: there may be other keys


# Which of these jobs are to be cancelled, and whether by force. Raw for the claim's time, which a datetime could not
# carry (see Lease). No lock: an owner's fence that holds one of them is not waited for. Primary key.
CANCELLATIONS = f"""
    SELECT j.id, j.generation, {CLAIMED}, j.cancel_forced IS TRUE
    FROM django_pgqueue_job AS j
    WHERE j.id = ANY (%(ids)s::bigint[]) AND j.state = 'running' AND j.cancel_requested_at IS NOT NULL
"""


class Cancelling:
    """Asks the table which of this process's jobs are to be cancelled, once somebody says that there may be some.

    That is a hint, or a heartbeat's reply. Each job is reached once, and once more if force comes later. All is bound
    to its own lease: what runs after it on the same thread, loop or child process hears nothing.
    """

    def __init__(self, *, using: str, registry: Registry, pool: Pool) -> None:
        self._using = using
        self._registry = registry
        self._pool = pool
        self._asked = threading.Event()  # set by any thread
        # The loop's own: what is still to be done, and what was done, each with whether by force.
        self._due: dict[Holding, bool] = {}
        self._done: dict[Holding, bool] = {}

    def ask(self) -> None:
        """Look in the next cycle; for any thread."""
        self._asked.set()

    @property
    def again_in(self) -> float | None:
        """In how many seconds to come back; None if no job is left to be reached."""
        return CANCEL_RETRY_SECONDS if self._due else None

    def heed(self) -> None:
        """Look, if somebody has asked for it, and reach the jobs that are to be cancelled."""
        if self._asked.is_set():
            self._asked.clear()  # first: what is requested during the look has a look of its own
            try:
                self._look()
            except BaseException:
                self._asked.set()
                raise
        for holding, forced in list(self._due.items()):
            if _is_over(holding) or self._reach(holding, forced=forced):
                del self._due[holding]

    def _look(self) -> None:
        held = {item.lease.key: item for item in self._registry.holdings() if not _is_over(item)}
        self._done = {item: forced for item, forced in self._done.items() if item.lease.key in held}
        if not held:
            return
        with connections[self._using].cursor() as cursor:
            cursor.execute(CANCELLATIONS, columns([item.lease for item in held.values()]))
            rows = cursor.fetchall()
        for *key, forced in rows:
            holding = held.get((key[0], key[1], key[2]))
            if holding is not None and self._done.get(holding) not in (True, forced):
                holding.trust.cancel_requested = True
                self._due[holding] = forced

    def _reach(self, holding: Holding, *, forced: bool) -> bool:
        """Let the pool do what it can; False if it cannot reach the job at this moment."""
        if holding.run.committing_since is not None:
            return False  # too late to interrupt it, unless that commit ends no more than a block
        reach = self._pool.cancel(holding, forced=forced)
        if reach == Reach.NOT_NOW:
            return False
        self._done[holding] = forced
        lease = holding.lease
        logger.info(
            "Job %s (%s) is to be cancelled: %s",
            *(lease.job_id, lease.task, reach.value),
            extra=about("cancelling", lease),
        )
        if reach == Reach.TAKEN_BACK:
            # Its row says that it is to be cancelled, and so it is, instead of waiting again.
            self._registry.end(holding, Ending.released(lease))
        elif reach == Reach.INTERRUPTED:
            self._registry.end(holding, _cancelled(holding))
        return True


def _is_over(holding: Holding) -> bool:
    return holding.fate.ended or holding.run.completed


def _cancelled(holding: Holding) -> Ending:
    """Return the ending of a job that was interrupted; it may have completed itself just before."""
    if holding.run.completed:
        return Ending.of_itself(holding)
    error = JobCancelled(holding.lease.job_id)
    ending = Ending.failed(holding.lease, render_exception(error), None, FailureKind.CANCELLED, error)
    return ending._replace(seconds=holding.run.seconds)
