"""The code that runs in a child of the process pool. `spawn` calls `main()` after setting up Django.

The main thread runs jobs and signal receivers in order, and records each job's start in shared memory. A
listener thread reads the parent's messages, queues work for the main thread, updates the state of leases and
reports progress. The listener adds jobs to `ChildJobRunner._jobs` and the main thread removes them. Both
threads send messages under `ChildJobRunner._send_lock`.
"""

from __future__ import annotations

import os
import queue
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any, NoReturn

from django.db import connections

from ...conf import get_raw_backend_options, parse_backend_options
from ...db.routing import use_database
from ...db.sessions import configure_worker_connections
from ...exceptions import JobCrashed, JobTimeout
from ...jobs.lease import ClaimedJob, Lease, LeaseKey
from ...jobs.outcomes import AttemptOutcome, OutcomeSaveResult
from ...jobs.progress import Progress
from ...jobs.rejections import REJECTION_COUNTER
from ...jobs.reporting import needs_task_started_signal, send_job_finished_signals
from ...retry import remove_callables_from_retry_policy
from ...tasks.schedules import get_schedules_of_imported_tasks
from ..cleanup import IDLE_CONNECTIONS
from ..executor import JobExecutor
from ..os_signals import get_handled_signals, ignore_signal
from ..pool_leaks import PoolLeakDetector
from ..process_exit import EXIT_SIGNAL, WorkerExit, prepare_exit
from ..timeouts import interrupt_timed_out_job
from .base import SyncJobRunner
from .ipc import (
    ChildControlMessage,
    DeclaredSchedulesMessage,
    JobCompletedMessage,
    JobNotStartedMessage,
    LeaseUpdateMessage,
    OutcomeMessage,
    ProgressMessage,
    RunJobsMessage,
    SendDjangoSignalsMessage,
    TaskOptionsMessage,
    UnknownTaskMessage,
)
from .spawn import ChildProcessCounters, ChildSettings, MessageChannel

WATCH_SECONDS = 1.0
PARENT_REPORTED_ERRORS = (JobTimeout, JobCrashed)


def main(channel: MessageChannel, counters: ChildProcessCounters, settings: ChildSettings) -> None:
    """Run jobs in a child process until the parent stops it or exits."""
    for number in get_handled_signals():
        signal.signal(number, ignore_signal)
    for alias, name in settings.database_names.items():
        connections[alias].settings_dict["NAME"] = name
    options = parse_backend_options(settings.backend, get_raw_backend_options(settings.backend))
    reuse = IDLE_CONNECTIONS.connection_reuse_scope(name=settings.name, enabled=options.reuse_connections)
    with configure_worker_connections(lease=settings.lease, name=settings.name), reuse:
        _run_and_exit_on_error(ChildJobRunner(channel, counters, settings).run_until_stopped)


class ChildJobRunner:
    """Run jobs on a child process's main thread, while a listener thread reads messages from the parent.

    If either thread crashes, the process exits. Otherwise the parent would keep renewing the lease of a job
    that the child can no longer run or control.
    """

    def __init__(
        self, channel: MessageChannel, counters: ChildProcessCounters, settings: ChildSettings
    ) -> None:
        self._channel = channel
        self._counters = counters
        self._send_lock = threading.Lock()
        self._nothing_sent = False  # True if no message was sent since the last job started.
        self._module_count = 0  # The size of sys.modules when the declared schedules were last sent.
        self._pid = os.getpid()
        self._using = settings.using
        self._stopping = threading.Event()
        self._jobs: dict[LeaseKey, ClaimedJob] = {}  # Written by both threads.
        self._sent_progress: Progress | None = None  # Written under _send_lock.
        # Work for the main thread: a batch of jobs with its message, a saved outcome to send signals for, or
        # None to exit.
        self._todo: queue.SimpleQueue[tuple[list[ClaimedJob], RunJobsMessage] | OutcomeSaveResult | None] = (
            queue.SimpleQueue()
        )
        options = parse_backend_options(settings.backend, get_raw_backend_options(settings.backend))
        self._executor = JobExecutor(
            options,
            on_options=self._send_task_options,
            on_unknown=self._report_unknown_task,
            retry_tracebacks=settings.retry_tracebacks,
        )
        self._sync_runner = SyncJobRunner(self._executor, name=settings.name)
        self._pool_leaks = PoolLeakDetector()

    def run_until_stopped(self) -> None:
        """Run the jobs that the parent process sends, until it tells this child process to stop."""
        threading.Thread(
            target=_run_and_exit_on_error, args=(self._listen_to_parent,), name="pgqueue-parent", daemon=True
        ).start()
        signal.signal(EXIT_SIGNAL, self._abandon_jobs_and_exit)
        self._send_to_parent(ChildControlMessage.READY)
        with self._pool_leaks.watch_pools():
            while (item := self._todo.get()) is not None:
                if isinstance(item, OutcomeSaveResult):
                    with use_database(self._using):
                        send_job_finished_signals(item)
                    self._sync_runner.reset_db_connections()
                else:
                    self._run_batch(*item)
        self._sync_runner.close()
        if self._stopping.is_set():  # A child that is only being replaced lets its jobs' threads finish.
            prepare_exit(0, has_running_jobs=False)

    def _abandon_jobs_and_exit(self, signum: int, frame: FrameType | None) -> NoReturn:
        """Interrupt the main thread at shutdown, after the parent has released this process's jobs."""
        for job in list(self._jobs.values()):
            job.outcome_flags.abandoned = True
        prepare_exit(0, has_running_jobs=True)
        raise WorkerExit(0)

    def _run_batch(self, jobs: list[ClaimedJob], batch: RunJobsMessage) -> None:
        self._executor.should_report_start = needs_task_started_signal()
        for position, job in enumerate(jobs, batch.position):
            if self._try_start_job(job, position, batch.start_deadline):
                self._run_job(job)
                if job.outcome_flags.timed_out_at is not None:
                    return  # The parent now kills this process and reassigns the remaining jobs.
                if job.outcome_flags.abandoned:
                    raise WorkerExit(0)  # The executor catches a WorkerExit that is raised inside a job.
                if self._pool_leaks.check_for_leak():
                    prepare_exit(1, has_running_jobs=False)
                    raise WorkerExit(1)
        if self._nothing_sent:
            self._send_to_parent(ChildControlMessage.READY)

    def _try_start_job(self, job: ClaimedJob, position: int, start_deadline: float) -> bool:
        """Mark a job as started and return True, unless this child process must skip it.

        The job is skipped if `start_deadline` has passed or the parent process has taken the job back.
        """
        counters, key = self._counters, job.lease.key
        is_recalled = position <= counters.last_recalled_job_number
        if not is_recalled and time.monotonic() <= start_deadline:
            counters.record_job_start()
            # Check again after marking the start, so that two children never run the same job.
            if position > counters.last_recalled_job_number and time.monotonic() <= start_deadline:
                return True
            counters.undo_job_start()
        if self._jobs.get(key) is job:  # The same job may have been assigned again.
            del self._jobs[key]
        if not is_recalled:
            self._send_to_parent(JobNotStartedMessage(key=key, start_deadline=start_deadline))
        return False

    def _run_job(self, job: ClaimedJob) -> None:
        self._nothing_sent = True
        outcome, seconds = self._sync_runner.run(job)
        self._jobs.pop(job.lease.key, None)
        if len(sys.modules) != self._module_count:
            self._send_declared_schedules()
        is_plain_success = (
            outcome == AttemptOutcome.done(job.lease, seconds=seconds) and job.run.progress is None
        )
        nothing_to_report = (
            self._nothing_sent and self._sync_runner.cleanup_error is None and not REJECTION_COUNTER.counts()
        )
        if is_plain_success and nothing_to_report and self._counters.record_success(seconds):
            return
        self._send_progress(job)
        self._send_to_parent(
            OutcomeMessage.from_outcome(job.lease.key, outcome, seconds, REJECTION_COUNTER.pop_counts())
        )
        # Exit, so that another child runs the remaining jobs.
        if self._sync_runner.cleanup_error is not None:
            raise self._sync_runner.cleanup_error

    def _send_to_parent(self, message: Any) -> None:
        with self._send_lock:
            self._nothing_sent = False
            self._channel.send(message)

    def _send_progress(self, job: ClaimedJob) -> None:
        """Send a job's progress to the parent process if it has changed. This is thread-safe."""
        if job.run.progress is self._sent_progress:
            return
        with self._send_lock:
            progress = job.run.progress
            if progress is not None and progress is not self._sent_progress:
                self._channel.send(ProgressMessage(key=job.lease.key, progress=progress))
                self._sent_progress = progress

    def _listen_to_parent(self) -> None:
        with suppress(EOFError):
            while True:
                if self._channel.wait(WATCH_SECONDS):
                    for message in self._channel.receive():
                        self._handle_message(message)
                self._counters.sample_memory()
                for job in list(self._jobs.values()):
                    job.check_for_stuck_commit()
                    self._send_progress(job)
        os._exit(1)  # The parent has exited. The jobs are reclaimed when their leases expire.

    def _handle_message(self, message: Any) -> None:
        match message:
            case RunJobsMessage():
                self._todo.put(
                    ([self._register_job(lease, message.sent_at) for lease in message.leases], message)
                )
            case LeaseUpdateMessage():
                self._apply_lease_update(message)
            case SendDjangoSignalsMessage():
                self._todo.put(message.write_result)
            case ChildControlMessage.STOP:
                self._stopping.set()
                self._todo.put(None)
            case ChildControlMessage.RECYCLE:
                self._todo.put(None)
            case _:
                raise TypeError(f"Unexpected message from the parent process: {message!r:.200}")

    def _register_job(self, lease: Lease, sent_at: float) -> ClaimedJob:
        job = ClaimedJob(lease, sent_at=sent_at, stopping=self._stopping, using=self._using)
        job.on_completed = self._send_job_completed_message
        self._jobs[lease.key] = job
        return job

    def _send_job_completed_message(self, job: ClaimedJob) -> None:
        if os.getpid() == self._pid:
            with suppress(OSError):  # The parent has exited.
                run = job.run
                self._send_to_parent(
                    JobCompletedMessage(key=job.lease.key, result=run.result, finished_at=run.finished_at)
                )

    def _apply_lease_update(self, update: LeaseUpdateMessage) -> None:
        if update.stopping:
            self._stopping.set()
        job = self._jobs.get(update.key)
        if job is not None:
            job.lease_state.deadline = update.deadline
            job.lease_state.lost = update.lost
            job.lease_state.cancel_requested = update.cancel_requested
            if update.timed_out and job.outcome_flags.timed_out_at is None:
                interrupt_timed_out_job(job)

    def _send_task_options(self, job: ClaimedJob) -> None:
        lease = job.lease
        self._send_to_parent(
            TaskOptionsMessage(
                key=lease.key,
                since=time.monotonic(),
                duration=lease.duration,
                fencing=lease.fencing,
                timeout=job.run.timeout,
                timeout_grace=job.run.timeout_grace,
                backoff=remove_callables_from_retry_policy(job.run.backoff, PARENT_REPORTED_ERRORS),
                no_retry_on=tuple(
                    kind for kind in PARENT_REPORTED_ERRORS if issubclass(kind, job.run.no_retry_on)
                ),
            )
        )

    def _send_declared_schedules(self) -> None:
        self._module_count = len(sys.modules)
        if declarations := get_schedules_of_imported_tasks():
            self._send_to_parent(DeclaredSchedulesMessage(declarations=declarations))

    def _report_unknown_task(self, task: str, reason: str) -> None:
        self._send_to_parent(UnknownTaskMessage(task=task, reason=reason))


def _run_and_exit_on_error(body: Callable[[], None]) -> None:
    """Call `body`. If it crashes, write the traceback to stderr and exit the process with status 1.

    This uses `os._exit()`, because a normal exit would wait for any threads that jobs have left running.
    """
    try:
        body()
    except WorkerExit:
        raise
    except BaseException:
        with suppress(OSError):
            os.write(2, f"A child process of the worker crashed.\n{traceback.format_exc()}".encode())
        os._exit(1)
