"""Delete finished jobs, events and rejections that are older than their retention period.

Workers and the `pgqueue prune` command delete one page of rows at a time, and skip rows that the database
cannot delete. Each backend sets retention by state and queue. A job's failures and effects are deleted with
it.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, NamedTuple

from django.db import DatabaseError, connections

from ..conf import ALL_QUEUES, Options, backend_aliases, raw_options, read_options
from ..constants import FINISHED_STATES, State
from ..db.connections import atomic_with_lock_timeout
from ..db.errors import RowErrorBackoff, first_line, bisect_on_error, is_lock_timeout, is_outage
from ..log import log_extra, logger
from ..models import Event, Job, Rejection

PAGE_SIZE = 2000
MAX_PAGES_PER_RUN = 20
ROW_BACKOFF_SECONDS = 3600.0  # longer than a walk takes, or it would meet the same refused rows first each time
FULL_SCAN_INTERVAL_SECONDS = 3600.0
MIN_INTERVAL_SECONDS = 2.0
# A job may be deleted late by this share of the time for which it is kept.
MAX_DELAY_FRACTION = 1 / 15
JOB_TABLE = Job._meta.db_table


# Whoever waits for a job's end still reads its row, and so does a worker to whom the reply to its ending was lost: it
# asks for as long as it may believe in its lease, and a waiter looks once a second.
MIN_RETENTION = timedelta(seconds=10)
# Longer than any option may be.
FOREVER = timedelta(days=365_000)
# What a job that has not ended may become: the shortest time of all.
UNFINISHED = "live"

# One page of the primary key: what became of each job, and when it will have been kept long enough; of a live one the
# earliest time that can be. The rules are looked up once for each backend, queue and state of the page. No index on
# finished_at: it would cost every job more than this walk does.
_PAGE = "WHERE id > %(after)s"
_PAGE_WITH_DUE_TIMES = f"""
    WITH page AS MATERIALIZED (
        SELECT id, backend, queue, enqueued_at,
               CASE WHEN state IN ('done', 'failed', 'cancelled') THEN state ELSE 'live' END AS became,
               CASE WHEN state IN ('done', 'failed', 'cancelled') THEN finished_at
                    WHEN state = 'scheduled' THEN run_after ELSE statement_timestamp() END AS since
        FROM django_pgqueue_job {_PAGE} ORDER BY id LIMIT %(limit)s
    ), kept AS MATERIALIZED (
        SELECT backend, queue, became, (
            SELECT rule.keep
            FROM unnest(%(rule_backends)s::text[], %(rule_queues)s::text[], %(rule_states)s::text[],
                        %(rule_keeps)s::interval[]) AS rule (backend, queue, state, keep)
            WHERE rule.backend IN (met.backend, '') AND rule.queue IN (met.queue, '*') AND rule.state = met.became
            ORDER BY rule.backend = '', rule.queue = '*' LIMIT 1) AS keep
        FROM (SELECT DISTINCT backend, queue, became FROM page) AS met
    ), aged AS MATERIALIZED (
        SELECT id, queue, became, since + keep AS due FROM page JOIN kept USING (backend, queue, became)
    )"""
_PAST_RETENTION = "became <> 'live' AND due < statement_timestamp()"
# By a job that is not over, or may be retried and then miss the result.
_IS_NOT_NEEDED = """NOT EXISTS (
              SELECT FROM django_pgqueue_prerequisite AS p JOIN django_pgqueue_job AS d ON d.id = p.job_id
              WHERE p.depends_on_id = j.id AND d.state <> 'done'
                AND (j.{} = 'done' OR d.state NOT IN ('failed', 'cancelled')))"""

# Deletes what has been kept long enough, with its records, from such a page. Locks only doomed rows, SKIP LOCKED, in id
# order; then deletes them by their places, which spares going down the index once more for each. Returns how many were
# deleted, the last id of the page and its size, whether all of it was enqueued long ago, and whether more of it will be
# due within `soon`. {spared} is empty, or says which jobs rows of other tables refer to.
PRUNE = f"""{_PAGE_WITH_DUE_TIMES}, doomed AS MATERIALIZED (
        SELECT j.ctid AS place, j.id FROM django_pgqueue_job AS j
        WHERE j.id = ANY (ARRAY(SELECT id FROM aged WHERE {_PAST_RETENTION}))
          AND j.state IN ('done', 'failed', 'cancelled') AND NOT j.id = ANY (%(passed_over)s::bigint[])
          AND (j.has_dependents IS NULL OR {_IS_NOT_NEEDED.format("state")}) {{spared}}
        ORDER BY j.id FOR UPDATE SKIP LOCKED
    ), failures AS (DELETE FROM django_pgqueue_failure WHERE job_id = ANY (ARRAY(SELECT id FROM doomed))),
       effects AS (DELETE FROM django_pgqueue_effect WHERE job_id = ANY (ARRAY(SELECT id FROM doomed))),
       needs AS (DELETE FROM django_pgqueue_prerequisite WHERE job_id = ANY (ARRAY(SELECT id FROM doomed))),
       jobs AS (DELETE FROM django_pgqueue_job WHERE ctid = ANY (ARRAY(SELECT place FROM doomed)) RETURNING id)
    SELECT (SELECT count(*) FROM jobs), (SELECT max(id) FROM page), (SELECT count(*) FROM page),
           (SELECT max(enqueued_at) FROM page) < statement_timestamp() - %(shortest)s::interval,
           EXISTS (SELECT FROM aged WHERE due BETWEEN statement_timestamp()
                                              AND statement_timestamp() + %(soon)s::interval)
"""

# Rows of processes that have not been seen for long. A handful of rows.
PRUNE_WORKERS = """
    DELETE FROM django_pgqueue_worker WHERE seen_at < statement_timestamp() - interval '1 day'
"""


@dataclass(slots=True, kw_only=True)
class JobPruner:
    """Walks the jobs by id, a page at a time, to the first page that is too young for any of the rules.

    Once in WHOLE_SECONDS from the oldest job on; in between from the first page of which something is due before the
    next such walk, so that jobs that are kept for long are not read again and again. Each worker walks on its own; rows
    that another one deletes are skipped.
    """

    using: str
    rules: Sequence[RetentionRule]
    page: int = PAGE_SIZE
    after: int = 0
    wait: bool = False  # for locks of others
    row_errors: RowErrorBackoff[int] = field(
        default_factory=lambda: RowErrorBackoff("Job %s cannot be pruned", delay=ROW_BACKOFF_SECONDS)
    )
    exclusions: dict[str, str] = field(default_factory=dict)  # by the name of what refers to jobs: the condition
    is_scanning: bool = False  # in the middle of a walk
    # Where the next walk begins; whether nothing that this one has met is due before the next whole one; when that is.
    _start: int = field(default=0, init=False)
    _nothing_due_soon: bool = field(default=False, init=False)
    _next_full_scan_at: float = field(default=0.0, init=False)

    def run_once(self) -> int:
        """Look at pages until one had something to delete, at most MOST_PAGES; return how many jobs were deleted."""
        error_count = len(self.row_errors)  # to find more takes time enough for one turn
        for _ in range(MAX_PAGES_PER_RUN):
            deleted = self._prune_page()
            if deleted or not self.is_scanning or len(self.row_errors) > error_count:
                return deleted
        return 0

    def get_next_delay(self) -> float:
        """Return in how many seconds to go on: soon in the middle of a walk, and where jobs are kept for moments."""
        if self.is_scanning:
            return MIN_INTERVAL_SECONDS
        return max(self._shortest_retention.total_seconds() * MAX_DELAY_FRACTION, MIN_INTERVAL_SECONDS)

    @property
    def _shortest_retention(self) -> timedelta:
        return min(rule.keep for rule in self.rules)

    def _prune_page(self) -> int:
        if not self.is_scanning:
            self._start_scan()
        params: dict[str, Any] = {
            "after": self.after,
            "limit": self.page,
            "shortest": self._shortest_retention,
            "soon": timedelta(seconds=FULL_SCAN_INTERVAL_SECONDS),
            **rules_to_params(self.rules),
        }
        page = self._delete(params)
        self.is_scanning = page.size == self.page and bool(page.all_old)
        self.after = page.last_id or self.after
        self._nothing_due_soon = self._nothing_due_soon and not page.more_due_soon
        if self._nothing_due_soon:
            self._start = self.after
        if not (self.is_scanning or page.deleted):  # else there is another turn at once
            self._prune_workers()
        return page.deleted

    def _start_scan(self) -> None:
        now = time.monotonic()
        if now >= self._next_full_scan_at:
            self._next_full_scan_at, self._start = now + FULL_SCAN_INTERVAL_SECONDS, 0
        self.after, self._nothing_due_soon = self._start, True

    def _prune_workers(self) -> None:
        """Delete the rows of workers that are gone; what is locked, or kept by a trigger, may stay."""
        try:
            with atomic_with_lock_timeout(self.using, wait=self.wait), connections[self.using].cursor() as cursor:
                cursor.execute(PRUNE_WORKERS)
        except DatabaseError as error:
            if is_outage(error) and not is_lock_timeout(error):
                raise

    def _delete(self, params: dict[str, Any]) -> PrunedPage:
        try:
            return execute_prune(
                {**params, "passed_over": self.row_errors.get_skipped_rows()},
                self._build_statement(),
                using=self.using,
                wait=self.wait,
            )
        except DatabaseError as error:
            if is_outage(error):
                raise
            self._exclude_referenced_jobs(error)
        return delete_page(
            params, self._build_statement(), table=JOB_TABLE, row_errors=self.row_errors, using=self.using, wait=self.wait
        )

    def _build_statement(self) -> str:
        return PRUNE.format(spared=" ".join(self.exclusions.values()))

    def _exclude_referenced_jobs(self, error: DatabaseError) -> None:
        """Spare what rows of other tables refer to, from now on; in the statement itself, for there may be many."""
        exclusions = get_foreign_key_exclusions(self.using)
        for name in exclusions.keys() - self.exclusions.keys():
            logger.warning(
                "Jobs to which rows of %s refer are not pruned (%s). To have them pruned, let that key have"
                " db_constraint=False, or the database's own ON DELETE SET NULL",
                name,
                first_line(error),
                extra=log_extra("prune_blocked"),
            )
        self.exclusions = exclusions


# What else refers to jobs by a constraint that forbids to delete them: table and column, as SQL writes them. Catalogue.
BLOCKING_FOREIGN_KEYS = """
    SELECT c.conrelid::regclass::text, quote_ident(a.attname)
    FROM pg_constraint AS c JOIN pg_class AS r ON r.oid = c.conrelid
    JOIN pg_attribute AS a ON a.attrelid = c.conrelid AND a.attnum = c.conkey[1]
    WHERE c.contype = 'f' AND c.confrelid = 'django_pgqueue_job'::regclass AND c.confdeltype IN ('a', 'r')
      AND c.conparentid = 0 AND NOT starts_with(r.relname, 'django_pgqueue_')
      AND has_table_privilege(c.conrelid, 'SELECT')
    ORDER BY 1, 2
"""


def get_foreign_key_exclusions(using: str) -> dict[str, str]:
    """Return by the name of what else refers to jobs, and forbids to delete them, the condition that spares these."""
    with connections[using].cursor() as cursor:
        cursor.execute(BLOCKING_FOREIGN_KEYS)
        return {
            f"{table}.{column}": f"AND NOT EXISTS (SELECT FROM {table} AS r WHERE r.{column} = j.id)".replace(
                "%", "%%"
            )
            for table, column in cursor.fetchall()
        }


# Deletes old rows of {records} (events or rejections), whatever became of their jobs, from one page of the primary key:
# ids follow time closely enough, and an index on the time would cost every row. Locks only old ones, SKIP LOCKED; by
# their places, which hold for as long as the statement sees them, and spare a third of the buffers. Returns how many
# were deleted, the last id of the page and its size, and whether all of it was old.
PRUNE_RECORDS = f"""
    WITH page AS MATERIALIZED (
        SELECT ctid AS place, id, created_at < statement_timestamp() - %(keep)s::interval AS is_old FROM {{records}}
        {_PAGE} ORDER BY id LIMIT %(limit)s
    ), doomed AS MATERIALIZED (
        SELECT ctid AS place FROM {{records}} WHERE ctid = ANY (ARRAY(
            SELECT place FROM page WHERE is_old AND NOT id = ANY (%(passed_over)s::bigint[])))
        FOR UPDATE SKIP LOCKED
    ), gone AS (DELETE FROM {{records}} WHERE ctid = ANY (ARRAY(SELECT place FROM doomed)) RETURNING id)
    SELECT (SELECT count(*) FROM gone), max(id), count(*), bool_and(is_old) FROM page
"""


@dataclass(slots=True, kw_only=True)
class RecordPruner:
    """Walks the events or the rejections by id, a page at a time, from the oldest to the first page with one to keep.

    Their own age decides, whatever became of their job; None keeps them for ever. Several workers do as with `Prune`.
    """

    records: type[Event] | type[Rejection]
    using: str
    keep: timedelta | None
    page: int = PAGE_SIZE
    after: int = 0
    wait: bool = False  # for locks of others
    row_errors: RowErrorBackoff[int] = field(
        default_factory=lambda: RowErrorBackoff("The record with id %s cannot be pruned", delay=ROW_BACKOFF_SECONDS)
    )

    def run_once(self) -> int:
        """Look at one page; return how many were deleted."""
        if self.keep is None:
            return 0
        params: dict[str, Any] = {"after": self.after, "limit": self.page, "keep": self.keep}
        table = self.records._meta.db_table
        statement = PRUNE_RECORDS.format(records=table)
        page = delete_page(
            params, statement, table=table, row_errors=self.row_errors, using=self.using, wait=self.wait
        )
        self.after = page.last_id or 0 if page.size == self.page and page.all_old else 0
        return page.deleted

    @property
    def is_scanning(self) -> bool:
        """Whether it is in the middle of a walk."""
        return self.after > 0


PREVIEW_PAGE = 10_000

# What PRUNE would delete from such a page, by state and queue. No lock.
WOULD_PRUNE = f"""{_PAGE_WITH_DUE_TIMES}
    SELECT became, queue, count(*) FILTER (WHERE {_PAST_RETENTION} AND {_IS_NOT_NEEDED.format("became")} {{spared}}),
           count(*), max(id)
    FROM aged AS j GROUP BY became, queue
"""


def count_prunable_jobs(rules: Sequence[RetentionRule], *, using: str) -> Counter[tuple[str, str]]:
    """Return how many jobs would be deleted, by state and queue. Reads the whole table, a page at a time."""
    counts: Counter[tuple[str, str]] = Counter()
    statement = WOULD_PRUNE.format(spared=" ".join(get_foreign_key_exclusions(using).values()))
    after, size = 0, PREVIEW_PAGE
    while size == PREVIEW_PAGE:
        with connections[using].cursor() as cursor:
            cursor.execute(statement, {"after": after, "limit": PREVIEW_PAGE, **rules_to_params(rules)})
            groups = cursor.fetchall()
        counts.update({(state, queue): due for state, queue, due, _, _ in groups if due})
        size = sum(group[3] for group in groups)
        after = max((group[4] for group in groups), default=after)
    return counts


class PrunedPage(NamedTuple):
    """What became of one page: how many rows were deleted, its last id, its size, and whether all of it is old.

    `is_soon`: more of it will be due before the next whole walk.
    """

    deleted: int
    last_id: int | None
    size: int
    all_old: bool
    more_due_soon: bool = False


class TooManyRowErrors(Exception):
    """So many rows were refused that the rest waits for another turn."""


# The ids of such a page, and the same statements for given rows: to find out which the database will not delete.
PAGE_IDS = f"SELECT id FROM {{table}} {_PAGE} ORDER BY id LIMIT %(limit)s"


def restrict_to_ids(statement: str) -> str:
    """Return PRUNE or PRUNE_RECORDS for the rows `these`."""
    return statement.replace(_PAGE, "WHERE id = ANY (%(these)s::bigint[])")


# So many refused rows are looked for in one go: each takes a few statements to find.
MAX_ROW_ERRORS = 100


def delete_page(
    params: dict[str, Any], statement: str, *, table: str, row_errors: RowErrorBackoff[int], using: str, wait: bool
) -> PrunedPage:
    """Run PRUNE or PRUNE_RECORDS, in parts if the database refuses it.

    If something was deleted while too much was refused, the page is to be asked again: its last id is the one before.
    """
    params = {**params, "passed_over": row_errors.get_skipped_rows()}
    try:
        return execute_prune(params, statement, using=using, wait=wait)
    except DatabaseError as error:
        if is_outage(error):
            raise
    with connections[using].cursor() as cursor:
        cursor.execute(PAGE_IDS.format(table=table), params)
        ids = [row[0] for row in cursor.fetchall()]
    deleted, found = 0, 0

    def delete(part: Sequence[int]) -> None:
        nonlocal deleted
        part_params = {**params, "these": list(part)}
        deleted += execute_prune(part_params, restrict_to_ids(statement), using=using, wait=wait)[0]

    def record_error(row_id: int, error: DatabaseError) -> None:
        nonlocal found
        row_errors.record_error(row_id, error)
        found += 1
        if found == MAX_ROW_ERRORS:
            raise TooManyRowErrors

    try:
        bisect_on_error(delete, ids, record_error)
    except TooManyRowErrors:
        if deleted:
            return PrunedPage(deleted, params["after"], len(ids), True, more_due_soon=True)
    return PrunedPage(deleted, ids[-1] if ids else None, len(ids), True, more_due_soon=True)


def execute_prune(params: dict[str, Any], statement: str, *, using: str, wait: bool) -> PrunedPage:
    """Run PRUNE or PRUNE_RECORDS; without `wait` a lock of somebody else's is an error (`db.errors.is_locked`)."""
    with atomic_with_lock_timeout(using, wait=wait), connections[using].cursor() as cursor:
        cursor.execute(statement, params)
        return PrunedPage(*cursor.fetchone())


class RetentionRule(NamedTuple):
    """For how long the jobs of a backend and a queue are kept that have ended in a state.

    The backend "" and the queue "*" stand for all without a rule of their own.
    """

    backend: str
    queue: str
    state: str
    keep: timedelta


def get_retention_rules(options: Options, backend: str = "", *, minimum: timedelta = timedelta(0)) -> list[RetentionRule]:
    """Return the rules of one backend's options; no job is kept for less than `least`."""
    options_by_state: dict[State, Any] = {
        State.DONE: options.keep_done,
        State.FAILED: options.keep_failed,
        State.CANCELLED: options.keep_cancelled,
    }
    retention = {state: dict(_iter_queue_retention(options_by_state[state])) for state in FINISHED_STATES}
    rules = []
    for queue in sorted({ALL_QUEUES, *(name for times in retention.values() for name in times)}):
        times = {state: retention[state].get(queue, retention[state][ALL_QUEUES]) for state in FINISHED_STATES}
        times = {state: max(minimum, keep) for state, keep in times.items()}
        rules += [RetentionRule(backend, queue, str(state), keep) for state, keep in times.items()]
        rules.append(RetentionRule(backend, queue, UNFINISHED, min(times.values())))
    return rules


def get_all_retention_rules(worker_options: Options, alias: str, *, lease: timedelta) -> list[RetentionRule]:
    """Return what a worker of the backend `alias` prunes by: each job has the rules of its own backend.

    Jobs whose backend is no longer in TASKS have those of the worker's. Nothing goes within a lease after its end.
    """
    backends = {"": worker_options}
    for other in backend_aliases():
        if other != alias:
            backends[other] = read_options(other, raw_options(other))
    minimum = max(MIN_RETENTION, lease, *(options.lease for options in backends.values()))
    return [rule for name, options in backends.items() for rule in get_retention_rules(options, name, minimum=minimum)]


def get_record_retention(rules: Sequence[RetentionRule]) -> timedelta | None:
    """Return for how long events and refused writes are kept: as failed jobs, at the longest; None is for ever."""
    longest = max(rule.keep for rule in rules if rule.state == State.FAILED)
    return None if longest >= FOREVER else longest


def rules_to_params(rules: Sequence[RetentionRule]) -> dict[str, Any]:
    """Return the rules as a statement takes them."""
    return {
        "rule_backends": [rule.backend for rule in rules],
        "rule_queues": [rule.queue for rule in rules],
        "rule_states": [rule.state for rule in rules],
        "rule_keeps": [rule.keep for rule in rules],
    }


def _iter_queue_retention(option: timedelta | None | Mapping[str, timedelta | None]) -> Iterator[tuple[str, timedelta]]:
    by_queue = option if isinstance(option, Mapping) else {ALL_QUEUES: option}
    for queue, keep in by_queue.items():
        yield queue, FOREVER if keep is None else keep
