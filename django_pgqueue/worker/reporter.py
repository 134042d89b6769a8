"""The worker thread that sends signals, so that a slow receiver cannot delay the loop or the heartbeat."""

import queue
from collections.abc import Callable, Sequence
from functools import partial

from django.db import close_old_connections

from ..constants import State
from ..db.connections import configure_thread_connections
from ..db.routing import get_queue_database
from ..jobs.outcomes import OutcomeSaveResult
from ..jobs.reporting import (
    is_success_logging_enabled,
    log_outcome,
    needs_job_finished_signals,
    send_job_finished_signals,
    should_log_outcome,
)
from ..jobs.running.store import JobStore
from .service import ServiceThread


class JobOutcomeReporter:
    """Logs job outcomes and sends Django signals on a background thread, to avoid delaying jobs.

    Args:
        name: The `application_name` of the thread's connections.
        send_in_child: Passes an outcome to the process pool, whose children then send its signals.
        retry_tracebacks: Whether to log the traceback of a failure that will be retried.
    """

    def __init__(
        self,
        *,
        name: str,
        send_in_child: Callable[[OutcomeSaveResult], object] | None = None,
        retry_tracebacks: bool = False,
    ) -> None:
        self.service = ServiceThread("reporter")
        self._name = name
        self._send_in_child = send_in_child
        self._retry_tracebacks = retry_tracebacks
        # None stops the thread.
        self._queue: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()

    def report_outcomes(self, results: Sequence[OutcomeSaveResult]) -> None:
        """Queue the log messages and Django signals for the outcomes that were saved, and skip the rejected ones.

        Messages that would not be logged and signals that have no receiver are skipped.
        """
        # Checked once, because most jobs succeed.
        log_done, signal_done = is_success_logging_enabled(), needs_job_finished_signals(State.DONE)
        to_log = [
            result
            for result in results
            if (log_done if result.state == State.DONE else should_log_outcome(result)) and result.is_saved
        ]
        if to_log:
            self._queue.put(partial(self._log_outcomes, to_log))
        for result in results:
            if self._send_in_child is not None:
                self._send_in_child(result)
            elif signal_done or result.state != State.DONE:
                self.send_finished_signals(result)

    def send_finished_signals(self, result: OutcomeSaveResult) -> None:
        """Queue `task_finished` and `job_failed` for an outcome, if it was saved and they have receivers."""
        if result.is_saved and needs_job_finished_signals(result.state):
            # Only the reporter's own thread is sure to have the worker's database selected.
            self._queue.put(lambda: send_job_finished_signals(result, JobStore(get_queue_database())))

    def send(self, signal: Callable[[], None]) -> None:
        """Queue a function that sends a Django signal, to be called on the reporter's background thread."""
        self._queue.put(signal)

    def stop(self) -> None:
        """Stop the thread after it has processed everything in the queue."""
        self._queue.put(None)

    @property
    def backlog(self) -> int:
        """The approximate number of reports that are waiting for the thread."""
        return self._queue.qsize()

    def run(self) -> None:
        """Send the queued signals and log messages until stopped."""
        with self.service.dedicated_connection_scope():
            configure_thread_connections(self._name)
            while (callback := self._queue.get()) is not None:
                callback()
                close_old_connections()

    def _log_outcomes(self, results: Sequence[OutcomeSaveResult]) -> None:
        for result in results:
            log_outcome(result, retry_tracebacks=self._retry_tracebacks)
