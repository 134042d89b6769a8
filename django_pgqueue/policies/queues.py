"""What people have told queues, and what comes of it for a claim.

A paused queue is left alone: nothing is claimed from it and no expired job of it reclaimed, while its running jobs
finish. From one with a concurrency no more is claimed than there is room for, over all workers.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

from django.db import connections, transaction

from .. import leases
from ..bounds import LEASE
from ..database import queue_database
from ..lease import Key, Lease
from ..sql import queueing
from ..states import EVERY_QUEUE


class Told(NamedTuple):
    """What queues are told, as of one look-up: the paused ones (`*`: every queue), and those with a concurrency.

    `ready` are the names of those with ready jobs, if they were looked for.
    """

    ready: frozenset[str] = frozenset()
    paused: frozenset[str] = frozenset()
    limited: frozenset[str] = frozenset()

    def open(self, names: Collection[str]) -> list[str]:
        """Return those of `names` that are not paused."""
        return [] if EVERY_QUEUE in self.paused else [name for name in names if name not in self.paused]


class Taken(NamedTuple):
    """What a claim came back with, and whether there may be more: a queue's row was locked, by another claim mostly."""

    leases: list[Lease]
    is_contended: bool = False


def look_up(*, ready: bool, using: str) -> Told:
    """Return what queues are told and, with `ready`, which have ready jobs; one statement, without a lock."""
    with connections[using].cursor() as cursor:
        cursor.execute(queueing.READY_AND_TOLD if ready else queueing.TOLD)
        rows = cursor.fetchall()
    return Told(*(frozenset(row[0] for row in rows if row[column]) for column in (1, 2, 3)))


def claim_as_told(
    queues: Sequence[str], told: Told, *, limit: int, free_slots: int, using: str, **options: Any
) -> Taken:
    """Claim up to `limit` ready jobs from unpaused queues, within each queue's concurrency limit.

    Jobs of a limited queue are claimed only for `free_slots`: a prefetched job would count against the limit
    while another worker could be running it. `options` are passed to `leases.claim()`.
    """
    limited = [name for name in queues if name in told.limited]
    unlimited = [name for name in queues if name not in told.limited]
    if not limited:
        return Taken(leases.claim(queues=queues, limit=limit, free_slots=free_slots, using=using, **options))
    claimed: list[Lease] = []
    with transaction.atomic(using=using, savepoint=False):
        concurrency = lock(limited, using=using)
        for name in queues:
            if len(claimed) >= limit:
                break
            slots = max(free_slots - len(claimed), 0)
            if name in concurrency and (capacity := room(name, concurrency[name], using=using)) > 0:
                batch = leases.claim(queues=[name], limit=min(capacity, slots), using=using, **options)
                if batch or (not free_slots and name in leases.ready_queues(using=using)):
                    # Prefetching from other queues would keep the next free slot from this one.
                    limit = free_slots
                claimed += batch
            elif unlimited and name == unlimited[0]:  # One statement covers all unlimited queues.
                claimed += leases.claim(
                    queues=unlimited, limit=limit - len(claimed), free_slots=slots, using=using, **options
                )
    return Taken(claimed, is_contended=len(concurrency) < len(limited))


def claim_in_parts_as_told(
    queues: Sequence[str], told: Told, *, limit: int, using: str, **options: Any
) -> list[Lease]:
    """Call `leases.claim_in_parts()` for each queue, within its concurrency limit, for `limit` jobs in total."""

    def get_capacity(name: str) -> int:
        concurrency = lock([name], using=using)
        return room(name, concurrency[name], using=using) if concurrency else 0

    claimed: list[Lease] = []
    for name in queues:
        claimed += leases.claim_in_parts(
            queue=name,
            limit=limit - len(claimed),
            get_capacity=partial(get_capacity, name) if name in told.limited else None,
            using=using,
            **options,
        )
    return claimed


def lock(names: Sequence[str], *, using: str) -> dict[str, int]:
    """Lock those of these queues that nobody else has locked; return their concurrencies. In a transaction."""
    with connections[using].cursor() as cursor:
        cursor.execute(queueing.LOCK_LIMITED, {"names": list(names)})
        return dict(cursor.fetchall())


def room(name: str, concurrency: int, *, using: str) -> int:
    """Return how many more jobs of a queue may run, whose row the caller has locked."""
    with connections[using].cursor() as cursor:
        cursor.execute(queueing.COUNT_RUNNING, {"name": name, "most": concurrency})
        return concurrency - int(cursor.fetchone()[0])


def full(names: Collection[str], *, using: str) -> set[str]:
    """Return those of these queues whose places are all taken; none from which somebody claims at this moment."""
    with transaction.atomic(using=using, savepoint=False):
        free = lock(sorted(names), using=using)
        return {name for name, most in free.items() if room(name, most, using=using) <= 0}


def claim(
    *,
    worker: str,
    queues: Sequence[str] | None = None,
    limit: int = 1,
    lease: timedelta = LEASE.default,
    using: str | None = None,
) -> list[Lease]:
    """Claim up to `limit` ready jobs of `queues` (None: of every queue), as far as these are told to run any.

    Each claimed job gets the next generation and a lease of `lease` from the database's clock. Returned in the order of
    the queues, best priority first, then by id; rows that another session has locked are skipped, so this is no global
    FIFO. A queue's concurrency holds under READ COMMITTED, PostgreSQL's default.
    """
    using = queue_database(using)
    told = look_up(ready=queues is None, using=using)
    names = told.open(sorted(told.ready) if queues is None else queues)
    if not names or limit < 1:
        return []
    return claim_as_told(
        names, told, limit=limit, free_slots=limit, worker=worker, lease=lease, using=using
    ).leases


def reclaim(
    *,
    worker: str,
    queues: Sequence[str] | None = None,
    held: Collection[Key] = (),
    limit: int = 1,
    lease: timedelta = LEASE.default,
    using: str | None = None,
) -> list[Lease]:
    """Claim jobs whose lease has expired and that have attempts left. Paused queues are skipped.

    Each lost attempt is recorded as a failure of kind `lease_expired`.

    Args:
        worker: The ID of the claiming worker.
        queues: The queue names. Defaults to all queues.
        held: The `Lease.key` of each job that the caller is running and may still renew. These are skipped.
        limit: The maximum number of jobs.
        lease: The lease duration, counted on the database clock.
        using: The database alias. Defaults to the queue's database.

    Returns:
        The new leases, highest priority first and then by job ID.

    Raises:
        DatabaseError: If the statement fails.
    """
    using = queue_database(using)
    told = look_up(ready=False, using=using)
    if EVERY_QUEUE in told.paused:
        return []
    return leases.reclaim(
        worker=worker,
        queues=queues,
        excluded=sorted(told.paused),
        held=held,
        limit=limit,
        lease=lease,
        using=using,
    )
