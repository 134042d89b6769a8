"""Enforce concurrency and rate limits by deciding which blocked jobs become ready.

The worker loop tracks the keys to check in `Admitting`. Maintenance scans for any that were missed.

Unblocking takes two statements, `LOCK` and `ADMIT`, in one READ COMMITTED transaction. The second sees
everything that the previous holder of the lock committed. A single statement or a transaction-wide snapshot
could exceed the limit.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import Any, NamedTuple

from django.db import DatabaseError, connections, transaction

from ..db.connections import atomic_with_lock_timeout
from ..db.errors import bisect_on_error, first_line, is_lock_timeout
from ..db.sql import fetch_all
from ..jobs.lease import QueuePosition
from ..jobs.outcomes import AttemptOutcome
from ..log import log_extra, logger

# Keys in one transaction, so that it stays short.
MOST_KEYS = 100


class Admission(NamedTuple):
    """What became of the keys that were asked.

    `jobs` are the admitted ones, each its queue and position; `again_in` says in how many seconds to ask a key again;
    `locked` keys are somebody else's at the moment, who may not see what their caller has done; `unknown` ones have no
    rule yet: see `write_rules`. Of the `unclaimed` ones as many jobs are ready as may come at once: there is room as
    soon as somebody claims one.
    """

    jobs: list[tuple[str, QueuePosition]]
    again_in: dict[str, float]
    locked: list[str]
    unknown: list[str]
    unclaimed: tuple[str, ...] = ()


# Takes the keys that nobody else has, in their order, until the commit; says of each that has a rule whether it was
# had: one that only an operator has met says nothing of what its jobs will bring. Raw for the lock beside its answer.
# Primary key.
LOCK = """
    WITH mine AS MATERIALIZED (
        SELECT key FROM django_pgqueue_limitstate WHERE key = ANY (%(keys)s::text[])
        ORDER BY key FOR NO KEY UPDATE SKIP LOCKED
    )
    SELECT l.key, l.key = ANY (ARRAY(SELECT key FROM mine)) FROM django_pgqueue_limitstate AS l
    WHERE l.key = ANY (%(keys)s::text[]) AND num_nonnulls(l.job_id, l.concurrency, l.rate) > 0
"""

# At most so many jobs of a key are admitted at once; whoever finds so many asks again.
MOST_ADMITTED = 1000
BLOCKED = "j.state = 'blocked' AND j.awaits_prerequisites IS NULL AND j.limit_key"

IN_HAND = "j.state IN ('ready', 'running') AND j.limit_key"

_ELAPSED = "GREATEST(extract(epoch FROM statement_timestamp() - l.refilled_at), 0)"

# The rules of the given keys, an operator's numbers first, and their tokens now. Without a concurrency at most the
# burst waits as ready. LEAST passes NULL over, which stands for "no such limit".
RULE = f"""
    rule AS MATERIALIZED (
        SELECT l.key, r.concurrency, r.rate, r.burst, COALESCE(r.concurrency, r.burst) AS places,
               LEAST(r.burst, l.tokens + r.rate * {_ELAPSED}) AS tokens
        FROM django_pgqueue_limitstate AS l
        CROSS JOIN LATERAL (SELECT COALESCE(l.concurrency_override, l.concurrency), COALESCE(l.rate_override, l.rate),
                                   COALESCE(l.burst_override, l.burst, 1)) AS given (concurrency, rate, burst)
        CROSS JOIN LATERAL (SELECT given.concurrency, given.rate,
                                   CASE WHEN given.rate IS NOT NULL THEN given.burst END AS burst) AS r
        WHERE l.key = ANY (%(keys)s::text[])
    )
"""

# How many jobs of these keys may become ready. Those in hand are counted by pgqueue_job_limited, up to the limit.
_ROOM = f"""
    {RULE}, room AS MATERIALIZED (
        SELECT rule.key, rule.concurrency, rule.rate, rule.tokens, rule.places - held.count AS places,
               GREATEST(LEAST(rule.places - held.count, floor(rule.tokens + 0.000001), {MOST_ADMITTED}), 0)::int
                   AS count
        FROM rule CROSS JOIN LATERAL (
            SELECT count(*) FROM (
                SELECT FROM django_pgqueue_job AS j
                WHERE {IN_HAND} = rule.key AND (rule.concurrency IS NOT NULL OR j.state = 'ready')
                LIMIT LEAST(GREATEST(rule.places, 0), 1000000000)::bigint) AS counted
        ) AS held
    )
"""

# Makes the best blocked jobs of the keys that LOCK has taken ready, and takes their tokens. A row for each of them, or
# one for a key without any; with when to ask the key again, in seconds: at its next token, or at once if there were too
# many, or if its burst is ready and not yet claimed. NULL: nobody is left, or a job in hand must end first, or somebody
# has locked those who could come. Index: pgqueue_job_blocked, in its order. Locks the jobs, SKIP LOCKED.
ADMIT = f"""
    WITH {_ROOM}, picked AS MATERIALIZED (
        SELECT best.id, room.key FROM room CROSS JOIN LATERAL (
            SELECT j.id FROM django_pgqueue_job AS j WHERE {BLOCKED} = room.key
            ORDER BY (-j.priority), j.id LIMIT room.count FOR UPDATE SKIP LOCKED) AS best
        WHERE room.count > 0
    ), spent AS (
        UPDATE django_pgqueue_limitstate AS l SET tokens = room.tokens - p.count, refilled_at = statement_timestamp()
        FROM (SELECT key, count(*) FROM picked GROUP BY key) AS p JOIN room ON room.key = p.key
        WHERE l.key = p.key AND room.rate IS NOT NULL
    ), admitted AS (
        UPDATE django_pgqueue_job AS j SET state = 'ready'
        WHERE j.id = ANY (ARRAY(SELECT id FROM picked)) AND j.state = 'blocked'
        RETURNING j.id, j.priority, j.queue, j.limit_key
    )
    SELECT room.key,
           CASE WHEN room.concurrency IS NOT NULL AND room.places <= room.count
                     OR room.count > 0 AND admitted.id IS NULL OR NOT EXISTS (
                         SELECT FROM django_pgqueue_job AS j WHERE {BLOCKED} = room.key OFFSET room.count) THEN NULL
                WHEN room.count = {MOST_ADMITTED} THEN 0
                WHEN room.rate > 0 THEN GREATEST(LEAST(1 - (room.tokens - room.count), 1), 0) / room.rate
           END::float8,
           admitted.queue, -admitted.priority, admitted.id
    FROM room LEFT JOIN admitted ON admitted.limit_key = room.key
"""


def admit(keys: Sequence[str], *, using: str) -> Admission:
    """Make the best blocked jobs of these keys ready, as far as there is room, in the caller's transaction.

    That must be in READ COMMITTED. At most MOST_KEYS. Whoever drops a key that was locked may leave it standing still.
    """
    had = dict(fetch_all(LOCK, {"keys": list(keys)}, using))
    acquired_keys = [key for key, is_mine in had.items() if is_mine]
    admitted = fetch_all(ADMIT, {"keys": acquired_keys}, using) if acquired_keys else []
    jobs: list[tuple[str, QueuePosition]] = []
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


# The next keys with blocked jobs: a loose index scan of pgqueue_job_blocked, one probe a key. No lock.
BLOCKED_KEYS = f"""
    WITH RECURSIVE keys AS (
        (SELECT j.limit_key AS key, 1 AS n FROM django_pgqueue_job AS j
         WHERE {BLOCKED} >= %(after)s ORDER BY j.limit_key LIMIT 1)
        UNION ALL
        SELECT (SELECT j.limit_key FROM django_pgqueue_job AS j
                WHERE {BLOCKED} > keys.key ORDER BY j.limit_key LIMIT 1), n + 1
        FROM keys WHERE keys.key IS NOT NULL AND n < %(limit)s
    )
    SELECT key FROM keys WHERE key IS NOT NULL
"""


def blocked_keys(*, after: str = "", limit: int, using: str) -> list[str]:
    """Return keys with blocked jobs in their order, from `after` on."""
    return [row[0] for row in fetch_all(BLOCKED_KEYS, {"after": after, "limit": limit}, using)]


# Writes the rules of the given keys as the newest of their blocked jobs has them: its id is found by one probe for each
# priority, and its time tells where ids have begun anew (TRUNCATE, a restore). Autocommit, and never in anybody's
# transaction: until that one's end nobody could enqueue into a new key. The LIMIT keeps the planner from reading the
# table. Locks only rows that change, in key order; SKIP LOCKED, for an exchange or an operator may have them.
WRITE_RULES = f"""
    WITH newest AS MATERIALIZED (
        SELECT k.key, b.id, b.limit_concurrency AS concurrency, b.limit_rate AS rate, b.limit_burst AS burst,
               l.key IS NULL AS is_new
        FROM unnest(%(keys)s::text[]) AS k (key)
        CROSS JOIN LATERAL (SELECT j.* FROM django_pgqueue_job AS j WHERE j.id = (
            WITH RECURSIVE last AS (
                (SELECT -j.priority AS priority, j.id FROM django_pgqueue_job AS j WHERE {BLOCKED} = k.key
                 ORDER BY (-j.priority) DESC, j.id DESC LIMIT 1)
                UNION ALL
                SELECT next.priority, next.id FROM last CROSS JOIN LATERAL (
                    SELECT -j.priority AS priority, j.id FROM django_pgqueue_job AS j
                    WHERE {BLOCKED} = k.key AND (-j.priority) < last.priority
                    ORDER BY (-j.priority) DESC, j.id DESC LIMIT 1) AS next
            )
            SELECT max(id) FROM last) LIMIT 1) AS b
        LEFT JOIN django_pgqueue_limitstate AS l ON l.key = k.key
        WHERE l.key IS NULL OR (COALESCE(l.job_id, 0) < b.id OR l.rule_changed_at < b.enqueued_at)
              AND (l.concurrency, l.rate, l.burst) IS DISTINCT FROM (b.limit_concurrency, b.limit_rate, b.limit_burst)
    ), free AS MATERIALIZED (
        SELECT l.key FROM django_pgqueue_limitstate AS l
        WHERE l.key = ANY (ARRAY(SELECT key FROM newest WHERE NOT is_new))
        ORDER BY l.key FOR NO KEY UPDATE SKIP LOCKED
    ), changed AS (
        UPDATE django_pgqueue_limitstate AS l
        SET concurrency = newest.concurrency, rate = newest.rate, burst = newest.burst, job_id = newest.id,
            rule_changed_at = statement_timestamp()
        FROM newest WHERE l.key = ANY (ARRAY(SELECT key FROM free)) AND newest.key = l.key
    )
    INSERT INTO django_pgqueue_limitstate (key, concurrency, rate, burst, tokens, job_id)
    SELECT key, concurrency, rate, burst, COALESCE(burst, 0), id FROM newest WHERE is_new ORDER BY key
    ON CONFLICT (key) DO NOTHING
"""


def write_rules(keys: Sequence[str], *, using: str) -> list[str]:
    """Copy each key's limit from its newest blocked job. Call this outside any transaction.

    Return the keys that were skipped because another open transaction is creating their row.
    """
    locked_keys: list[str] = []

    def write(batch: Sequence[str]) -> None:
        with atomic_with_lock_timeout(using), connections[using].cursor() as cursor:
            cursor.execute(WRITE_RULES, {"keys": list(batch)})

    bisect_on_error(write, keys, lambda key, error: locked_keys.append(key), split_on=is_lock_timeout)
    return locked_keys


# Which of the given keys will have room within so many seconds if nobody else comes, and in how many, for a blocked job
# of the given queues: pgqueue_job_blocked is read up to the first one. No lock.
ROOM_SOON = f"""
    WITH {_ROOM}, soon AS (
        SELECT key, CASE WHEN count > 0 THEN 0
                         WHEN places > 0 THEN GREATEST(1 - tokens, 0) / rate END::float8 AS seconds
        FROM room
    )
    SELECT key, seconds FROM soon WHERE seconds <= %(within)s AND EXISTS (
        SELECT FROM django_pgqueue_job AS j WHERE {BLOCKED} = soon.key
          AND (%(queues)s::text[] IS NULL OR j.queue = ANY (%(queues)s::text[]))
          AND j.queue <> ALL (%(excluded)s::text[]))
"""


def room_soon(
    *, within: float, queues: Sequence[str] | None, excluded: Sequence[str], using: str
) -> dict[str, float]:
    """Return limits that will let a blocked job of these queues in, and in how many seconds, `within` at most.

    Those of the first page of keys that has any; none if there is none. `queues`: None for all but the `excluded`.
    """
    sweep = Sweep(using=using, found=lambda _: None)
    given = {"within": within, "queues": queues, "excluded": excluded}
    while keys := sweep.next_page():
        if soon := dict(fetch_all(ROOM_SOON, {"keys": keys, **given}, using)):
            return soon
        if not sweep.after:
            break
    return {}


PAGE = 500
# Between two pages, after one with room and one without: many keys may be full for long.
PAUSE_SECONDS = 0.05
FULL_PAUSE_SECONDS = 0.2

# Which of the given keys have room. No lock: only ADMIT decides.
WITH_ROOM = f"WITH {_ROOM} SELECT key FROM room WHERE count > 0"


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
        with_room = [row[0] for row in fetch_all(WITH_ROOM, {"keys": keys}, self.using)]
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


# Deletes the rules of keys without jobs from one page of the primary key, once all their tokens are back: a new row
# says the same then. An operator's stay, and young ones, which people may be looking at. Where the clock was set back,
# tokens would not come until it is where it was: they are counted from now on. Returns how many were deleted, the last
# key of the page and its size.
PRUNE_LIMITS = f"""
    WITH page AS MATERIALIZED (
        SELECT key FROM django_pgqueue_limitstate WHERE key >= %(after)s ORDER BY key LIMIT %(limit)s
    ), idle AS MATERIALIZED (
        SELECT l.key FROM django_pgqueue_limitstate AS l
        WHERE l.key = ANY (ARRAY(SELECT key FROM page))
          AND l.refilled_at < statement_timestamp() - interval '1 hour'
          AND l.concurrency_override IS NULL AND l.rate_override IS NULL AND l.burst_override IS NULL
          AND (l.rate IS NULL
               OR l.tokens + l.rate * {_ELAPSED} >= COALESCE(l.burst, 1))
          AND NOT EXISTS (SELECT FROM django_pgqueue_job AS j WHERE {BLOCKED} = l.key)
          AND NOT EXISTS (SELECT FROM django_pgqueue_job AS j WHERE {IN_HAND} = l.key)
        ORDER BY l.key FOR UPDATE SKIP LOCKED
    ), ahead AS MATERIALIZED (
        SELECT l.key FROM django_pgqueue_limitstate AS l
        WHERE l.key = ANY (ARRAY(SELECT key FROM page)) AND l.refilled_at > statement_timestamp() + interval '1 second'
        ORDER BY l.key FOR NO KEY UPDATE SKIP LOCKED
    ), counted_anew AS (
        UPDATE django_pgqueue_limitstate SET refilled_at = statement_timestamp()
        WHERE key = ANY (ARRAY(SELECT key FROM ahead))
    ), gone AS (DELETE FROM django_pgqueue_limitstate WHERE key = ANY (ARRAY(SELECT key FROM idle)) RETURNING key)
    SELECT (SELECT count(*) FROM gone), max(key), count(*) FROM page
"""


@dataclass(slots=True, kw_only=True)
class PruneLimits:
    """Walks the rules of all keys, a page at a time, and deletes those that nobody needs."""

    using: str
    page: int = PAGE
    after: str = field(default="")

    def run_once(self) -> int:
        """Look at one page; return how many rules were deleted."""
        ((deleted, last, size),) = fetch_all(
            PRUNE_LIMITS, {"after": self.after, "limit": self.page}, self.using
        )
        self.after = last if size == self.page else ""
        return int(deleted)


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

    def due(self, endings: Sequence[AttemptOutcome]) -> list[str]:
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

        bisect_on_error(ask, keys, self._note_refused)

    def _note_refused(self, key: str, error: DatabaseError) -> None:
        logger.error(
            "Jobs with the limit %s cannot become ready: the database refuses it (%s). Trying again in %.0f s",
            *(key, first_line(error), REFUSED_SECONDS),
            extra=log_extra("unblock_failed"),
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
