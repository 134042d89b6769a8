"""Run one job repeatedly from the same state, and simulate a competing worker, for the fault assertions."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any
from unittest.mock import patch

from django.core import mail
from django.db import connections, transaction

from ...compat import Task
from ...constants import LEASE, UNFINISHED_STATES, State
from ...db.routing import queue_database
from ...jobs.claim import reclaim
from ...jobs.enqueue import Request, enqueue
from ...jobs.lease import Holding, uptime
from ...log import jobs_logger, logger
from ...models import Failure, Job
from ...operations.transitions import run_now
from ...serialization import encode_headers, normalize_arguments, encode_normalized_payload
from ...tasks.arguments import build_key
from ...tasks.base import PgTask
from ..worker import InlineWorker
from .injection import SimulatedCrash, InjectionPoint, FaultInjector, intercept_lease_checks

# For a run that waits for what the other one holds in this process, such as a threading.Lock.
STALL_TIMEOUT_SECONDS = 300.0
# Nobody else may use the session before it has ended.
JOIN_TIMEOUT_SECONDS = 60.0

InjectionCallback = Callable[[InjectionPoint], bool]
# Of a job that fails again and again: a worker would give it more.
ATTEMPTS_PER_RUN = 3
MAX_ATTEMPTS = 10
# Raw, as are those of `shown`, because a proof sends them hundreds of times and a test must not count them as its own.
_START_SAVEPOINT = "pgqueue_start"
_JOB_STATE_SQL = "SELECT state FROM django_pgqueue_job WHERE id = %s"
_EXPIRE_LEASE_SQL = (
    "UPDATE django_pgqueue_job SET lease_until = statement_timestamp() - interval '1 second' WHERE id = %s"
)


@contextmanager
def _disable_logging() -> Iterator[None]:
    """Keep the log for what the test itself does: dozens of failures on purpose would hide it."""
    with patch.object(logger.logger, "disabled", True), patch.object(jobs_logger.logger, "disabled", True):
        yield


class FaultFixture:
    """One job of a task, whose database can be set back to where it was before any run.

    `afterwards` is as a Watch has it, `state` that of the job when it was last looked for.
    """

    def __init__(
        self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any], *, inject_after_writes: bool
    ) -> None:
        self.task = task
        self.inject_after_writes = inject_after_writes
        self.state = ""
        self.using = queue_database()
        self._args, self._kwargs = normalize_arguments(args, kwargs)
        self._raw_connection: Any = None
        self.job_id = 0
        self._initial_outbox_size = len(getattr(mail, "outbox", ()))

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Enqueue the job; at the block's end nothing is left of it, nor of its runs."""
        block: Any = transaction.atomic(using=self.using)
        block._from_testcase = True  # it stands for no transaction of the task's
        with block, intercept_lease_checks(), _disable_logging():
            try:
                self.job_id = self._enqueue()
                self._raw_connection = connections[self.using].connection
                self._raw_connection.execute(f"SAVEPOINT {_START_SAVEPOINT}")
                yield
            finally:
                self._reset_outbox()
                transaction.set_rollback(True, using=self.using)

    def _enqueue(self) -> int:
        """Insert one job, with its idempotency key, for all runs. It is alone: its limit would hold back no run."""
        request = Request(
            task=self.task.module_path,
            payload=encode_normalized_payload(self._args, self._kwargs),
            queue=self.task.queue_name,
            priority=0,
            max_attempts=MAX_ATTEMPTS,  # a crash is never its last attempt
            backend=self.task.backend,
            **self._get_request_options(),
        )
        if request.unique_key is not None:  # which a job of the test's own may hold
            duplicates = (
                Job.objects.using(self.using)
                .unfinished()
                .filter(task=request.task, unique_key=request.unique_key)
            )
            duplicates.update(unique_key=None)
        return enqueue(request, hint=False, using=self.using).job_id

    def _get_request_options(self) -> dict[str, Any]:
        """Return what the task may meet again while it runs: its unique key, if it enqueues itself, and its headers."""
        task = self.task
        if not isinstance(task, PgTask):
            return {}
        options: dict[str, Any] = {"headers": encode_headers(task.headers) if task.headers else None}
        if task.unique_key is not None:
            options["unique_key"] = build_key(task.unique_key, task, self._args, self._kwargs)
            options["unique_until_start"] = task.unique_until == "start" or None
        return options

    def rollback(self) -> None:
        """Undo all that was done since the job was enqueued, and forget the mails that Django's test runner keeps."""
        self._raw_connection.execute(f"ROLLBACK TO SAVEPOINT {_START_SAVEPOINT}")
        self._reset_outbox()

    def _reset_outbox(self) -> None:
        del getattr(mail, "outbox", [])[self._initial_outbox_size :]

    @property
    def last_failure(self) -> str:
        """What the job's last failed attempt has raised, if any has."""
        failures = Failure.objects.using(self.using).filter(job_id=self.job_id).exclude(exception_class="")
        failure = failures.order_by("-id").first()
        if failure is None:
            return ""
        return f"{failure.exception_class.rpartition('.')[2]}: {failure.message.partition(chr(10))[0]}"

    def force_claim(self, worker: InlineWorker) -> Holding | None:
        """Claim the job, whoever has it: a lease runs out at once. None if it has ended; `state` says how."""
        ((self.state,),) = self._raw_connection.execute(_JOB_STATE_SQL, [self.job_id])
        if self.state == State.SCHEDULED:
            run_now(self.job_id, using=self.using)
        if self.state != State.RUNNING:
            return worker.claim(self.job_id) if self.state in UNFINISHED_STATES else None
        self._raw_connection.execute(_EXPIRE_LEASE_SQL, [self.job_id])
        sent_at = uptime()
        (lease,) = reclaim(worker=worker.id, among=[self.job_id], lease=LEASE.default, using=self.using)
        return Holding(lease, sent_at=sent_at, stopping=worker.stopping, using=self.using)

    def run_attempt(self, worker: InlineWorker, on_point: InjectionCallback) -> bool:
        """Run the job once, and write its ending unless it crashes; return whether there was anything to run."""
        claimed_job = self.force_claim(worker)
        if claimed_job is None:
            return False
        injector = FaultInjector(self.task, claimed_job, on_point, inject_after_writes=self.inject_after_writes)
        with suppress(SimulatedCrash):
            with injector.intercept_queries():
                outcome = worker.run(claimed_job)
            if not injector.has_crashed:  # the task may have caught it
                injector.before_outcome_saved()
                if outcome is not None:
                    worker.save_outcome(outcome)
        return True

    def run_until_finished(self, worker: InlineWorker, on_point: InjectionCallback) -> None:
        """Run the job until it has ended, as other workers would, or fails again and again."""
        for _ in range(ATTEMPTS_PER_RUN):
            if not self.run_attempt(worker, on_point):
                return
        self.force_claim(worker)


class CompetingWorker:
    """A worker on a thread of its own and on the test's session: of the two runs only one moves at a time.

    With `pause_at` it stops once, at the first free point from that one on, counted from 1.
    """

    def __init__(self, fixture: FaultFixture, worker: InlineWorker, *, pause_at: int | None = None) -> None:
        self._fixture = fixture
        self._pause_at = pause_at
        self._points_reached = 0
        self._raw_connection: Any = connections[fixture.using].connection
        self._worker = worker
        self._thread = threading.Thread(target=self._run_thread, name="pgqueue-rival", daemon=True)
        self._may_run = threading.Event()
        self._has_stopped = threading.Event()
        self._is_aborted = self._is_finished = False
        self.error: BaseException | None = None  # what went wrong outside the task

    def run_until_paused(self) -> None:
        """Let it run until it pauses or has ended the job. Raises Crash, in the first run, if there is an `error`."""
        if self._is_finished:
            return
        self._has_stopped.clear()
        self._may_run.set()
        if self._thread.ident is None:
            self._thread.start()
        if not self._has_stopped.wait(STALL_TIMEOUT_SECONDS):
            self.error = RuntimeError(
                f"a second run of the job has not moved for {STALL_TIMEOUT_SECONDS:.0f} s. It may wait for a lock in this "
                "process that the first one holds: replace that lock in the test."
            )
        if self.error is not None:
            raise SimulatedCrash

    def abort(self) -> None:
        """End it where it is, if it has not ended."""
        self._is_aborted = True
        self._may_run.set()
        if self._thread.ident is not None:
            self._thread.join(JOIN_TIMEOUT_SECONDS)

    def _run_thread(self) -> None:
        using = self._fixture.using
        connection: Any = connections[using]  # this thread's own
        block: Any = transaction.atomic(using=using)
        block._from_testcase = True
        connection.connection, connection.autocommit = self._raw_connection, False
        connection.in_atomic_block, connection.atomic_blocks = True, [block]
        try:
            self._fixture.run_until_finished(self._worker, self._on_point)
        except BaseException as error:  # for the test's own thread
            self.error = self.error or error
        finally:
            connection.connection = None  # it stays the test's
            del connections[using]
            connections.close_all()
            self._is_finished = True
            self._has_stopped.set()

    def _on_point(self, point: InjectionPoint) -> bool:
        self._points_reached += 1
        if self._pause_at is None or self._points_reached < self._pause_at or not point.can_reclaim:
            return False
        self._pause_at = None
        self._may_run.clear()
        self._has_stopped.set()
        while not self._may_run.wait(STALL_TIMEOUT_SECONDS):
            pass  # the first run takes long; never must both move
        if self._is_aborted:
            raise SimulatedCrash
        return True
