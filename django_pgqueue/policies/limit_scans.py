"""Scan the limit keys, to find the blocked jobs that nothing else unblocks and the rows that nothing uses.

The maintenance thread runs these scans. They change no job: `policies.limits` unblocks the keys that they report.
"""

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from django.db.models import Max

from ..db.sql import fetch_all
from ..models import Job
from .limits import (
    ACTIVE_JOB_KEY,
    BLOCKED_JOB_KEY,
    IS_LIMIT_PAUSED,
    LIMIT_CAPACITY,
    SECONDS_SINCE_REFILL,
    update_limit_settings_from_jobs,
)
from .pacing import ScanPace

# The next keys with blocked jobs. A loose index scan of pgqueue_job_blocked, with one probe per key and no
# locks.
BLOCKED_KEYS = f"""
    WITH RECURSIVE keys AS (
        (SELECT j.limit_key AS key, 1 AS n FROM django_pgqueue_job AS j
         WHERE {BLOCKED_JOB_KEY} >= %(after)s ORDER BY j.limit_key LIMIT 1)
        UNION ALL
        SELECT (SELECT j.limit_key FROM django_pgqueue_job AS j
                WHERE {BLOCKED_JOB_KEY} > keys.key ORDER BY j.limit_key LIMIT 1), n + 1
        FROM keys WHERE keys.key IS NOT NULL AND n < %(limit)s
    )
    SELECT key FROM keys WHERE key IS NOT NULL
"""


def get_limit_keys_with_blocked_jobs(*, after: str = "", limit: int, using: str) -> list[str]:
    """Return the keys of the concurrency or rate limits that have blocked jobs, in sorted order.

    At most `limit` keys are returned, starting at the key `after` (inclusive).
    """
    return [key for (key,) in fetch_all(BLOCKED_KEYS, {"after": after, "limit": limit}, using)]


# The seconds until a key of `capacity` can unblock a job, or NULL if it waits for more than a token.
_DELAY = "CASE WHEN unblock_count > 0 THEN 0 WHEN max_new_ready > 0 THEN GREATEST(1 - tokens, 0) / rate END::float8"

# The keys that will have capacity for a blocked job of the given queues in at most `within` seconds, with the
# delay. Assumes that no other job uses the capacity. Reads pgqueue_job_blocked up to the first match, without
# locks.
CAPACITY_DELAYS = f"""
    WITH {LIMIT_CAPACITY}, soon AS (SELECT key, {_DELAY} AS seconds FROM capacity)
    SELECT key, seconds FROM soon WHERE seconds <= %(within)s AND EXISTS (
        SELECT FROM django_pgqueue_job AS j WHERE {BLOCKED_JOB_KEY} = soon.key
          AND (%(queues)s::text[] IS NULL OR j.queue = ANY (%(queues)s::text[]))
          AND j.queue <> ALL (%(excluded)s::text[]))
"""


def scan_limits_for_capacity(
    *, within: float, queues: Sequence[str] | None, excluded: Sequence[str], using: str
) -> dict[str, float]:
    """Update the stored limits, and calculate how soon they will let a blocked job in these queues run.

    Return a mapping from each limit's key to the wait in seconds, omitting waits longer than `within`. If
    there are many limits, only some of them are returned. `queues=None` selects all queues except `excluded`.
    """
    scanner = BlockedJobScanner(using=using, on_capacity=lambda _: None)
    params = {"within": within, "queues": queues, "excluded": excluded}
    while keys := scanner.fetch_next_limit_keys():
        if delays := dict(fetch_all(CAPACITY_DELAYS, {"keys": keys, **params}, using)):
            return delays
        if not scanner.after:
            break
    return {}


PAGE_SIZE = 500
# The pauses after a page with and without free capacity. The second is longer, because many keys may stay
# full.
PAUSE_SECONDS = 0.05
FULL_PAUSE_SECONDS = 0.2
REST_SECONDS = 5.0  # The pause between pages outside a fast pass.

# The delay of each given key that has blocked jobs. It is also 0 if reservations keep the bucket from refilling
# although their jobs are no longer ready. Takes no locks, so UNBLOCK_JOBS checks again.
KEY_DELAYS = f"""
    WITH {LIMIT_CAPACITY}
    SELECT key, CASE WHEN rate IS NOT NULL AND reserved_tokens > ready THEN 0 ELSE {_DELAY} END FROM capacity
    WHERE EXISTS (SELECT FROM django_pgqueue_job AS j WHERE {BLOCKED_JOB_KEY} = capacity.key OFFSET 0)
"""

MAX_SCANNED_NEW_JOBS = 10_000
# A job's transaction can commit after jobs with higher IDs, so each search for new jobs repeats this many IDs.
LATE_COMMIT_IDS = 1_000

# The keys that block the newest jobs after the given ID, each with the highest such ID. Reads the end of the primary
# key, without locks.
NEWEST_BLOCKED_KEYS = f"""
    SELECT j.limit_key, max(j.id) FROM (
        SELECT id, state, awaits_prerequisites, limit_key FROM django_pgqueue_job WHERE id > %(after)s
        ORDER BY id DESC LIMIT {MAX_SCANNED_NEW_JOBS}) AS j
    WHERE {BLOCKED_JOB_KEY} IS NOT NULL GROUP BY 1 ORDER BY 2 DESC LIMIT %(limit)s
"""


@dataclass(slots=True, kw_only=True)
class BlockedJobScanner:
    """Finds jobs that are still blocked although their concurrency or rate limit has free capacity.

    This can happen when a limit is new or a worker has crashed. The limits are scanned one page at a time,
    and `on_capacity` is called with the keys of those that have capacity. If there are several pages, the keys of
    new jobs come before each page, so that a job whose notification was dropped does not wait for a whole scan.

    Outside a fast pass, the scan rests between its pages, and checks only the keys that it knows to be *due*. A key
    that lacks only a token is due when the token is. Any other key with blocked jobs is always due.
    """

    using: str
    on_capacity: Callable[[Sequence[str]], object]
    page_size: int = PAGE_SIZE
    after: str = ""
    found_capacity: bool = False  # Refers to the latest page.
    pace: ScanPace = field(default_factory=ScanPace)
    _due_at: dict[str, float] = field(default_factory=dict)  # Monotonic times.
    _due_by: float = 0.0  # When the current round of checks of due keys began.
    _has_more_due_keys: bool = False
    _next_page_at: float = 0.0
    _has_several_pages: bool = False
    _last_job_id: int = 0  # The highest ID at the last search for new jobs.
    _newest_job_ids: dict[str, int] = field(default_factory=dict)  # The last result of NEWEST_BLOCKED_KEYS.

    def run_once(self) -> int:
        """Check the next batch of limits, and return how many of them could run a blocked job now."""
        keys: list[str] = []
        if self._has_several_pages:
            keys = self._fetch_keys_of_new_jobs()
        else:
            self.pace.hurry()
        if self.pace.accept_request(is_first_page=not self.after):
            self.after = ""
        now, is_first_page, reads_all = time.monotonic(), not self.after, self.pace.is_fast
        if reads_all and is_first_page:
            self._due_at = {}
        if not self._has_more_due_keys:
            self._due_by = now
        due = [] if reads_all else [key for key, at in self._due_at.items() if at <= self._due_by]
        self._has_more_due_keys = len(due) > self.page_size
        if reads_all or now >= self._next_page_at:
            keys += self.fetch_next_limit_keys()
            self._has_several_pages = bool(self.after) or not is_first_page
            self._next_page_at = now + REST_SECONDS
            if not self.after:
                self.pace.end_pass()
        return self._report_capacity(keys + due[: self.page_size])

    def _fetch_keys_of_new_jobs(self) -> list[str]:
        """Fetch the keys that have received a blocked job since the last call, and update their stored settings."""
        last_id = Job.objects.using(self.using).aggregate(last=Max("pk", default=0))["last"]
        params = {"after": min(self._last_job_id, last_id) - LATE_COMMIT_IDS, "limit": self.page_size}
        newest = dict(fetch_all(NEWEST_BLOCKED_KEYS, params, self.using))
        keys = sorted(key for key, job_id in newest.items() if job_id != self._newest_job_ids.get(key))
        update_limit_settings_from_jobs(keys, using=self.using)
        new_key_count = sum(job_id > self._last_job_id for job_id in newest.values())
        if new_key_count == self.page_size or last_id - self._last_job_id > MAX_SCANNED_NEW_JOBS:
            self.pace.hurry()  # The search has not reached all the new jobs.
        self._last_job_id, self._newest_job_ids = last_id, newest
        return keys

    def _report_capacity(self, keys: Sequence[str]) -> int:
        delays = dict(fetch_all(KEY_DELAYS, {"keys": keys}, self.using)) if keys else {}
        for key in keys:
            self._due_at.pop(key, None)
        self._due_at.update({key: time.monotonic() + (seconds or 0.0) for key, seconds in delays.items()})
        available_keys = [key for key, seconds in delays.items() if seconds == 0]
        self.found_capacity = bool(available_keys)
        if available_keys:
            self.on_capacity(available_keys)
        return len(available_keys)

    def fetch_next_limit_keys(self) -> list[str]:
        """Fetch the keys of the next page of concurrency or rate limits that have blocked jobs.

        The stored settings of these limits are also updated, so that the caller checks current values. After
        the last page, the scan starts again from the beginning.
        """
        keys = get_limit_keys_with_blocked_jobs(after=self.after, limit=self.page_size, using=self.using)
        self.after = keys[-1] if len(keys) == self.page_size else ""
        if keys:
            update_limit_settings_from_jobs(keys, using=self.using)
        return keys

    def get_seconds_until_next_run(self) -> float | None:
        """Return the seconds until the next batch of limits is due, or None if it can wait for the next poll."""
        if not ((self.after and self.pace.is_fast) or self._has_more_due_keys):
            return None
        return PAUSE_SECONDS if self.found_capacity else FULL_PAUSE_SECONDS

    @property
    def may_rest(self) -> bool:
        """Whether no key needs a check during a rest."""
        next_due_at = min(self._due_at.values(), default=math.inf)
        return not self.pace.is_fast and next_due_at > time.monotonic() + REST_SECONDS


# Delete unused limit rows from one page of the primary key. A row is unused if it has no jobs and a full
# token bucket, so that a new row would be equivalent. Rows with overrides or a pause are kept, as are recent rows,
# which operators may be inspecting. A refilled_at in the future is reset, or setting the clock back would
# stall the refill. Returns the number of deleted rows, the page's last key and its size.
PRUNE_LIMITS = f"""
    WITH page AS MATERIALIZED (
        SELECT key FROM django_pgqueue_limitstate WHERE key >= %(after)s ORDER BY key LIMIT %(limit)s
    ), idle AS MATERIALIZED (
        SELECT l.key FROM django_pgqueue_limitstate AS l
        WHERE l.key = ANY (ARRAY(SELECT key FROM page))
          AND l.refilled_at < statement_timestamp() - interval '1 hour' AND ({IS_LIMIT_PAUSED}) IS NOT TRUE
          AND l.concurrency_override IS NULL AND l.rate_override IS NULL AND l.burst_override IS NULL
          AND (l.rate IS NULL
               OR l.tokens + l.rate * {SECONDS_SINCE_REFILL} >= COALESCE(l.burst, 1))
          AND NOT EXISTS (SELECT FROM django_pgqueue_job AS j WHERE {BLOCKED_JOB_KEY} = l.key)
          AND NOT EXISTS (SELECT FROM django_pgqueue_job AS j WHERE {ACTIVE_JOB_KEY} = l.key)
        ORDER BY l.key FOR UPDATE SKIP LOCKED
    ), ahead AS MATERIALIZED (
        SELECT l.key FROM django_pgqueue_limitstate AS l
        WHERE l.key = ANY (ARRAY(SELECT key FROM page)) AND l.refilled_at > statement_timestamp() + interval '1 second'
        ORDER BY l.key FOR NO KEY UPDATE SKIP LOCKED
    ), clock_reset AS (
        UPDATE django_pgqueue_limitstate SET refilled_at = statement_timestamp()
        WHERE key = ANY (ARRAY(SELECT key FROM ahead))
    ), gone AS (DELETE FROM django_pgqueue_limitstate WHERE key = ANY (ARRAY(SELECT key FROM idle)) RETURNING key)
    SELECT (SELECT count(*) FROM gone), max(key), count(*) FROM page
"""


@dataclass(slots=True, kw_only=True)
class LimitStatePruner:
    """Deletes the database rows of concurrency and rate limits that are no longer in use."""

    using: str
    page_size: int = PAGE_SIZE
    after: str = field(default="")

    def run_once(self) -> int:
        """Delete one batch of unused concurrency and rate limit rows, and return the number deleted."""
        ((deleted, last, size),) = fetch_all(
            PRUNE_LIMITS, {"after": self.after, "limit": self.page_size}, self.using
        )
        self.after = last if size == self.page_size else ""
        return int(deleted)
