"""A minimal standalone worker: `article_worker.py NAME [--heartbeat] [--fence] [--key]`.

Each flag enables one of the three fixes in the article "Your SKIP LOCKED Queue Can Run a Job Twice.
Heartbeats and Fencing Tokens Make It Safe". The script does not use django_pgqueue. To simulate slow work, a
job waits at gates that the lab opens.
"""

import json
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from typing import Any

import psycopg

LEASE_SECONDS = 1.0
HEARTBEAT_SECONDS = 0.3
POLL_SECONDS = 0.1
GATE_POLL_SECONDS = 0.02

CLAIM = """
UPDATE lab_article_job
SET state = 'running', attempt = attempt + 1, worker = %(worker)s,
    lease_until = clock_timestamp() + make_interval(secs => %(lease)s)
WHERE id = (
    SELECT id FROM lab_article_job
    WHERE state = 'ready' OR state = 'running' AND lease_until < clock_timestamp()
    ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED
)
RETURNING id, attempt
"""
RENEW = """
UPDATE lab_article_job SET lease_until = clock_timestamp() + make_interval(secs => %(lease)s)
WHERE id = %(id)s AND attempt = %(attempt)s AND state = 'running'
"""
EFFECT = "INSERT INTO lab_article_effect (job_id, attempt, worker) VALUES (%(id)s, %(attempt)s, %(worker)s)"
UNFENCED = "UPDATE lab_article_job SET state = 'done', worker = NULL, lease_until = NULL WHERE id = %(id)s"
FENCED = f"{UNFENCED} AND attempt = %(attempt)s AND state = 'running'"
MAIL = "INSERT INTO lab_mails (key) VALUES (%s) ON CONFLICT (key) DO UPDATE SET sent = lab_mails.sent + 1"


class Superseded(Exception):
    """Raised when this attempt has lost the job's lease."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Attempt:
    """One claim of one job."""

    id: int
    attempt: int
    worker: str
    lease: float


class Worker:
    """Claims and runs jobs one at a time on a dedicated connection."""

    def __init__(self, name: str, flags: set[str], database: dict[str, Any]) -> None:
        self._name, self._flags, self._database = name, flags, database
        self._session = self._connect(f"article {name}")

    def work(self) -> None:
        """Run jobs until the process is killed or the lab exits."""
        lab = os.getppid()
        while os.getppid() == lab:
            params = {"worker": self._name, "lease": LEASE_SECONDS}
            claimed = self._session.execute(CLAIM, params).fetchone()
            if claimed is None:
                time.sleep(POLL_SECONDS)
                continue
            claim = Attempt(id=claimed[0], attempt=claimed[1], worker=self._name, lease=LEASE_SECONDS)
            try:
                self._run(claim)
            except Superseded:
                self._record_checkpoint(claim, "lost")

    def _run(self, claim: Attempt) -> None:
        """Simulate rendering a receipt, send the email, and complete the job."""
        with self._keep_lease(claim) as lost:
            self._wait_for_gate(claim, "render", lost)
            # This is the last lease check. The lease can still be lost after it.
            if lost.is_set():
                raise Superseded
            receipt = f"job-{claim.id}" if "--key" in self._flags else f"attempt-{claim.attempt}"
            self._session.execute(MAIL, [f"receipt-{receipt}"])
            self._wait_for_gate(claim, "finish")
            self._finish(claim)
            self._record_checkpoint(claim, "finished")

    def _finish(self, claim: Attempt) -> None:
        """Write the effect and complete the job. With --fence, check the fencing token in the same
        transaction.
        """
        if "--fence" not in self._flags:
            self._session.execute(EFFECT, asdict(claim))
            self._session.execute(UNFENCED, asdict(claim))
            return
        with self._session.transaction():
            if not self._session.execute(FENCED, asdict(claim)).rowcount:
                raise Superseded
            self._session.execute(EFFECT, asdict(claim))

    @contextmanager
    def _keep_lease(self, claim: Attempt) -> Iterator[threading.Event]:
        """With --heartbeat, renew the lease during the block. Yield an event that is set if the lease is
        lost.
        """
        stopped, lost = threading.Event(), threading.Event()
        heartbeat = threading.Thread(target=self._renew_lease, args=(claim, stopped, lost), daemon=True)
        if "--heartbeat" in self._flags:
            heartbeat.start()
        try:
            yield lost
        finally:
            stopped.set()
            if heartbeat.ident is not None:
                heartbeat.join()

    def _renew_lease(self, claim: Attempt, stopped: threading.Event, lost: threading.Event) -> None:
        """Renew the lease on a separate connection. Set `lost` on a rejection or a database error."""
        try:
            with self._connect(f"article {self._name} heartbeat") as session:
                renewed = True
                while renewed and not stopped.wait(HEARTBEAT_SECONDS):
                    renewed = session.execute(RENEW, asdict(claim)).rowcount == 1
        except psycopg.Error:
            renewed = False
        if not renewed:
            lost.set()

    def _record_checkpoint(self, claim: Attempt, point: str) -> None:
        """Record that the attempt has reached a checkpoint."""
        self._session.execute("INSERT INTO lab_marks VALUES (%s, %s, %s)", [claim.id, claim.attempt, point])

    def _wait_for_gate(self, claim: Attempt, point: str, lost: threading.Event | None = None) -> None:
        """Wait until the lab lets this attempt pass the point, or the lease is known to be lost."""
        self._record_checkpoint(claim, point)
        gate = [f"{point} {claim.attempt}"]
        while not self._session.execute("SELECT FROM lab_gates WHERE name = %s", gate).rowcount:
            if lost is not None and lost.is_set():
                return
            time.sleep(GATE_POLL_SECONDS)
            if os.getppid() == 1:
                sys.exit("The lab process has exited.")

    def _connect(self, application: str) -> psycopg.Connection[Any]:
        return psycopg.connect(
            **self._database, application_name=application, autocommit=True, prepare_threshold=None
        )


if __name__ == "__main__":
    Worker(sys.argv[1], set(sys.argv[2:]), json.loads(os.environ["PGQUEUE_LAB_DSN"])).work()
