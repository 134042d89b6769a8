"""The limit keys that this worker has to ask: in which exchange, and when again."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from heapq import heappop, heappush
from typing import Any

from django.db import DatabaseError, transaction

from ...faults import first_line
from ...log import about, logger
from ...outcomes import Ending
from ...policies.limits import MOST_KEYS, Admission, admit, room_soon, write_rules
from ...refusals import in_parts

# How soon to ask again for what is somebody else's now; ever later, for an outsider may keep it for long.
LOCKED_SECONDS = 0.005
LONGEST_LOCKED_SECONDS = 0.5
# For how long to ask whether somebody has claimed a key's burst: nobody may want it, and a sweep will find the room.
UNCLAIMED_SECONDS = 2.0
RULE_LOCKED_SECONDS = 0.25
REFUSED_SECONDS = 60.0
# A batch waits for a token that comes so soon; later ones are as jobs scheduled for later.
LONGEST_FOR_BATCH_SECONDS = 60.0
# For how long a worker that leaves asks keys that others have.
LONGEST_OWED_SECONDS = 1.0


class Admitting:
    """Keeps each key until it was asked while nobody else had it. Used by the loop only, but for `hear`."""

    def __init__(self, *, using: str) -> None:
        self._using = using
        self._heard: deque[tuple[str, bool]] = deque()  # by any thread
        self._now: dict[str, None] = {}  # to be asked, oldest first
        self._at: dict[str, float] = {}  # to be asked later, and when
        # The same as a heap: an entry that `_at` does not know is void.
        self._later: list[tuple[float, str]] = []
        self._locked: set[str] = set()  # found so when they were last asked
        self._since: dict[str, float] = {}  # when they were asked in vain first, for what is somebody else's
        self._refused: set[str] = set()  # by the database, when they were last asked
        self._new: set[str] = set()  # their rules may be new
        self._leaves_at: float | None = None

    def hear(self, keys: Iterable[str], *, is_new: bool = False) -> None:
        """Ask these keys soon; `is_new`: they may have a newer rule. For any thread."""
        self._heard.extend((key, is_new) for key in keys)

    def due(self, endings: Sequence[Ending]) -> list[str]:
        """Return the keys to ask in the exchange that ends these jobs; their rules are written."""
        for ending in endings:
            if ending.lease.limit_key is not None:
                self._now[ending.lease.limit_key] = None
                self._since.pop(ending.lease.limit_key, None)
        while self._heard:
            key, is_new = self._heard.popleft()
            self._now[key] = None
            if is_new:
                self._new.add(key)
        while (at := self._next_at()) is not None and at <= time.monotonic():
            self._now[heappop(self._later)[1]] = None
        if not self._now:
            return []
        keys = list(self._now)[:MOST_KEYS]
        new = [key for key in keys if key in self._new]
        locked = write_rules(new, using=self._using) if new else []
        for key in locked:
            self._ask_in(RULE_LOCKED_SECONDS, key)
        return [key for key in keys if key not in locked]

    def note(self, keys: Sequence[str], admission: Admission) -> None:
        """Note what became of these keys, once that is committed."""
        for key in keys:
            self._now.pop(key, None)
            self._at.pop(key, None)
        self._locked.difference_update(keys)
        self._locked.update(admission.locked)
        self._refused.difference_update(keys)
        for key in set(keys).difference(admission.locked, admission.unclaimed):
            self._since.pop(key, None)
        now = time.monotonic()
        for key in (*admission.locked, *admission.unclaimed):
            waited = now - self._since.setdefault(key, now)
            if key in admission.locked or waited < UNCLAIMED_SECONDS:
                self._ask_in(min(max(waited / 4, LOCKED_SECONDS), LONGEST_LOCKED_SECONDS), key)
            else:
                del self._since[key]
        for key, seconds in admission.again_in.items():
            self._ask_in(seconds, key)
        unknown = set(admission.unknown) - self._new  # of the others no job is left that could tell the rule
        self._new.difference_update(keys)
        self._new.update(unknown)
        self._now.update(dict.fromkeys(unknown))

    def _ask_in(self, seconds: float, key: str) -> None:
        self._now.pop(key, None)
        self._at[key] = at = time.monotonic() + seconds
        heappush(self._later, (at, key))

    def ask_apart(self, keys: Sequence[str]) -> None:
        """Ask these in transactions of their own: the database has refused an exchange, maybe for one of them."""

        def ask(part: Sequence[str]) -> None:
            with transaction.atomic(using=self._using):
                admission = admit(part, using=self._using)
            self.note(part, admission)

        in_parts(ask, keys, self._note_refused)

    def _note_refused(self, key: str, error: DatabaseError) -> None:
        logger.error(
            "Jobs with the limit %s cannot become ready: the database refuses it (%s). Trying again in %.0f s",
            *(key, first_line(error), REFUSED_SECONDS),
            extra=about("not_admitted"),
        )
        self._refused.add(key)
        self._ask_in(REFUSED_SECONDS, key)

    def _next_at(self) -> float | None:
        while self._later and self._at.get(self._later[0][1]) != self._later[0][0]:
            heappop(self._later)
        return self._later[0][0] if self._later else None

    @property
    def again_in(self) -> float | None:
        """In how many seconds the next key is to be asked; None without one."""
        if self._now or self._heard:
            return 0.0
        at = self._next_at()
        return None if at is None else max(at - time.monotonic(), 0.0)

    def is_owed(self) -> bool:
        """Whether to stay a moment, a second at most: somebody else may not have seen that the last jobs have ended."""
        if not (self._now or self._locked):
            return False
        self._leaves_at = self._leaves_at or time.monotonic() + LONGEST_OWED_SECONDS
        return time.monotonic() < self._leaves_at

    def get_unblock_delays(self, scope: Mapping[str, Any]) -> list[float]:
        """Return the seconds until each limit can unblock a job of these queues, and schedule a check for then.

        Limits that stay full for longer than --batch waits are omitted.
        """
        soon = room_soon(within=LONGEST_FOR_BATCH_SECONDS, **scope, using=self._using)
        for key in soon.keys() - self._refused - self._at.keys():
            self._ask_in(soon[key], key)
        return [seconds for key, seconds in soon.items() if key not in self._refused]
