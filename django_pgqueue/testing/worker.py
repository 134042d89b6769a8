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
from .transactions import emulate_autocommit, check_deferred_constraints

# What a job's own end may be; any other that is no Exception is for the test: Ctrl-C, pytest.fail(), a time limit.
_TASK_EXCEPTIONS = (Exception, SystemExit, GeneratorExit, asyncio.CancelledError)


@contextmanager
def exclude_from_query_count(using: str) -> Iterator[None]:
    """Keep the queue's own statements from `assertNumQueries`, which then counts those of the jobs."""
    with patch.object(connections[using], "force_debug_cursor", False):
        yield


class InlineWorker:
    """Stands for a worker that does one thing at a time: `take` is a whole turn, and the other methods its steps.

    Each job has the options of its own backend. Nothing renews a lease between the steps.
    """

    def __init__(self, *, using: str) -> None:
        self.id = generate_worker_id("test")
        self.stopping = threading.Event()
        self._using = using
        options = get_options_by_backend()
        with exclude_from_query_count(using):
            check_deferred_constraints()
        self._default_alias = "default" if "default" in options else next(iter(options))
        self._lease = options[self._default_alias].lease
        self._executors = {
            alias: JobExecutor(backend_options, on_options=lambda claimed_job: None) for alias, backend_options in options.items()
        }

    def process_job(self, job_id: int) -> Settled | None:
        """Claim a job, run it and write its ending; None if it is not ready, or if a write of its own was refused."""
        claimed_job = self.claim(job_id)
        if claimed_job is None:
            return None
        outcome = self.run(claimed_job)
        return None if outcome is None else self.save_outcome(outcome)

    def claim(self, job_id: int, *, queues: list[str] | None = None) -> Holding | None:
        """Claim the job, or return None if it is not ready. Naming its queue in `queues` saves a query."""
        sent_at = uptime()
        with exclude_from_query_count(self._using):
            claimed = claim(
                only_ids=[job_id], queues=queues, worker=self.id, lease=self._lease, using=self._using
            )
        for lease in claimed:
            claimed_job = Holding(lease, sent_at=sent_at, stopping=self.stopping, using=self._using)
            claimed_job.trust = PollingLeaseState(claimed_job)
            return claimed_job
        return None

    def run(self, claimed_job: Holding) -> Ending | None:
        """Run a claimed job, and return its ending; None if a fenced write of its own was refused."""
        return run_claimed_job(self._executors.get(claimed_job.lease.backend, self._executors[self._default_alias]), claimed_job)

    def save_outcome(self, outcome: Ending) -> Settled:
        """Write an ending, and tell receivers of signals what came of it."""
        with exclude_from_query_count(self._using):
            (write_result,) = settle([outcome], self._write_outcome(outcome), using=self._using)
        report_write_result(write_result)
        return write_result

    def _write_outcome(self, outcome: Ending) -> Accepted:
        # Then there is nothing that the database could refuse.
        is_safe = outcome.result is None and outcome.progress is None and not outcome.leaves_record
        try:
            with transaction.atomic(using=self._using, savepoint=not is_safe):
                return end([outcome], using=self._using, wait=True)
        except DatabaseError as error:
            if is_safe or is_outage(error):
                raise
            return end_singly([outcome], using=self._using)


def run_claimed_job(executor: JobExecutor, claimed_job: Holding) -> Ending | None:
    """Run a job as a worker would, on this thread; return its ending, None if a fenced write of its own was refused.

    One that took longer than its timeout ends as a worker would have ended it, though nothing interrupts it.
    """
    with emulate_autocommit():
        if executor.is_async(claimed_job):
            outcome = Context().run(async_to_sync(executor.arun), claimed_job)
        else:
            outcome = executor.run(claimed_job)
    if outcome is None:
        return None
    if outcome.cause is not None and not issubclass(type(outcome.cause), _TASK_EXCEPTIONS):
        raise outcome.cause
    if claimed_job.is_overdue and not claimed_job.run.completed:
        outcome = executor.build_timeout_outcome(claimed_job)
    return outcome._replace(progress=claimed_job.untold_progress)


def report_write_result(write_result: Settled) -> None:
    """Write the log's line of an end, and tell receivers of signals."""
    with emulate_autocommit():
        if write_result.state is not None and has_line(write_result):
            tell_end(write_result)
        if is_end_heard(write_result.state):
            tell_settled(write_result)


_CANCEL_REQUESTED_SQL = """
    SELECT FROM django_pgqueue_job WHERE id = %s AND generation = %s AND cancel_requested_at IS NOT NULL
"""


class PollingLeaseState(Trust):
    """Knows of a cancellation as soon as the job looks, where a worker's is told within a heartbeat.

    It does not run out, as that of a worker does not whose heart beats: somebody may stand in a debugger.
    """

    __slots__ = ("_connection", "_job")

    def __init__(self, claimed_job: Holding) -> None:
        self._connection = connections[claimed_job.using]
        self._job = claimed_job.lease.key[:2]
        super().__init__(math.inf)

    @property
    def cancel_requested(self) -> bool:
        """Whether somebody has asked for the job to be cancelled."""
        raw: Any = self._connection.connection
        if raw is None or raw.closed or raw.info.transaction_status == TransactionStatus.INERROR:
            return False
        # Past Django: the statement is not the job's, and a coroutine may look too.
        return bool(raw.cursor().execute(_CANCEL_REQUESTED_SQL, self._job).rowcount)

    @cancel_requested.setter
    def cancel_requested(self, value: bool) -> None:
        """Ignore what a worker would note here."""


def get_options_by_backend() -> dict[str, Options]:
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
