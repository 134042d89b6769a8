"""Insert many jobs in batches of limited size, for the backend, workflows and schedules.

`enqueue_many()` uses `COPY` for jobs that differ only in their arguments. `enqueue_each()` also handles
unique keys, limits and expiry times. `enqueue_various()` inserts unrelated jobs.
"""

from __future__ import annotations

import re
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import starmap
from typing import NamedTuple, TypeVar

from django.db import connections, transaction

from ..db.notify import notify_after_commit
from ..db.routing import queue_database
from .enqueue import (
    COLUMNS,
    DUE_TIME,
    OWN_ARRAYS,
    OWN_COLUMNS,
    RETURNING_NEW,
    TRIES,
    UNLESS_HELD,
    Enqueued,
    HoldersExpired,
    Request,
    enqueue,
    holders_of,
    insert_values,
    taken_and_freed,
    together,
)

Item = TypeVar("Item")

BATCH = 2000
BATCH_CHARS = 4 * 1024 * 1024


# Many jobs that differ only in their arguments: COPY, which returns no ids, so they are taken from the sequence
# beforehand (USAGE on it is needed, which the table's owner has). No lock.
MANY_BEGIN = f"""
    SELECT CASE WHEN due.at > statement_timestamp() THEN 'scheduled' ELSE 'ready' END, due.at::text,
           pg_get_serial_sequence('django_pgqueue_job', 'id')
    FROM {DUE_TIME}
"""
MANY_IDS = "SELECT nextval(%(sequence)s::regclass) FROM generate_series(1, %(count)s)"
MANY_COPY = """
    COPY django_pgqueue_job (id, payload, task, queue, priority, state, run_after, max_attempts, backend) FROM STDIN
"""
MANY_COPY_HEADERS = MANY_COPY.replace("backend)", "backend, headers)")


def enqueue_many(
    request: Request, payloads: Iterable[str], *, hint: bool = True, using: str | None = None
) -> array[int]:
    """Insert a job like `request` for each payload, a few thousand per round trip; return their ids in order.

    All or nothing, in the caller's transaction. Reads the payloads as it goes: memory is 8 bytes a job.
    Raises ValueError for a request with a key, a limit or a time to expire: see `enqueue_each`.
    """
    if not request._replace(run_after=None, delay=None, headers=None).is_plain:
        raise ValueError(f"{request} is not plain: give enqueue_each() one for each job")
    using = queue_database(using)
    connection = connections[using]
    given = request._asdict()
    statement = MANY_COPY if request.headers is None else MANY_COPY_HEADERS
    ids: array[int] = array("q")
    with transaction.atomic(using=using):
        for batch in batches(payloads, len):
            with connection.cursor() as cursor:
                if not ids:
                    cursor.execute(MANY_BEGIN, given)
                    state, run_after, sequence = cursor.fetchone()
                cursor.execute(MANY_IDS, {"sequence": sequence, "count": len(batch)})
                new = sorted(row[0] for row in cursor.fetchall())
                with connection.wrap_database_errors, cursor.copy(statement) as copy:
                    copy.write(_format_copy_rows(request, new, batch, state, run_after))
            ids.extend(new)
        if ids and hint:
            notify_after_commit(state, using=using)
    return ids


def _format_copy_rows(
    request: Request, ids: list[int], payloads: list[str], state: str, run_after: str
) -> str:
    """Return the rows in the text format of COPY."""
    shared = (
        request.task,
        request.queue,
        request.priority,
        state,
        run_after,
        request.max_attempts,
        request.backend,
        *(() if request.headers is None else (request.headers,)),
    )
    rest = "\t".join(_escape_copy_text(str(value)) for value in shared)
    return "".join(
        f"{job_id}\t{_escape_copy_text(payload)}\t{rest}\n"
        for job_id, payload in zip(ids, payloads, strict=True)
    )


def _escape_copy_text(text: str) -> str:
    return text.replace("\\", r"\\").replace("\t", r"\t").replace("\n", r"\n").replace("\r", r"\r")


class Many(NamedTuple):
    """The ids of the jobs in the order of the requests, and a 1 for each that stood there already."""

    ids: array[int]
    existing: bytearray


class Placed(NamedTuple):
    """A request, and where it stood among those that were given."""

    place: int
    request: Request


def enqueue_each(requests: Iterable[Request], *, hint: bool = True, using: str | None = None) -> Many:
    """Insert a job for each request atomically, in the caller's transaction. All requests are held in memory.

    The requests may differ only in their payload, unique key and limit. A request whose unique key is already
    held, even by a job from the same call, gets the ID of the job that holds the key.
    """
    using = queue_database(using)
    with transaction.atomic(using=using):
        # Concurrent calls must insert keys in the same order, across all batches, or they could deadlock.
        # The sort is stable, so requests with the same key keep their order.
        ordered = sorted(
            starmap(Placed, enumerate(requests)), key=lambda placed: placed.request.unique_key or ""
        )
        if not ordered:
            return Many(array("q"), bytearray())
        try:
            return _enqueue(ordered, alone=bool(ordered[0].request.replaces), hint=hint, using=using)
        except HoldersExpired:
            return _enqueue(ordered, alone=True, hint=hint, using=using)


def _enqueue(ordered: list[Placed], *, alone: bool, hint: bool, using: str) -> Many:
    """Insert the sorted requests. Replacing jobs requires `alone`, which excludes other bulk calls for the task."""
    many = Many(array("q", bytes(8 * len(ordered))), bytearray(len(ordered)))
    states: set[str] = set()
    with transaction.atomic(using=using, savepoint=not alone):
        run_after = _begin(ordered, many, alone, using)
        for batch in batches(ordered, lambda placed: len(placed.request.payload)):
            states |= _place(batch, many, run_after, alone=alone, hint=hint, using=using)
        for state in sorted(states) if hint else ():
            notify_after_commit(state, using=using)
    return many


# Many that differ in their keys too, and leave out those whose unique key is held. They come sorted by it, over all
# batches, and are inserted in that order: two sessions that take the same keys would else wait for each other for ever.
# Where they replace, rows are locked before keys are taken: so such a call is `alone`, and waits for the others of its
# task, until their commits, and they for it. Those that replace nothing do not wait for each other.
MANY_TURN = """
    SELECT CASE WHEN %(alone)s THEN pg_advisory_xact_lock(hashtext('django_pgqueue'), hashtext(%(task)s))
                ELSE pg_advisory_xact_lock_shared(hashtext('django_pgqueue'), hashtext(%(task)s)) END
"""


def _begin(ordered: list[Placed], many: Many, alone: bool, using: str) -> str:
    """Take the task's advisory lock, assign job IDs in the original order, and return the jobs' due time."""
    with connections[using].cursor() as cursor:
        cursor.execute(MANY_TURN, {"alone": alone, "task": ordered[0].request.task})
        cursor.execute(MANY_BEGIN, ordered[0].request._asdict())
        (_, run_after, sequence) = cursor.fetchone()
        for start in range(0, len(ordered), BATCH):
            count = min(BATCH, len(ordered) - start)
            cursor.execute(MANY_IDS, {"sequence": sequence, "count": count})
            many.ids[start : start + count] = array("q", sorted(row[0] for row in cursor.fetchall()))
    return str(run_after)


def _place(
    batch: list[Placed], many: Many, run_after: str, *, alone: bool, hint: bool, using: str
) -> set[str]:
    """Insert a batch, or find who stands for its jobs; return the states of the new ones.

    A holder that has come and gone since the first look has freed its key again. Then all of the batch is done anew:
    to take that key now, behind greater ones, would be out of order.
    """
    for _ in range(TRIES):
        with transaction.atomic(using=using):
            holders = holders_of([placed.request for placed in batch], alone=alone, hint=hint, using=using)
            free = [placed for placed in batch if placed.request.unique_key not in holders]
            new = _insert(free, many, run_after, using)
            refused = [placed for placed in free if many.ids[placed.place] not in new]
            holders |= holders_of([placed.request for placed in refused], alone=alone, hint=hint, using=using)
            if all(placed.request.unique_key in holders for placed in refused):
                for place, request in batch:
                    if many.ids[place] not in new:
                        many.ids[place], many.existing[place] = holders[request.unique_key].job_id, True
                return set(new.values())
            transaction.set_rollback(True, using=using)
    raise taken_and_freed(batch[0].request)


MANY_OWN = f"""
    INSERT INTO django_pgqueue_job (id, {COLUMNS})
    SELECT own.id, {insert_values("own.{}")}
    FROM {DUE_TIME}, unnest(%(ids)s::bigint[], {OWN_ARRAYS}) WITH ORDINALITY AS own (id, {OWN_COLUMNS}, place)
    ORDER BY own.place
    {UNLESS_HELD} RETURNING id, state
"""


def _insert(batch: list[Placed], many: Many, run_after: str, using: str) -> dict[int, str]:
    """Insert those whose keys are free; return their ids and states."""
    if not batch:
        return {}
    given = together([placed.request for placed in batch])
    given |= {"ids": [many.ids[placed.place] for placed in batch], "run_after": run_after}
    with connections[using].cursor() as cursor:
        cursor.execute(MANY_OWN, given)
        return dict(cursor.fetchall())


_SQL_TYPES = {
    "task": "text",
    "payload": "text",
    "queue": "text",
    "priority": "int",
    "max_attempts": "int",
    "backend": "text",
    "run_after": "timestamptz",
    "delay": "interval",
    "unique_key": "text",
    "unique_until_start": "boolean",
    "limit_key": "text",
    "limit_concurrency": "int",
    "limit_rate": "float8",
    "limit_burst": "float8",
    "expires_in": "interval",
    "headers": "text",
    "awaits_prerequisites": "boolean",
    "has_dependents": "boolean",
}
_SELECT_VARIOUS = re.sub(
    r"%\((\w+)\)s", r"own.\1", f"SELECT {insert_values('%({})s')} FROM own, LATERAL {DUE_TIME}"
)
# Inserts unrelated jobs that have no unique key, in the order given. Locks only the new rows.
VARIOUS = f"""
    WITH own ({", ".join(_SQL_TYPES)}, place) AS (
        SELECT * FROM unnest({", ".join(f"%({name})s::{kind}[]" for name, kind in _SQL_TYPES.items())}) WITH ORDINALITY)
    INSERT INTO django_pgqueue_job ({COLUMNS}) {_SELECT_VARIOUS} ORDER BY own.place {RETURNING_NEW}
"""


def enqueue_various(requests: Sequence[Request], *, hint: bool = True, using: str) -> list[Enqueued]:
    """Insert a job for each request in the caller's transaction; return them in order.

    Those with a unique key take a statement each: a live job may stand for them. With `hint`, listening workers are
    told after the commit, but not of those that wait for others.
    """
    jobs: dict[int, Enqueued] = {}
    free = []
    for place, request in enumerate(requests):
        if request.unique_key is None:
            free.append(place)
        else:
            jobs[place] = enqueue(request, hint=hint, using=using)
    for batch in batches(free, lambda place: len(requests[place].payload)):
        rows = zip(*(requests[place] for place in batch), strict=True)
        with connections[using].cursor() as cursor:
            cursor.execute(VARIOUS, dict(zip(Request._fields, map(list, rows), strict=True)))
            new = cursor.fetchall()
        for place, (job_id, state, enqueued_at) in zip(batch, new, strict=True):
            jobs[place] = Enqueued(job_id=job_id, state=state, enqueued_at=enqueued_at)
            if hint and not requests[place].awaits_prerequisites:
                notify_after_commit(state, using=using, key=requests[place].limit_key)
    return [jobs[place] for place in range(len(requests))]


def batches(items: Iterable[Item], size_of: Callable[[Item], int]) -> Iterator[list[Item]]:
    """Divide jobs to be into batches, by the characters of their payloads."""
    batch: list[Item] = []
    size = 0
    for item in items:
        batch.append(item)
        size += size_of(item)
        if len(batch) >= BATCH or size >= BATCH_CHARS:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch
