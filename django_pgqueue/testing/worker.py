"""Claim, run and finish one job on the test's connection, for `run_jobs()` and the fault helpers.

There is no heartbeat in a test, so a job reads its own row to detect cancellation.
"""

from __future__ import annotations

import asyncio
import math
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import Context
from typing import Any
from unittest.mock import patch

from asgiref.sync import async_to_sync
from django.core.exceptions import ImproperlyConfigured
from django.db import DatabaseError, connections, transaction
from psycopg.pq import TransactionStatus

from ..conf import Options, backend_aliases, raw_options, read_options
from ..db.errors import is_outage
from ..jobs.claim import claim
from ..jobs.finish import Accepted, end, end_singly, settle
from ..jobs.lease import Holding, Trust, uptime
from ..jobs.outcomes import Ending, Settled
from ..jobs.reporting import has_line, is_end_heard, tell_end, tell_settled
from ..worker.executor import JobExecutor
from ..worker.options import generate_worker_id
from .transactions import as_in_autocommit, check_rows

# What a job's own end may be; any other that is no Exception is for the test: Ctrl-C, pytest.fail(), a time limit.
_OF_JOBS = (Exception, SystemExit, GeneratorExit, asyncio.CancelledError)


@contextmanager
def uncounted(using: str) -> Iterator[None]:
    """Keep the queue's own statements from `assertNumQueries`, which then counts those of the jobs."""
    with patch.object(connections[using], "force_debug_cursor", False):
        yield


class Turns:
    """Stands for a worker that does one thing at a time: `take` is a whole turn, and the other methods its steps.

    Each job has the options of its own backend. Nothing renews a lease between the steps.
    """

    def __init__(self, *, using: str) -> None:
        self.id = generate_worker_id("test")
        self.stopping = threading.Event()
        self._using = using
        options = options_of_all()
        with uncounted(using):
            check_rows()
        self._first = "default" if "default" in options else next(iter(options))
        self._lease = options[self._first].lease
        self._executions = {
            alias: JobExecutor(own, on_options=lambda holding: None) for alias, own in options.items()
        }

    def take(self, job_id: int) -> Settled | None:
        """Claim a job, run it and write its ending; None if it is not ready, or if a write of its own was refused."""
        holding = self.claim(job_id)
        if holding is None:
            return None
        ending = self.run(holding)
        return None if ending is None else self.end(ending)

    def claim(self, job_id: int, *, queues: list[str] | None = None) -> Holding | None:
        """Claim the job, or return None if it is not ready. Naming its queue in `queues` saves a query."""
        sent_at = uptime()
        with uncounted(self._using):
            claimed = claim(
                only_ids=[job_id], queues=queues, worker=self.id, lease=self._lease, using=self._using
            )
        for lease in claimed:
            holding = Holding(lease, sent_at=sent_at, stopping=self.stopping, using=self._using)
            holding.trust = AskingTrust(holding)
            return holding
        return None

    def run(self, holding: Holding) -> Ending | None:
        """Run a claimed job, and return its ending; None if a fenced write of its own was refused."""
        return run(self._executions.get(holding.lease.backend, self._executions[self._first]), holding)

    def end(self, ending: Ending) -> Settled:
        """Write an ending, and tell receivers of signals what came of it."""
        with uncounted(self._using):
            (settled,) = settle([ending], self._write(ending), using=self._using)
        tell(settled)
        return settled

    def _write(self, ending: Ending) -> Accepted:
        # Then there is nothing that the database could refuse.
        is_safe = ending.result is None and ending.progress is None and not ending.leaves_record
        try:
            with transaction.atomic(using=self._using, savepoint=not is_safe):
                return end([ending], using=self._using, wait=True)
        except DatabaseError as error:
            if is_safe or is_outage(error):
                raise
            return end_singly([ending], using=self._using)


def run(execution: JobExecutor, holding: Holding) -> Ending | None:
    """Run a job as a worker would, on this thread; return its ending, None if a fenced write of its own was refused.

    One that took longer than its timeout ends as a worker would have ended it, though nothing interrupts it.
    """
    with as_in_autocommit():
        if execution.is_async(holding):
            ending = Context().run(async_to_sync(execution.arun), holding)
        else:
            ending = execution.run(holding)
    if ending is None:
        return None
    if ending.cause is not None and not issubclass(type(ending.cause), _OF_JOBS):
        raise ending.cause
    if holding.is_overdue and not holding.run.completed:
        ending = execution.build_timeout_outcome(holding)
    return ending._replace(progress=holding.untold_progress)


def tell(settled: Settled) -> None:
    """Write the log's line of an end, and tell receivers of signals."""
    with as_in_autocommit():
        if settled.state is not None and has_line(settled):
            tell_end(settled)
        if is_end_heard(settled.state):
            tell_settled(settled)


_ASKED = """
    SELECT FROM django_pgqueue_job WHERE id = %s AND generation = %s AND cancel_requested_at IS NOT NULL
"""


class AskingTrust(Trust):
    """Knows of a cancellation as soon as the job looks, where a worker's is told within a heartbeat.

    It does not run out, as that of a worker does not whose heart beats: somebody may stand in a debugger.
    """

    __slots__ = ("_connection", "_job")

    def __init__(self, holding: Holding) -> None:
        self._connection = connections[holding.using]
        self._job = holding.lease.key[:2]
        super().__init__(math.inf)

    @property
    def cancel_requested(self) -> bool:
        """Whether somebody has asked for the job to be cancelled."""
        raw: Any = self._connection.connection
        if raw is None or raw.closed or raw.info.transaction_status == TransactionStatus.INERROR:
            return False
        # Past Django: the statement is not the job's, and a coroutine may look too.
        return bool(raw.cursor().execute(_ASKED, self._job).rowcount)

    @cancel_requested.setter
    def cancel_requested(self, value: bool) -> None:
        """Ignore what a worker would note here."""


def options_of_all() -> dict[str, Options]:
    """Return the options of the backends that keep their jobs in the queue's tables, by alias.

    Raises ImproperlyConfigured if there is none.
    """
    options = {alias: read_options(alias, raw_options(alias)) for alias in backend_aliases()}
    if not options:
        raise ImproperlyConfigured(
            "no backend in TASKS is django_pgqueue.backend.PgQueueBackend: there are no jobs to find or to run. The "
            "ImmediateBackend has run each where it was enqueued. Does the test override TASKS?"
        )
    return options
