"""The jobs that wait for those which this worker ends."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from django.db import DatabaseError, transaction

from ...faults import is_outage
from ...outcomes import Ending, Settled
from ...outcomes.dependents import TURN, Released, follow, release
from ...states import State, Verdict
from ...upkeep.flows import tell_doomed


class Asked(NamedTuple):
    """What an exchange shall look at: what needs the `ended` jobs, and single `children`."""

    ended: list[int]
    children: list[int]


class Following:
    """Looks at them in the exchange that ends a job, and once more in the next one.

    In between is the commit: of two workers that end the last two things that a job needs, neither sees the other's end
    in its own transaction, and whoever commits last sees both in the next one. Used by the loop only.
    """

    def __init__(self, *, using: str, send: Callable[[Callable[[], None]], None]) -> None:
        self._using = using
        self._send = send
        self._ended: dict[int, None] = {}  # done, as was found only after the exchange
        self._children: dict[int, None] = {}  # to be looked at once more
        self._lost: dict[int, None] = {}  # failed or cancelled

    def due(self, endings: Sequence[Ending]) -> Asked | None:
        """Return what to look at in the exchange that ends these jobs; None for nothing, as after plain jobs."""
        ended = [
            item.lease.job_id for item in endings if item.lease.has_dependents and item.state == State.DONE
        ]
        if not (ended or self._ended or self._children):
            return None
        return Asked([*self._ended, *ended], [*self._children][:TURN])

    def note(self, asked: Asked, released: Released) -> None:
        """Note what came of it, once that is committed."""
        for job_id in asked.ended:
            self._ended.pop(job_id, None)
        for child in asked.children:
            self._children.pop(child, None)
        self._children.update(dict.fromkeys(released.again))

    def look_apart(self, asked: Asked) -> None:
        """Look in a transaction of its own, after the database has refused an exchange; the sweep finds the rest."""
        try:
            with transaction.atomic(using=self._using):
                released = release(asked.ended, children=asked.children, using=self._using)
                released.hint(using=self._using)
        except DatabaseError as error:
            if is_outage(error):
                raise
            released = Released([], [], [])
        self.note(asked, released)

    def hear(self, replies: Sequence[Settled]) -> None:
        """Take note of ends that are committed: of lost jobs, and of those whose end had been committed unheard."""
        for reply in replies:
            if reply.ending.lease.has_dependents:
                if reply.state in (State.FAILED, State.CANCELLED):
                    self._lost[reply.ending.lease.job_id] = None
                elif reply.state == State.DONE and reply.verdict == Verdict.ALREADY_ACCEPTED:
                    self._ended[reply.ending.lease.job_id] = None

    def cancel(self) -> None:
        """Cancel what needs a job that is lost, or let it go on where any end will do."""
        if self._lost:
            lost = list(self._lost)
            try:
                cancelled = follow(lost, using=self._using)
            except DatabaseError as error:
                if is_outage(error):
                    raise
                cancelled = []  # the sweep finds out for which job's sake
            for job_id in lost:
                del self._lost[job_id]
            if cancelled:
                self._send(partial(tell_doomed, cancelled, using=self._using))

    @property
    def is_owed(self) -> bool:
        """Whether there is something left to look at."""
        return bool(self._children or self._ended or self._lost)
