"""Delete old events, rejections, revocations and answers, a page at a time, and the rows of dead workers."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any

from django.db import DatabaseError, connections

from ..constants import ALL_QUEUES, EXTERNAL_ATTEMPT_HEADER, State
from ..db.connections import atomic_with_short_lock_timeout
from ..db.errors import RowErrorBackoff, is_lock_timeout, is_transient_error
from ..db.sql import fetch_all
from ..jobs.answers import MAX_EARLINESS
from ..models import Answer, Event, Rejection
from ..models.revocation import REVOCATION_PERIOD, Revocation
from .prune import (
    FOREVER,
    JOIN_WORKFLOW_JOBS,
    MIN_INTERVAL_SECONDS,
    PAGE_CONDITION,
    PAGE_SIZE,
    ROW_BACKOFF_SECONDS,
    RetentionRule,
    prune_page_of_rows,
)

# Delete old history records from one page in primary key order, except those that {exclusion} keeps. IDs
# follow creation time closely enough, and an index on the time would slow every insert. Only old rows are
# locked, with SKIP LOCKED. They are found by ctid, which is stable within the statement and saves a third of
# the buffer reads. Returns the first four columns of PagePruneResult.
PRUNE_RECORDS = f"""
    WITH page AS MATERIALIZED (
        SELECT ctid AS place, id, created_at < statement_timestamp() - %(keep)s::interval AS is_old FROM {{records}}
        {PAGE_CONDITION} ORDER BY id LIMIT %(limit)s
    ), prunable AS MATERIALIZED (
        SELECT ctid AS place FROM {{records}} AS r WHERE ctid = ANY (ARRAY(
            SELECT place FROM page WHERE is_old AND NOT id = ANY (%(skipped_ids)s::bigint[]))) {{exclusion}}
        FOR UPDATE SKIP LOCKED
    ), gone AS (DELETE FROM {{records}} WHERE ctid = ANY (ARRAY(SELECT place FROM prunable)) RETURNING id)
    SELECT (SELECT count(*) FROM gone), max(id), count(*), bool_and(is_old) FROM page
"""
# Workers read two kinds of event while their job is unfinished. The latest postponement brings the job back and ends
# its grace period. A retry tells an email or a Celery task to discard the results of its earlier run. OFFSET 0 forces
# one lookup per event, by the job's primary key and pgqueue_event_job.
_KEEP_NEEDED_EVENTS = """AND (r.kind NOT IN ('unknown_task', 'retried')
    OR NOT EXISTS (SELECT FROM django_pgqueue_job AS j WHERE j.id = r.job_id AND j.finished_at IS NULL OFFSET 0)
    OR r.kind = 'unknown_task'
       AND EXISTS (SELECT FROM django_pgqueue_event AS e WHERE e.job_id = r.job_id AND e.id > r.id OFFSET 0))"""
# The earliest time from which a job that is not done accepts answers, by the rule in `jobs.answers`. Those jobs are
# read through the partial indexes, and only if the page has an old unclaimed answer.
FIND_EARLIEST_ENQUEUE = f"""SELECT CASE WHEN EXISTS (
    SELECT FROM (SELECT job_id, created_at FROM django_pgqueue_answer {PAGE_CONDITION} ORDER BY id LIMIT %(limit)s) AS r
    WHERE job_id IS NULL AND created_at < statement_timestamp() - %(keep)s::interval
) THEN (
    WITH undone AS MATERIALIZED (
        SELECT workflow_id, LEAST(enqueued_at, CASE WHEN headers ? '{EXTERNAL_ATTEMPT_HEADER}'
                                                    THEN (payload ->> 'first_enqueued_at')::timestamptz END) AS at
        FROM django_pgqueue_job
        WHERE state = 'scheduled' OR state = 'ready' OR state = 'running' OR state IN ('failed', 'cancelled')
           OR state = 'blocked' AND awaits_prerequisites IS NOT NULL
           OR state = 'blocked' AND awaits_prerequisites IS NULL AND limit_key IS NOT NULL)
    SELECT LEAST(statement_timestamp(), (SELECT min(at) FROM undone), min(j.enqueued_at))
    FROM (SELECT DISTINCT workflow_id AS id FROM undone) AS first {JOIN_WORKFLOW_JOBS}) END"""
# A retry must see the same answer or timeout, and a repeated webhook must get the first answer. An unclaimed answer
# stays while a job that is not done could accept it.
_KEEP_NEEDED_ANSWERS = f"""AND (r.sent_at < statement_timestamp() - %(keep)s::interval) IS NOT FALSE
    AND CASE WHEN r.job_id IS NOT NULL THEN NOT EXISTS (SELECT FROM django_pgqueue_job WHERE id = r.job_id OFFSET 0)
    ELSE r.created_at + '{MAX_EARLINESS.total_seconds()} s' < %(earliest)s::timestamptz END"""
_KEEP_NEEDED = {Event: _KEEP_NEEDED_EVENTS, Answer: _KEEP_NEEDED_ANSWERS}


@dataclass(slots=True, kw_only=True)
class HistoryRecordPruner:
    """Delete job history rows (`Event`, `Rejection`, `Revocation` or `Answer`) that are older than the duration `keep`.

    The table is scanned in ID order until newer rows are reached. Old rows are deleted even if their job is
    unfinished, except a retry, a current postponement or an answer. If `keep` is None, nothing is deleted. Several
    workers can prune at the same time.
    """

    records: type[Event | Rejection | Revocation | Answer]
    using: str
    keep: timedelta | None
    page: int = PAGE_SIZE
    after: int = 0
    wait: bool = False  # Whether to wait for locks.
    row_errors: RowErrorBackoff[int] = field(
        default_factory=lambda: RowErrorBackoff(
            "The job history record with id %s cannot be pruned", delay=ROW_BACKOFF_SECONDS
        )
    )
    _earliest_enqueue: datetime | None = field(default=None, init=False)  # Read at most once in each scan.

    def run_once(self) -> int:
        """Delete the next batch of old job history rows, and return the number deleted."""
        if self.keep is None:
            return 0
        params: dict[str, Any] = {"after": self.after, "limit": self.page, "keep": self.keep}
        if self.records is Answer and not (self.is_scanning and self._earliest_enqueue):
            self._earliest_enqueue = self._find_earliest_enqueue(params)
        params["earliest"] = self._earliest_enqueue
        table = self.records._meta.db_table
        statement = PRUNE_RECORDS.format(records=table, exclusion=_KEEP_NEEDED.get(self.records, ""))
        page = prune_page_of_rows(
            params, statement, table=table, row_errors=self.row_errors, using=self.using, wait=self.wait
        )
        self.after = page.last_id or 0 if page.size == self.page and page.all_old else 0
        return page.deleted

    def count(self) -> int:
        """Return how many rows a whole scan would delete."""
        statement = f"""SELECT count(*) FROM {self.records._meta.db_table} AS r
            WHERE created_at < statement_timestamp() - %(keep)s::interval {_KEEP_NEEDED.get(self.records, "")}"""
        params: dict[str, Any] = {"after": 0, "limit": None, "keep": self.keep}
        params["earliest"] = self._find_earliest_enqueue(params) if self.records is Answer else None
        return int(fetch_all(statement, params, self.using)[0][0])

    def _find_earliest_enqueue(self, params: dict[str, Any]) -> Any:
        with atomic_with_short_lock_timeout(self.using, wait=self.wait):
            return fetch_all(FIND_EARLIEST_ENQUEUE, params, self.using)[0][0]

    def get_seconds_until_next_run(self) -> float | None:
        """Return a short delay during a scan, so that a page of rows that must stay does not hold up later ones."""
        return MIN_INTERVAL_SECONDS if self.is_scanning else None

    @property
    def is_scanning(self) -> bool:
        """Whether pruning is partway through the table, so that more old rows may remain to be deleted."""
        return self.after > 0


# The table is small, so this needs no index.
PRUNE_WORKERS = """
    DELETE FROM django_pgqueue_worker
    WHERE seen_at + COALESCE(max_silence, '0') < statement_timestamp() - interval '1 day'
"""
# The rows of `admin.submissions` stay, so that no form acts twice. Uses pgqueue_event_job.
ERASE_FORM_TEXT = """UPDATE django_pgqueue_event SET note = ''
    WHERE job_id < 0 AND note <> '' AND created_at < statement_timestamp() - interval '1 hour'"""


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadWorkerPruner:
    """Delete the rows of workers whose last lease ended a day ago. Also erase the text of old admin forms."""

    using: str

    def run_once(self) -> int:
        """Delete the rows and return their number. Lock timeouts and errors from triggers are ignored."""
        try:
            with atomic_with_short_lock_timeout(self.using), connections[self.using].cursor() as cursor:
                cursor.execute(ERASE_FORM_TEXT)
                cursor.execute(PRUNE_WORKERS)
                return int(cursor.rowcount)
        except DatabaseError as error:
            if is_transient_error(error) and not is_lock_timeout(error):
                raise
            return 0


def get_history_retention_period(rules: Sequence[RetentionRule]) -> timedelta | None:
    """Return how long to keep job history rows (`Event` and `Rejection`), or None to keep them forever.

    The period equals the longest retention period configured for failed jobs.
    """
    longest = max(rule.keep for rule in rules if rule.state == State.FAILED)
    return None if longest >= FOREVER else longest


def build_history_pruners(
    rules: Sequence[RetentionRule], *, using: str, wait: bool = False
) -> list[HistoryRecordPruner]:
    """Return the pruners of events, rejections, revocations and answers, in that order."""
    keep = get_history_retention_period(rules)
    keep_revocations = None if keep is None else max(keep, REVOCATION_PERIOD)
    # An answer stays while its job exists, so a queue or a backend that keeps its own jobs longer needs nothing more.
    defaults = [rule.keep for rule in rules if (rule.queue, rule.state) == (ALL_QUEUES, State.FAILED)]
    keep_answers = max((each for each in defaults if each < FOREVER), default=None)
    periods = ((Event, keep), (Rejection, keep), (Revocation, keep_revocations), (Answer, keep_answers))
    return [HistoryRecordPruner(records=model, using=using, keep=each, wait=wait) for model, each in periods]
