"""One job's turn, as a worker gives it, but on the test's own connection: claimed, run, ended."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import Context
from unittest.mock import patch

from asgiref.sync import async_to_sync
from django.db import DatabaseError, connections, transaction

from ..announcing import is_end_heard, tell_settled
from ..faults import is_outage
from ..holding import Holding, uptime
from ..journal import has_line, tell_end
from ..leases import claim
from ..outcomes import Accepted, Ending, Settled, end, end_singly, settle
from ..worker.running.execution import Execution
from ..worker.settings import worker_id
from .asking import AskingTrust
from .backends import options_of_all
from .nested import as_in_autocommit, check_rows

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
        self.id = worker_id("test")
        self.stopping = threading.Event()
        self._using = using
        options = options_of_all()
        with uncounted(using):
            check_rows()
        self._first = "default" if "default" in options else next(iter(options))
        self._lease = options[self._first].lease
        self._executions = {
            alias: Execution(own, on_options=lambda holding: None) for alias, own in options.items()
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


def run(execution: Execution, holding: Holding) -> Ending | None:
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
        ending = execution.timed_out(holding)
    return ending._replace(progress=holding.untold_progress)


def tell(settled: Settled) -> None:
    """Write the log's line of an end, and tell receivers of signals."""
    with as_in_autocommit():
        if settled.state is not None and has_line(settled):
            tell_end(settled)
        if is_end_heard(settled.state):
            tell_settled(settled)
