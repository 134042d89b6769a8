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

# A key's holder may end between the refused insert and the look for it; then the key is free again.
MAX_INSERT_TRIES = 100

DUE_TIME = """(SELECT COALESCE(%(run_after)s::timestamptz, statement_timestamp() + %(delay)s::interval,
                          statement_timestamp())) AS due (at)"""
COLUMNS = """task, queue, priority, max_attempts, backend, run_after, state, expires_at, headers, unique_until_start,
                has_dependents, awaits_prerequisites, payload, unique_key,
                limit_key, limit_concurrency, limit_rate, limit_burst"""
# The last of these, in which jobs enqueued together may differ: each is given as a list then.
PER_JOB_FIELDS = ("payload", "unique_key", "limit_key", "limit_concurrency", "limit_rate", "limit_burst")


PER_JOB_COLUMNS = ", ".join(PER_JOB_FIELDS)
PER_JOB_ARRAYS = """%(payload)s::text[], %(unique_key)s::text[], %(limit_key)s::text[], %(limit_concurrency)s::int[],
                  %(limit_rate)s::float8[], %(limit_burst)s::float8[]"""


def build_insert_values(
    field_template: str,
    until_start: str = "%(unique_until_start)s::boolean",
    has_dependents: str = "%(has_dependents)s::boolean",
    awaits_prerequisites: str = "%(awaits_prerequisites)s::boolean",
) -> str:
    """Return what the columns are given; `own` is how the values are named in which jobs may differ."""
    payload, *others = map(field_template.format, PER_JOB_FIELDS)
    return f"""%(task)s, %(queue)s, %(priority)s, %(max_attempts)s, %(backend)s, due.at,
                CASE WHEN due.at > statement_timestamp() THEN 'scheduled'
                     WHEN {field_template.format("limit_key")}::text IS NULL AND {awaits_prerequisites} IS NULL
                     THEN 'ready' ELSE 'blocked' END,
                statement_timestamp() + %(expires_in)s::interval, %(headers)s::jsonb, {until_start},
                {has_dependents}, {awaits_prerequisites}, {payload}::jsonb, {", ".join(others)}"""


RETURNING_NEW = "RETURNING id, state, enqueued_at"

# Raw because the state depends on the database's clock; a job without a time is ready. No lock but its own row.
ENQUEUE = f"""
    INSERT INTO django_pgqueue_job ({COLUMNS}) SELECT {build_insert_values("%({})s")} FROM {DUE_TIME} {RETURNING_NEW}
"""

SKIP_DUPLICATE_KEY = f"ON CONFLICT (task, unique_key) WHERE {HOLDS_UNIQUE_KEY} DO NOTHING"

# The same for a job with a unique key: no row if a live job of its task holds the key. Waits for a transaction that has
# inserted the key and not yet ended. Index: pgqueue_job_unique_key.
ENQUEUE_UNIQUE = ENQUEUE.replace(RETURNING_NEW, f"{SKIP_DUPLICATE_KEY} {RETURNING_NEW}")


def enqueue(request: EnqueueRequest, *, notify: bool = True, using: str | None = None) -> EnqueuedJob:
    """Insert a job in the caller's transaction. If `hint` is true, notify workers after the commit.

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
    raise make_key_contention_error(request)


class EnqueueRequest(NamedTuple):
    """A job to be: `payload` and `headers` are JSON text.

    `run_after`, or `delay`, which is added to the database's clock, or neither. With `replaces` a waiting job that
    holds the unique key becomes this one.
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
    unique_until_start: bool | None = None  # None or True: plain jobs pay nothing for it
    limit_key: str | None = None
    limit_concurrency: int | None = None
    limit_rate: float | None = None
    limit_burst: float | None = None
    expires_in: timedelta | None = None
    headers: str | None = None
    replaces: bool | None = None
    awaits_prerequisites: bool | None = (
        None  # for its prerequisites, which are written in the same transaction
    )
    has_dependents: bool | None = None

    @property
    def has_no_options(self) -> bool:
        """Whether the job has only what every job has, and may run at once."""
        return self[_FIRST_OPTIONAL_FIELD:] == _NO_OPTIONS

    def __repr__(self) -> str:
        """Name the task and its queue, never the arguments."""
        return f"<Request for {self.task!r} in {self.queue!r}>"


_FIRST_OPTIONAL_FIELD = EnqueueRequest._fields.index("run_after")
_NO_OPTIONS = (None,) * (len(EnqueueRequest._fields) - _FIRST_OPTIONAL_FIELD)


class EnqueuedJob(NamedTuple):
    """The row of a new job; `existing` if a live job with the same unique key stands for it instead."""

    job_id: int
    state: str
    enqueued_at: datetime
    existing: bool = False


class ExclusiveLockRequired(Exception):
    """Jobs would be replaced, and other calls are at work."""


# A job that waits and has expired stands for nobody: it will be cancelled, by a worker, once one runs.
_IS_EXPIRED = """state IN ('scheduled', 'blocked', 'ready') AND attempts = 0
              AND expires_at <= statement_timestamp()"""

# The live jobs that hold these keys, and whether they have expired; where waiting ones are to be replaced, only running
# ones. No lock.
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
    """Return, by unique key, the jobs that stand for these requests, which differ in nothing but `OWN`.

    Where they replace, waiting jobs become what is asked for; of several with one key, the last. So do those that have
    expired, whoever asks, for they would be cancelled; of several with one key, the first. (For a step of a flow they
    are cancelled now.) A key is missing that was freed meanwhile, or taken by another job that is to be replaced: ask
    again for a new one. Raises HoldersExpired if any have and this is not done `alone`.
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
        if (remaining[0].awaits_prerequisites or remaining[0].has_dependents) and any(row[-1] for row in rows):
            _cancel_expired_jobs([row[1] for row in rows if row[-1]], using)
        elif expired_keys := {row[0] for row in rows if row[-1]}:
            if not exclusive:
                raise ExclusiveLockRequired
            first = {request.unique_key: request for request in reversed(remaining) if request.unique_key in expired_keys}
            jobs_by_key |= _replace_waiting_jobs([*reversed(first.values())], notify=notify, using=using)
    return jobs_by_key


# Gives waiting jobs that hold these keys all that a new one is given, and the same id; to a request that replaces
# nothing only those that have expired. Those that have begun lose what belongs to their old arguments: saved effects,
# attempts, and by the time of the enqueue the idempotency key; they hold the key until their end, for one whose start
# has freed it is none of these. Not ON CONFLICT DO UPDATE: that locks the row before it looks, and so waits for a
# running job's fence. Locks in the order of the keys, as they are inserted; LATERAL, for then the index
# pgqueue_job_unique_key is walked whatever the statistics say.
_REPLACEMENT_VALUES = build_insert_values(
    "own.{}",
    until_start="CASE WHEN own.started_at IS NULL THEN %(unique_until_start)s::boolean END",
    has_dependents="own.has_dependents",
    awaits_prerequisites="own.awaits_prerequisites",
)
REPLACE = f"""
    WITH own AS MATERIALIZED (
        SELECT held.*, own.*
        FROM unnest({PER_JOB_ARRAYS}) WITH ORDINALITY AS own ({PER_JOB_COLUMNS}, place) CROSS JOIN LATERAL (
            SELECT id, generation, started_at, has_dependents, awaits_prerequisites FROM django_pgqueue_job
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
               CASE WHEN %(replaces)s::boolean THEN '' ELSE 'it had expired' END
        FROM changed
    )
    SELECT unique_key, id, state, enqueued_at FROM changed
"""


def _replace_waiting_jobs(requests: Sequence[EnqueueRequest], *, notify: bool, using: str) -> dict[str | None, EnqueuedJob]:
    """Let waiting jobs become what is asked for, by requests with a key each, in their order."""
    with connections[using].cursor() as cursor:
        cursor.execute(REPLACE, build_batch_params(requests))
        jobs_by_key = _map_jobs_by_unique_key(cursor.fetchall())
    for state in {holder.state for holder in jobs_by_key.values()} if notify else ():
        notify_after_commit(state, using=using)
    return jobs_by_key


# One walk down pgqueue_job_expires, in which no plain job stands: two buffers if nothing is due. Those with an attempt
# have begun once. Only a worker that died, or lost its job to an operator, leaves such a one there.
SELECT_EXPIRED_JOBS = """
        SELECT j.id FROM django_pgqueue_job AS j
        WHERE j.expires_at <= statement_timestamp() AND j.state IN ('scheduled', 'blocked', 'ready') AND j.attempts = 0
          AND NOT j.id = ANY (%(passed_over)s::bigint[])
          AND (%(among)s::bigint[] IS NULL OR j.id = ANY (%(among)s::bigint[]))
        ORDER BY j.expires_at, j.id LIMIT %(limit)s
"""

# Ends them with their events; a claim that was given back unbegun was no start. SKIP LOCKED: several workers share the
# work, and a job that is just being claimed is its worker's to judge. Locks: these rows, until the commit.
EXPIRE = f"""
    WITH late AS MATERIALIZED ({SELECT_EXPIRED_JOBS} FOR UPDATE SKIP LOCKED), ended AS (
        UPDATE django_pgqueue_job AS j SET state = 'cancelled', started_at = NULL, finished_at = clock_timestamp()
        FROM late WHERE j.id = late.id
        RETURNING j.id, j.generation, j.state, j.task, j.queue, j.backend, j.limit_key,
                  j.has_dependents, j.finished_at, j.expires_at
    ), event AS (
        INSERT INTO django_pgqueue_event (job_id, generation, created_at, kind, actor, note)
        SELECT id, generation, finished_at, 'expired', '', 'not begun by ' || expires_at FROM ended
    )
    SELECT id, generation, state, task, queue, backend, limit_key, has_dependents FROM ended
"""


def _cancel_expired_jobs(ids: list[int], using: str) -> None:
    """End jobs that have expired: a step of a flow cannot become one of them, for whom others may wait."""
    with connections[using].cursor() as cursor:
        cursor.execute(EXPIRE, {"limit": len(ids), "passed_over": [], "among": ids})


def build_batch_params(requests: Sequence[EnqueueRequest]) -> dict[str, Any]:
    """Return the parameters of many requests: those of the first, and lists of what each has of its own."""
    params = requests[0]._asdict()
    for name in PER_JOB_FIELDS:
        values = [getattr(request, name) for request in requests]
        # NULL is as good as a list of them, and sooner written.
        params[name] = values if any(value is not None for value in values) else None
    return params


def make_key_contention_error(request: EnqueueRequest) -> RuntimeError:
    """Return the error for a key that is never held when it is looked at, and never free when it is taken."""
    return RuntimeError(f"a unique key of {request.task} was taken and freed again and again: {MAX_INSERT_TRIES} times")


def _map_jobs_by_unique_key(rows: Iterable[Sequence[Any]]) -> dict[str | None, EnqueuedJob]:
    return {
        key: EnqueuedJob(job_id=job_id, state=state, enqueued_at=enqueued_at, existing=True)
        for key, job_id, state, enqueued_at in rows
    }
