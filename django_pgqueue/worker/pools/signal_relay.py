"""Relay the Django signals for saved outcomes from the process pool's parent to its children.

The parent saves an outcome, but the receivers belong in a process that has imported the task. `SignalRelay` chooses
that child. Each child's `SignalBacklog` tracks what it has yet to send, and notices a receiver that hangs.

This module runs in the parent. Callers hold the pool's lock, unless a method says otherwise.
"""

import time
from collections import deque
from collections.abc import Callable, Sequence

from ...constants import State
from ...jobs.lease import LeaseKey
from ...jobs.outcomes import OutcomeSaveResult
from ...jobs.reporting import needs_job_finished_signals
from ...log import log_extra, logger
from . import ipc
lazy from .child_process import ChildProcess

# How long one job's signal receivers may take before their child is replaced, and from then until it is killed.
SLOW_RECEIVER_SECONDS = 60.0
HUNG_RECEIVER_SECONDS = 120.0

# A child may have receivers for these states, even if the parent has none.
UNSUCCESSFUL_STATES = (State.FAILED, State.CANCELLED)

STUCK_RECEIVER = "Job %s (%s): a signal receiver, or Django's email to ADMINS, has not returned. %s"


class SignalRelay:
    """Decides which process sends an outcome's signals. `send_here` sends them in the parent, if no child can."""

    def __init__(self, send_here: Callable[[OutcomeSaveResult], object]) -> None:
        self._send_here = send_here
        self.unassigned: deque[OutcomeSaveResult] = deque()  # These wait for the next available child.

    def route(self, result: OutcomeSaveResult, children: Sequence[ChildProcess]) -> bool:
        """Pass an outcome to the child that ran its job, or keep it for another. Return False if it needs neither."""
        key = result.outcome.lease.key
        if child := next((each for each in children if key in each.signals.results), None):
            child.signals.send(result)
        elif result.is_saved and (
            result.state in UNSUCCESSFUL_STATES or needs_job_finished_signals(result.state)
        ):
            # A task can still be running after complete() at the shutdown timeout, with no child idle.
            if child := next((each for each in children if each.is_running(key)), None):
                child.signals.send(result)
            else:
                self.unassigned.append(result)
        else:
            return False
        return True

    def take_over(self, backlog: SignalBacklog, *, is_stopping: bool) -> None:
        """Handle the signals that a dead child has not sent. The pool's thread calls this without the lock."""
        unsent = backlog.pending
        if unsent and backlog.has_slow_receiver and not is_stopping:
            lease = unsent[0].outcome.lease
            extra = log_extra("signals_dropped", lease)
            logger.warning(STUCK_RECEIVER, lease.job_id, lease.task, "Dropping its signals.", extra=extra)
            self.unassigned.extend(unsent[1:])  # Their receivers could hang in this process too.
        else:
            for result in unsent:
                self._send_here(result)

    def send_unassigned_here(self) -> None:
        """At shutdown, send the signals that no child has taken. The pool's thread calls this without the lock."""
        while self.unassigned:
            self._send_here(self.unassigned.popleft())


class SignalBacklog:
    """The jobs whose signals one child must send, and the timers for its receivers."""

    def __init__(self, channel: ipc.MessageChannel) -> None:
        self._channel = channel
        self.results: dict[LeaseKey, OutcomeSaveResult | None] = {}  # None until the outcome is saved.
        # When the child was last asked to send a job's signals, or has sent them.
        self.last_progress_at = 0.0
        self.has_slow_receiver = False

    @property
    def is_sending(self) -> bool:
        """Whether the child was asked to send signals, and has not finished."""
        return any(self.results.values())

    @property
    def pending(self) -> list[OutcomeSaveResult]:
        """The outcomes whose signals the child was asked to send, starting with the one that it is sending."""
        return [result for result in self.results.values() if result is not None]

    def reserve(self, key: LeaseKey) -> None:
        """Record that the child has run this job, and sends its signals once the outcome is saved."""
        self.results[key] = None

    def send(self, result: OutcomeSaveResult) -> None:
        """Ask the child to send the signals for a job's outcome."""
        self.results.pop(result.outcome.lease.key, None)  # Keep the order in which the child sends them.
        self.results[result.outcome.lease.key] = result
        self.last_progress_at = time.monotonic()
        without_exception = result._replace(outcome=result.outcome._replace(cause=None))
        self._channel.send_without_blocking(ipc.SendSignals(without_exception))

    def record_sent(self, key: LeaseKey) -> None:
        """Record that the receivers of a job's signals have returned."""
        del self.results[key]
        self.last_progress_at = time.monotonic()

    def enforce_time_limits(
        self, seconds: float, *, replace_child: Callable[[], object], kill_child: Callable[[], object]
    ) -> None:
        """Replace and later kill a child whose receivers have made no progress for `seconds`."""
        # The kill comes later, so that neither a slow receiver nor a suspended worker loses any signals.
        if self.has_slow_receiver and seconds > HUNG_RECEIVER_SECONDS:
            kill_child()
        elif not self.has_slow_receiver and seconds > SLOW_RECEIVER_SECONDS:
            self.has_slow_receiver = True
            replace_child()
            lease = self.pending[0].outcome.lease
            extra = log_extra("receiver_stuck", lease)
            logger.warning(STUCK_RECEIVER, lease.job_id, lease.task, "Replacing its child.", extra=extra)
