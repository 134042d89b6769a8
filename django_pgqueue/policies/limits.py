"""How many jobs of one key are in hand, or start per time: only admission makes a blocked job ready."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from django.db import DatabaseError, connections

from ..connections import patience
from ..faults import is_locked
from ..lease import Position
from ..sql import admitting as statements

# Keys in one transaction, so that it stays short.
MOST_KEYS = 100
PAGE = 500
# Between two pages, after one with room and one without: many keys may be full for long.
PAUSE_SECONDS = 0.05
FULL_PAUSE_SECONDS = 0.2


class Admission(NamedTuple):
    """What became of the keys that were asked.

    `jobs` are the admitted ones, each its queue and position; `again_in` says in how many seconds to ask a key again;
    `locked` keys are somebody else's at the moment, who may not see what their caller has done; `unknown` ones have no
    rule yet: see `write_rules`. Of the `unclaimed` ones as many jobs are ready as may come at once: there is room as
    soon as somebody claims one.
    """

    jobs: list[tuple[str, Position]]
    again_in: dict[str, float]
    locked: list[str]
    unknown: list[str]
    unclaimed: tuple[str, ...] = ()


def admit(keys: Sequence[str], *, using: str) -> Admission:
    """Make the best blocked jobs of these keys ready, as far as there is room, in the caller's transaction.

    That must be in READ COMMITTED. At most MOST_KEYS. Whoever drops a key that was locked may leave it standing still.
    """
    had = dict(_ask(statements.LOCK, {"keys": list(keys)}, using))
    acquired_keys = [key for key, is_mine in had.items() if is_mine]
    admitted = _ask(statements.ADMIT, {"keys": acquired_keys}, using) if acquired_keys else []
    jobs: list[tuple[str, Position]] = []
    again_in: dict[str, float] = {}
    unclaimed: list[str] = []
    for key, seconds, queue, priority, job_id in admitted:
        if job_id is not None:
            jobs.append((queue, (priority, job_id)))
        elif seconds == 0:
            unclaimed.append(key)
            continue
        if seconds is not None:
            again_in[key] = seconds
    return Admission(
        jobs=jobs,
        again_in=again_in,
        locked=[key for key, is_mine in had.items() if not is_mine],
        unknown=[key for key in keys if key not in had],
        unclaimed=tuple(unclaimed),
    )


def blocked_keys(*, after: str = "", limit: int, using: str) -> list[str]:
    """Return keys with blocked jobs in their order, from `after` on."""
    return [row[0] for row in _ask(statements.BLOCKED_KEYS, {"after": after, "limit": limit}, using)]


def write_rules(keys: Sequence[str], *, using: str) -> list[str]:
    """Write the rules of these keys as the newest of their blocked jobs has them; not in a transaction of the caller's.

    Returns those keys without a rule that somebody else is just making, in a transaction that may be open for long:
    they hold up none of the others.
    """
    try:
        with patience(using), connections[using].cursor() as cursor:
            cursor.execute(statements.WRITE_RULES, {"keys": list(keys)})
    except DatabaseError as error:
        if not is_locked(error):
            raise
        if len(keys) == 1:
            return list(keys)
        middle = len(keys) // 2
        return write_rules(keys[:middle], using=using) + write_rules(keys[middle:], using=using)
    return []


def room_soon(
    *, within: float, queues: Sequence[str] | None, excluded: Sequence[str], using: str
) -> dict[str, float]:
    """Return limits that will let a blocked job of these queues in, and in how many seconds, `within` at most.

    Those of the first page of keys that has any; none if there is none. `queues`: None for all but the `excluded`.
    """
    sweep = Sweep(using=using, found=lambda _: None)
    given = {"within": within, "queues": queues, "excluded": excluded}
    while keys := sweep.next_page():
        if soon := dict(_ask(statements.ROOM_SOON, {"keys": keys, **given}, using)):
            return soon
        if not sweep.after:
            break
    return {}


def _ask(statement: str, given: Mapping[str, Any], using: str) -> list[Any]:
    with connections[using].cursor() as cursor:
        cursor.execute(statement, given)
        return list(cursor.fetchall())


@dataclass(slots=True, kw_only=True)
class Sweep:
    """Walks the keys with blocked jobs, a page at a time: finds new ones, and those that a crash has left.

    `found` is told the keys that have room.
    """

    using: str
    found: Callable[[Sequence[str]], object]
    page: int = PAGE
    after: str = ""
    has_found: bool = False  # in the last page

    def run_once(self) -> int:
        """Look at one page; return how many of its keys have room."""
        self.has_found = False
        keys = self.next_page()
        if not keys:
            return 0
        with_room = [row[0] for row in _ask(statements.WITH_ROOM, {"keys": keys}, self.using)]
        if with_room:
            self.has_found = True
            self.found(with_room)
        return len(with_room)

    def next_page(self) -> list[str]:
        """Go on by a page; return its keys, whose rules are written. `after` is empty after the last one."""
        keys = blocked_keys(after=self.after, limit=self.page, using=self.using)
        self.after = keys[-1] if len(keys) == self.page else ""
        if keys:
            write_rules(keys, using=self.using)
        return keys

    def next_in(self) -> float | None:
        """Return in how many seconds to go on; None at the end of the walk: hints tell of new jobs."""
        if not self.after:
            return None
        return PAUSE_SECONDS if self.has_found else FULL_PAUSE_SECONDS


@dataclass(slots=True, kw_only=True)
class PruneLimits:
    """Walks the rules of all keys, a page at a time, and deletes those that nobody needs."""

    using: str
    page: int = PAGE
    after: str = field(default="")

    def run_once(self) -> int:
        """Look at one page; return how many rules were deleted."""
        ((deleted, last, size),) = _ask(
            statements.PRUNE_LIMITS, {"after": self.after, "limit": self.page}, self.using
        )
        self.after = last if size == self.page else ""
        return int(deleted)
