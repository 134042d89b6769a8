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
from .service import Service


class Announcer:
    """Sends `task_finished` (and `job_failed`) for each job that has ended for good, and the signals of other threads.

    Writes the log's lines of their ends too, which a handler may hold up.

    With `hand_over`, somebody else tells of the ends: the child processes, where user code belongs.
    """

    def __init__(self, *, name: str, hand_over: Callable[[Settled], object] | None = None) -> None:
        self.service = Service("reporter")
        self._name = name
        self._hand_over = hand_over
        self._queue: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()  # None is the last

    def announce(self, accepted: Sequence[Settled]) -> None:
        """Queue the announcements of accepted endings, if anybody is there to hear or read them."""
        is_written, is_heard = is_done_written(), is_end_heard(State.DONE)  # asked once: most jobs are done
        lines = [each for each in accepted if (is_written if each.state == State.DONE else has_line(each))]
        if lines:
            self._queue.put(partial(_write, lines))
        for settled in accepted:
            if is_heard if settled.state == State.DONE else is_end_heard(settled.state):
                if self._hand_over is not None:
                    self._hand_over(settled)
                else:
                    self._queue.put(partial(tell_settled, settled))

    def send(self, signal: Callable[[], None]) -> None:
        """Queue a signal of another thread, which goes on."""
        self._queue.put(signal)

    def stop(self) -> None:
        """End the thread once everything queued has been announced."""
        self._queue.put(None)

    def run(self) -> None:
        """Announce until stopped; the body of the thread."""
        with self.service.session():
            name_connections(self._name)
            while (tell := self._queue.get()) is not None:
                tell()
                close_old_connections()


def _write(ended: Sequence[Settled]) -> None:
    """Write the log's lines of these ends: together, for each that is handed over costs more than the line."""
    for settled in ended:
        tell_end(settled)
