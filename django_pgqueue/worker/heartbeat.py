"""The heartbeat, which renews this process's leases on its own thread and connection.

`Worker` starts it. Each heartbeat also saves the progress of running jobs, records rejected renewals, and
updates this process's row in the worker table. The replies report lost leases, cancellation requests and
drain requests. The statement that renews leases is in `jobs.claim`.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

from django.db import DatabaseError, InterfaceError, OperationalError, connections

from .. import constants
from ..constants import State
from ..db.connections import patience
from ..db.errors import Refusals, first_line, in_parts, is_locked, is_outage
from ..jobs.claim import push
from ..jobs.lease import Holding, Key, uptime
from ..jobs.progress import Report, write
from ..jobs.rejections import RejectedWrite, record
from ..log import about, logger, one_line
from ..models import Job, Worker
from ..monitoring.stats import Histogram
from ..signals import lease_lost, tell
from .service import Service

LONGEST_RETRY_SECONDS = 2.0
# How soon a row is asked for again that others keep locked: a replacement waits for longer.
LOCKED_SECONDS = 0.05
SHORTEST_PATIENCE_SECONDS = 1.0
SHORTEST_OPENING_SECONDS = 2  # the least that the driver knows

# The worker's own row; written at the heartbeat's rate. Says who has asked the worker to drain ("" is anybody); NULL if
# nobody has. Primary key.
SEEN = """
    INSERT INTO django_pgqueue_worker (id, host, pid, queues, excluded, concurrency, running, draining)
    VALUES (%(id)s, %(host)s, %(pid)s, %(queues)s, %(excluded)s, %(concurrency)s, %(running)s, %(draining)s)
    ON CONFLICT (id) DO UPDATE
    SET seen_at = statement_timestamp(), running = EXCLUDED.running, draining = EXCLUDED.draining
    RETURNING CASE WHEN drain_requested_at IS NOT NULL THEN drain_requested_by END
"""


class Heartbeat:
    """Pushes ahead exactly the leases in the registry, and learns from the reply which are lost.

    A failed round means "unknown", not "lost": it is tried again on a new connection, soon. Until when the
    worker may believe in a lease is the holding's own monotonic deadline. `on_cancelled` is called in each round that
    has found running jobs whose cancellation was requested, `on_drain` once somebody has asked this worker to drain.
    `margins` gets the share of each lease that was left.
    """

    def __init__(
        self,
        *,
        using: str,
        name: str,
        beat_seconds: float,
        holdings: Callable[[], list[Holding]],
        row: Callable[[], dict[str, Any]],
        on_cancelled: Callable[[], object] = lambda: None,
        on_drain: Callable[[], object] = lambda: None,
        lease: timedelta = constants.LEASE.default,
        margins: Histogram | None = None,
    ) -> None:
        self._using = using
        self._beat_seconds = beat_seconds
        self._holdings = holdings
        self._row = row
        self._on_cancelled = on_cancelled
        self._on_drain = on_drain
        self._is_to_drain = False
        self._margins = margins
        self._lease_seconds = lease.total_seconds()
        opens_within = max(math.ceil((self._lease_seconds - beat_seconds) / 3), SHORTEST_OPENING_SECONDS)
        self.service = Service("heartbeat", name=name, using=using, lease=lease, opens_within=opens_within)
        # The thread's own: leases that run out before the next beat because others have locked their rows, and refused
        # renewals that are not on record yet.
        self._locked_out: list[Holding] = []
        self._unrecorded: list[RejectedWrite] = []
        self._is_unseen = False
        self._refused: Refusals[Key] = Refusals("The lease of job %s cannot be renewed")

    def run(self) -> None:
        """Beat until stopped; the body of the thread."""
        with self.service.session():
            while not self.service.stopping:
                if (error := self.service.attempt(self._beat)) is not None:
                    self.service.warn("heartbeat_failed", "Heartbeat failed (%s); trying again", error)
                self._wait()
            self._sign_off()

    def nudge(self) -> None:
        """Beat now: a job has a lease of its own."""
        self.service.woken.set()

    def stop(self) -> None:
        """End the thread after the round it is in."""
        self.service.stop()

    @property
    def patience(self) -> float:
        """After how many seconds to cut a beat that does not return: early enough for another before a lease runs out.

        Of leases below some 3 s that cannot be said: on a busy machine a beat may take a second.
        """
        shortest = min([self._lease_seconds, *self._durations()])
        return max((shortest - self._interval) / 3, SHORTEST_PATIENCE_SECONDS)

    def _beat(self) -> None:
        holdings = self._holdings()
        self._renew(holdings)
        self._write_progress(holdings)
        self._record()
        try:
            with patience(self._using), connections[self._using].cursor() as cursor:
                cursor.execute(SEEN, self._row())
                answer = cursor.fetchone()
        except DatabaseError as error:
            if is_outage(error) and not is_locked(error):
                raise
            self._note_unseen(error)
            return
        if answer is not None and answer[0] is not None and not self._is_to_drain:
            self._is_to_drain = True
            self._on_drain()  # first: nobody may read the log, and then its write does not return
            logger.info(
                "Stopping, as %s has asked: no new jobs, and the shutdown timeout for running ones",
                one_line(answer[0]) or "somebody",
                extra=about("stopping"),
            )

    def _note_unseen(self, error: DatabaseError) -> None:
        """Say once that the worker's own row cannot be written, which is for people only: by a trigger, say."""
        if not (self._is_unseen or is_locked(error)):
            self._is_unseen = True
            logger.warning(
                "The worker's row cannot be written: %s",
                first_line(error),
                extra=about("worker_register_failed"),
            )

    def _wait(self) -> None:
        """Wait for the next beat; until then ask again for leases that run out behind somebody's lock."""
        if self.service.failures:
            self.service.wait(self.service.retry_in(min(LONGEST_RETRY_SECONDS, self._beat_seconds)))
            return
        beat_at = time.monotonic() + self._interval
        while self._locked_out and (left := beat_at - time.monotonic()) > 0:
            if self.service.wait(min(left, LOCKED_SECONDS)):
                return
            if self.service.attempt(lambda: self._renew(self._locked_out)) is not None:
                return
        self.service.wait(max(beat_at - time.monotonic(), 0.0))

    def _renew(self, holdings: list[Holding]) -> None:
        held = {
            holding.lease.key: holding
            for holding in holdings
            if not (holding.trust.lost or holding.run.completed)
        }
        sent_at = uptime()
        reply = push([holding.lease for holding in held.values()], using=self._using)
        for refused, error in reply.errors.items():
            self._refused.note(refused, error)
        for key in reply.renewed:
            if self._margins is not None:
                self._margins.add(held[key].share_left(sent_at))
            held[key].renewed(sent_at=sent_at)
        for key in reply.busy:
            held[key].found_locked(sent_at=sent_at)
        by = sent_at + self._interval + LOCKED_SECONDS
        self._locked_out = [held[key] for key in reply.busy if held[key].runs_out(by)]
        for key in reply.cancel_requested:
            held[key].trust.cancel_requested = True
        if reply.cancel_requested:
            self._on_cancelled()
        for item in reply.lost:
            if item.state_left == State.DONE:
                held[item.key].found_ended()
        lost = [item for item in reply.lost if not _has_ended(held[item.key], item)]
        self._unrecorded += lost
        for item in lost:
            self._lose(held[item.key])

    def _write_progress(self, holdings: list[Holding]) -> None:
        """Write what jobs have said since the last beat; where somebody has the row, with the next one."""
        said = {
            holding.lease.key: (holding, progress)
            for holding in holdings
            if (progress := holding.untold_progress) and not (holding.trust.lost or holding.is_over)
        }
        written: set[Key] = set()

        def write_part(part: Sequence[Report]) -> None:
            written.update(write(part, using=self._using))

        def drop(report: Report, error: DatabaseError) -> None:
            written.add(report[0].key)  # a trigger refuses it, say: the job goes on, and so do the others

        in_parts(write_part, [(holding.lease, progress) for holding, progress in said.values()], drop)
        for holding, progress in [said[key] for key in written]:
            holding.trust.progress = progress

    def _record(self) -> None:
        """Keep the refused renewals; while somebody has locked the ledger, they wait for the next beat."""
        with left_if_locked():
            record(self._unrecorded, using=self._using, wait=False)
            self._unrecorded = []

    def _lose(self, holding: Holding) -> None:
        holding.trust.lost = True
        lease = holding.lease
        logger.warning(
            "Job %s (%s): generation %s has lost its lease; it runs on here, but what it writes under that is refused",
            *(lease.job_id, lease.task, lease.generation),
            extra=about("lease_lost", lease),
        )
        tell(lease_lost, Job, job_id=lease.job_id, generation=lease.generation, worker=lease.worker)

    def _sign_off(self) -> None:
        try:
            self._record()
            with left_if_locked(), patience(self._using):
                Worker.objects.using(self._using).filter(pk=self._row()["id"]).delete()
        except (DatabaseError, InterfaceError) as error:  # the row is for people only
            logger.info(
                "The worker's row could not be deleted: %s",
                first_line(error),
                extra=about("worker_deregister_failed"),
            )

    @property
    def _interval(self) -> float:
        return min([self._beat_seconds, *(seconds / 3 for seconds in self._durations())])

    def _durations(self) -> Iterator[float]:
        return (holding.lease.duration.total_seconds() for holding in self._holdings())


def _has_ended(holding: Holding, refused: RejectedWrite) -> bool:
    """Whether the job is not lost but over: its ending went through, or is on its way and will be judged itself."""
    return holding.is_over or refused.state_left == State.DONE


@contextmanager
def left_if_locked() -> Iterator[None]:
    """Leave what no lease depends on if somebody else has a lock that it needs."""
    try:
        yield
    except OperationalError as error:
        if not is_locked(error):
            raise
