"""The worker thread that sends signals, so that a slow receiver cannot delay the loop or the heartbeat."""

from __future__ import annotations

import queue
from collections.abc import Callable, Sequence
from functools import partial

from django.db import close_old_connections

from ..constants import State
from ..db.connections import name_connections
from ..jobs.outcomes import Settled
from ..jobs.reporting import has_line, is_done_written, is_end_heard, tell_end, tell_settled
from .service import ServiceThread


class Reporter:
    """Sends `task_finished` (and `job_failed`) for each job that has ended for good, and the signals of other threads.

    Writes the log's lines of their ends too, which a handler may hold up.

    With `hand_over`, somebody else tells of the ends: the child processes, where user code belongs.
    """

    def __init__(self, *, name: str, delegate: Callable[[Settled], object] | None = None) -> None:
        self.service = ServiceThread("reporter")
        self._name = name
        self._delegate = delegate
        self._queue: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()  # None is the last

    def report_outcomes(self, accepted: Sequence[Settled]) -> None:
        """Queue the announcements of accepted endings, if anybody is there to hear or read them."""
        log_done, signal_done = is_done_written(), is_end_heard(State.DONE)  # asked once: most jobs are done
        to_log = [result for result in accepted if (log_done if result.state == State.DONE else has_line(result))]
        if to_log:
            self._queue.put(partial(_log_outcomes, to_log))
        for result in accepted:
            if signal_done if result.state == State.DONE else is_end_heard(result.state):
                if self._delegate is not None:
                    self._delegate(result)
                else:
                    self._queue.put(partial(tell_settled, result))

    def send(self, signal: Callable[[], None]) -> None:
        """Queue a signal of another thread, which goes on."""
        self._queue.put(signal)

    def stop(self) -> None:
        """End the thread once everything queued has been announced."""
        self._queue.put(None)

    def run(self) -> None:
        """Announce until stopped; the body of the thread."""
        with self.service.connection_scope():
            name_connections(self._name)
            while (callback := self._queue.get()) is not None:
                callback()
                close_old_connections()


def _log_outcomes(results: Sequence[Settled]) -> None:
    """Write the log's lines of these ends: together, for each that is handed over costs more than the line."""
    for result in results:
        tell_end(result)
