"""Insert one job in the caller's transaction, on behalf of the backend.

If an unfinished job already holds the same unique key, that job is returned instead.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from django.db import connections

from ..db.notify import notify_after_commit
from ..db.routing import queue_database
from ..db.sql import HOLDS_UNIQUE_KEY

# The job that holds a unique key can finish between the conflicting insert and the lookup. The insert is then
# retried.
MAX_INSERT_TRIES = 100

DUE_TIME = """(SELECT COALESCE(%(run_after)s::timestamptz, statement_timestamp() + %(delay)s::interval,
                          statement_timestamp())) AS due (at)"""
COLUMNS = """task, queue, priority, max_attempts, backend, run_after, state, expires_at, headers, unique_until_start,
                has_dependents, awaits_prerequisites, payload, unique_key,
                limit_key, limit_concurrency, limit_rate, limit_burst"""
# The trailing COLUMNS, which can differ between the jobs of a bulk insert and are passed as arrays.
PER_JOB_FIELDS = ("payload", "unique_key", "limit_key", "limit_concurrency", "limit_rate", "limit_burst")


PER_JOB_COLUMNS = ", ".join(PER_JOB_FIELDS)
PER_JOB_ARRAYS = """%(payload)s::text[], %(unique_key)s::text[], %(limit_key)s::text[], %(limit_concurrency)s::int[],
                  %(limit_rate)s::float8[], %(limit_burst)s::float8[]"""


def build_insert_values(
    field_template: str,
    until_start: str = "%(unique_until_start)s::boolean",
) -> str:
    """Build the SQL expressions for the column values of a new job, in the order of COLUMNS.

    `field_template` is a format string, such as "own.{}", that turns a field name into an SQL reference. It
    is used for the fields that can differ between the jobs of one insert.
    """
    payload, *others = map(field_template.format, PER_JOB_FIELDS)
    return f"""%(task)s, %(queue)s, %(priority)s, %(max_attempts)s, %(backend)s, due.at,
                CASE WHEN due.at > statement_timestamp() THEN 'scheduled'
                     WHEN {field_template.format("limit_key")}::text IS NULL
                          AND %(awaits_prerequisites)s::boolean IS NULL
                     THEN 'ready' ELSE 'blocked' END,
                statement_timestamp() + %(expires_in)s::interval, %(headers)s::jsonb, {until_start},
                %(has_dependents)s::boolean, %(awaits_prerequisites)s::boolean, {payload}::jsonb, {", ".join(others)}"""


RETURNING_NEW = "RETURNING id, state, enqueued_at"

# Raw SQL, because the initial state depends on the database clock. Locks only the new row.
ENQUEUE = f"""
    INSERT INTO django_pgqueue_job ({COLUMNS}) SELECT {build_insert_values("%({})s")} FROM {DUE_TIME} {RETURNING_NEW}
"""

SKIP_DUPLICATE_KEY = f"ON CONFLICT (task, unique_key) WHERE {HOLDS_UNIQUE_KEY} DO NOTHING"

# Like ENQUEUE, but inserts nothing if an unfinished job of the same task holds the unique key. Waits for any
# open transaction that has inserted the key. Index: pgqueue_job_unique_key.
ENQUEUE_UNIQUE = ENQUEUE.replace(RETURNING_NEW, f"{SKIP_DUPLICATE_KEY} {RETURNING_NEW}")


def enqueue(request: EnqueueRequest, *, notify: bool = True, using: str | None = None) -> EnqueuedJob:
    """Insert a job in the caller's transaction. If `notify` is true, notify workers after the commit.

    If an unfinished job of the same task holds the unique key, return that job instead. It is replaced first if it
    is waiting and `request.replaces` is set. A duplicate key does not abort the caller's transaction.
    """
    using = queue_database(using)
    statement = ENQUEUE if request.unique_key is None else ENQUEUE_UNIQUE
    for _ in range(MAX_INSERT_TRIES):
        with connections[using].cursor() as cursor:
            cursor.execute(statement, request._asdict())
            row = cursor.fetchone()
        if row is not None:
            if notify:
                notify_after_commit(row[1], using=using, key=request.limit_key)
            return EnqueuedJob(job_id=row[0], state=row[1], enqueued_at=row[2])
        for holder in find_or_replace_duplicates([request], notify=notify, using=using).values():
            return holder
    raise make_unique_key_contention_error(request)


class EnqueueRequest(NamedTuple):
    """The column values for a job to enqueue. `payload` and `headers` are JSON text.

    The job is due at `run_after`, after `delay` on the database clock, or immediately if neither is set. If
    `replaces` is true, the request overwrites a waiting job with the same unique key.
    """

    task: str
    payload: str
    queue: str
    priority: int
    max_attempts: int
    backend: str
    run_after: datetime | None = None
    delay: timedelta | None = None
    unique_key: str | None = None
    unique_until_start: bool | None = None  # None or True, because NULL takes no space in the row.
    limit_key: str | None = None
    limit_concurrency: int | None = None
    limit_rate: float | None = None
    limit_burst: float | None = None
    expires_in: timedelta | None = None
    headers: str | None = None
    replaces: bool | None = None
    awaits_prerequisites: bool | None = None  # The prerequisites are inserted in the same transaction.
    has_dependents: bool | None = None

    @property
    def has_no_options(self) -> bool:
        """Whether all optional fields are unset, so that the job is ready immediately."""
        return self[_FIRST_OPTIONAL_FIELD:] == _NO_OPTIONS

    def __repr__(self) -> str:
        """Identify the task and queue without exposing the arguments."""
        return f"<EnqueueRequest for {self.task!r} in {self.queue!r}>"


_FIRST_OPTIONAL_FIELD = EnqueueRequest._fields.index("run_after")
_NO_OPTIONS = (None,) * (len(EnqueueRequest._fields) - _FIRST_OPTIONAL_FIELD)


class EnqueuedJob(NamedTuple):
    """The result of enqueueing a job. `existing` is true if an unfinished job already had the same unique
    key.
    """

    job_id: int
    state: str
    enqueued_at: datetime
    existing: bool = False


class ExclusiveLockRequired(Exception):
    """Raised to restart a bulk insert with an exclusive lock instead of a shared one.

    This happens when the insert must overwrite an expired job that has the same unique key. Under the shared
    lock, that could deadlock with another bulk insert for the same task.
    """


# A waiting job that has expired does not count as a duplicate, because maintenance will cancel it.
_IS_EXPIRED = """state IN ('scheduled', 'blocked', 'ready') AND attempts = 0
              AND expires_at <= statement_timestamp()"""

# Selects the unfinished jobs that hold these unique keys, and whether each has expired. If the request
# replaces waiting jobs, only running jobs are selected. Takes no lock.
SELECT_KEY_HOLDERS = f"""
    SELECT own.unique_key, held.*
    FROM unnest(%(unique_key)s::text[]) AS own (unique_key) CROSS JOIN LATERAL (
        SELECT id, state, enqueued_at, COALESCE({_IS_EXPIRED}, false) FROM django_pgqueue_job
        WHERE task = %(task)s AND unique_key = own.unique_key AND {HOLDS_UNIQUE_KEY}
          AND (state = 'running' OR %(replaces)s IS NOT TRUE)
        LIMIT 1) AS held
"""


def find_or_replace_duplicates(
    requests: Iterable[EnqueueRequest], *, exclusive: bool = True, notify: bool, using: str
) -> dict[str | None, EnqueuedJob]:
    """Return the existing jobs that have the requests' unique keys, by key, replacing them where necessary.

    The requests may differ only in PER_JOB_FIELDS. If `replaces` is set, the last request for each key
    overwrites a waiting job. An expired job would never run, so the first request for its key overwrites it
    even without `replaces`.

    A key is missing from the result if it is free, or was concurrently taken by a job that must be replaced.
    The caller should then try the insert again. Raise ExclusiveLockRequired if an expired job must be
    replaced and `exclusive` is false.
    """
    jobs_by_key: dict[str | None, EnqueuedJob] = {}
    requests = [request for request in requests if request.unique_key is not None]
    if not requests:
        return jobs_by_key
    if requests[0].replaces:
        last = {request.unique_key: request for request in requests}
        jobs_by_key = _replace_waiting_jobs([*last.values()], notify=notify, using=using)
    remaining = [request for request in requests if request.unique_key not in jobs_by_key]
    if remaining:
        with connections[using].cursor() as cursor:
            cursor.execute(SELECT_KEY_HOLDERS, build_batch_params(remaining))
            rows = cursor.fetchall()
        jobs_by_key |= _map_jobs_by_unique_key(row[:-1] for row in rows if not row[-1])
        if expired_keys := {row[0] for row in rows if row[-1]}:
            if not exclusive:
                raise ExclusiveLockRequired
            first = {
                request.unique_key: request
                for request in reversed(remaining)
                if request.unique_key in expired_keys
            }
            jobs_by_key |= _replace_waiting_jobs([*reversed(first.values())], notify=notify, using=using)
    return jobs_by_key


# Overwrites the waiting jobs that hold these unique keys, keeping their IDs. Without `replaces`, only expired
# jobs are overwritten. State that belongs to the old arguments is reset: saved effects, attempts and, through
# enqueued_at, the idempotency key. A job that has started before keeps its key until it finishes; had
# starting freed the key, the job would not match.
#
# ON CONFLICT DO UPDATE is unsuitable, because it locks the row before checking its condition and would wait
# for a running job's fenced transaction. Rows are locked in key order, like inserts. LATERAL forces the use
# of pgqueue_job_unique_key regardless of the table statistics.
_REPLACEMENT_VALUES = build_insert_values(
    "own.{}",
    until_start="CASE WHEN own.started_at IS NULL THEN %(unique_until_start)s::boolean END",
)
REPLACE = f"""
    WITH own AS MATERIALIZED (
        SELECT held.*, own.*
        FROM unnest({PER_JOB_ARRAYS}) WITH ORDINALITY AS own ({PER_JOB_COLUMNS}, place) CROSS JOIN LATERAL (
            SELECT id, generation, started_at FROM django_pgqueue_job
            WHERE task = %(task)s AND unique_key = own.unique_key AND state IN ('scheduled', 'blocked', 'ready')
              AND {HOLDS_UNIQUE_KEY} AND (%(replaces)s::boolean OR {_IS_EXPIRED})
            FOR UPDATE) AS held
        ORDER BY own.place
    ), changed AS (
        UPDATE django_pgqueue_job AS j
        SET ({COLUMNS}) = ROW ({_REPLACEMENT_VALUES}),
            attempts = 0, enqueued_at = statement_timestamp(), result = NULL, progress = NULL
        FROM own, {DUE_TIME}
        WHERE j.id = ANY (ARRAY(SELECT id FROM own)) AND j.id = own.id
        RETURNING j.id, j.generation, j.state, j.enqueued_at, j.unique_key
    ), effects AS (
        DELETE FROM django_pgqueue_effect WHERE job_id IN (SELECT id FROM own WHERE generation > 0)
    ), event AS (
        INSERT INTO django_pgqueue_event (job_id, generation, created_at, kind, actor, note)
        SELECT id, generation, clock_timestamp(), 'replaced', '',
               CASE WHEN %(replaces)s::boolean THEN '' ELSE 'the previous job had expired' END
        FROM changed
    )
    SELECT unique_key, id, state, enqueued_at FROM changed
"""


def _replace_waiting_jobs(
    requests: Sequence[EnqueueRequest], *, notify: bool, using: str
) -> dict[str | None, EnqueuedJob]:
    """Overwrite the waiting jobs that have the requests' unique keys, and return the updated jobs by key."""
    with connections[using].cursor() as cursor:
        cursor.execute(REPLACE, build_batch_params(requests))
        jobs_by_key = _map_jobs_by_unique_key(cursor.fetchall())
    for state in {holder.state for holder in jobs_by_key.values()} if notify else ():
        notify_after_commit(state, using=using)
    return jobs_by_key


def build_batch_params(requests: Sequence[EnqueueRequest]) -> dict[str, Any]:
    """Build the SQL parameters for a statement that handles several enqueue requests.

    Each field that can differ between jobs, such as the payload, becomes a list. The other fields are taken
    from the first request.
    """
    params = requests[0]._asdict()
    for name in PER_JOB_FIELDS:
        values = [getattr(request, name) for request in requests]
        # unnest() pads a NULL array with NULLs, and NULL is faster to send.
        params[name] = values if any(value is not None for value in values) else None
    return params


def make_unique_key_contention_error(request: EnqueueRequest) -> RuntimeError:
    """Return the error for an enqueue that ran out of retries because other jobs kept taking its unique key."""
    return RuntimeError(
        f"Could not enqueue {request.task} after {MAX_INSERT_TRIES} tries, because other jobs repeatedly "
        "acquired and released its unique key."
    )


def _map_jobs_by_unique_key(rows: Iterable[Sequence[Any]]) -> dict[str | None, EnqueuedJob]:
    return {
        key: EnqueuedJob(job_id=job_id, state=state, enqueued_at=enqueued_at, existing=True)
        for key, job_id, state, enqueued_at in rows
    }
