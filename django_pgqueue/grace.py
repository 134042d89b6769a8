"""A moment more for the owners of expired leases, which run out behind a lock or an outage although all is well."""

from __future__ import annotations

import time
from typing import Any

from django.db import OperationalError, connections

from .connections import patience
from .faults import is_locked

# An owner that meets a locked row asks again every 50 ms; one whose database was away, after 2 s at most.
AFTER_LOCK_SECONDS = 0.5
AFTER_OUTAGE_SECONDS = 3.0
# Where every statement is slow, jobs of workers that are gone shall be taken all the same.
MOST_OUTAGES = 3


class Grace:
    """Remembers since when expired jobs could be had, and gives those that nobody has renewed in the meantime."""

    def __init__(self, statement: str, *, using: str, seconds: float = AFTER_LOCK_SECONDS) -> None:
        self._statement = statement
        self._using = using
        self._seconds = seconds
        self._since: dict[tuple[int, int, int], float] = {}  # by the keys of their leases
        self._keys_past_grace: set[tuple[int, int, int]] = set()
        self._was_away = False
        self._had_some = False  # when it was away: they are to be looked for again
        self._outages = 0  # since a look found nothing, or something whose grace was over
        self._all_until = 0.0  # what is found before then is left to its owner until then

    def note_outage(self) -> None:
        """Note that no owner could renew: the database was away, or their table locked. What is found has more time."""
        if not self._was_away and self._outages < MOST_OUTAGES:
            self._outages += 1
            self._had_some = bool(self._since or self._keys_past_grace)
            self._since, self._keys_past_grace = {}, set()
            self._was_away = True

    def over(self, given: dict[str, Any]) -> list[tuple[int, int, int]]:
        """Scan for expired leases, and return the keys of those whose grace period is over.

        Raises OperationalError if a table lock prevents renewals. That counts as an outage.
        """
        try:
            with patience(self._using), connections[self._using].cursor() as cursor:
                cursor.execute("LOCK TABLE django_pgqueue_job IN ROW EXCLUSIVE MODE")  # as a renewal does
                cursor.execute(self._statement, given)
                keys = cursor.fetchall()
        except OperationalError as error:
            if is_locked(error):
                self.note_outage()
            raise
        now = time.monotonic()
        self._had_some = False
        if self._was_away:
            self._all_until = now + AFTER_OUTAGE_SECONDS
            self._was_away = False
        found_at = max(now, self._all_until - self._seconds)
        found = {key: self._since.get(key, found_at) for key in keys if key not in self._keys_past_grace}
        self._since = {key: since for key, since in found.items() if now - since < self._seconds}
        over = [key for key in keys if key not in self._since]
        self._keys_past_grace = set(over)
        if over or not keys:
            self._outages = 0
        return over

    @property
    def next_in(self) -> float | None:
        """In how many seconds the next grace is over, or may be; None if there is none."""
        if not self._since:
            return self._seconds if self._had_some else None
        return max(min(self._since.values()) + self._seconds - time.monotonic(), 0.0)
