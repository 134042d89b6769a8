"""Determine why a fenced write changed no row, and record it in the `Rejection` table.

Completions, lease renewals and fenced blocks all use this module.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from django.db import connections

from ..constants import WAITING_STATES, Action, FailureKind, State, Verdict
from ..db.connections import outside_transaction, atomic_with_lock_timeout
from ..db.errors import first_line, is_outage
from ..db.sql import CLAIM_TIME, claimed_at_sql
from ..log import log_extra, logger
from ..models import Rejection
from ..models.querysets import FromEpochMicroseconds
from ..signals import completion_rejected, send_signal
from .lease import Key, Lease, columns


def sort_out(leases: Sequence[Lease], action: Action, *, using: str) -> list[RejectedWrite | None]:
    """Say of each lease whose write changed nothing how it was refused; None if it still owns its job."""
    if not leases:
        return []
    seen = observe(leases, using=using)
    return [_judged(lease, action, seen.get(lease.key)) for lease in leases]


def _judged(lease: Lease, action: Action, row: JobSnapshot | None) -> RejectedWrite | None:
    verdict = judge(row, lease, action)
    return (
        None if verdict is None else RejectedWrite(lease=lease, action=action, verdict=verdict, observed=row)
    )


class JobSnapshot(NamedTuple):
    """A job's row as it was when a write was refused: the columns of OBSERVE.

    `claimed` is the time of the row's last claim as a lease carries it. `since_…` are by the database's clock.
    `failed_as` is the kind of the failure that the writer's claim left, None if it left none; `given_to` the worker to
    whom the row says that the writer's generation was given, None where it no longer tells; `was_retried` whether an
    operator retried the job after it was done under that generation.
    """

    job_id: int
    generation: int
    claimed: int
    state: str
    lease_until: datetime | None
    finished_at: datetime | None
    since_lease: timedelta | None
    since_claim: timedelta | None
    since_end: timedelta | None
    failed_as: str | None
    given_to: str | None
    was_retried: bool

    def is_of(self, lease: Lease) -> bool:
        """Whether the row's last claim is that of `lease`."""
        return (self.generation, self.claimed) == (lease.generation, lease.claimed)


@dataclass(frozen=True, slots=True, kw_only=True)
class RejectedWrite:
    """A write that failed the fencing check, with the reason and the state of the job at that time."""

    lease: Lease
    action: Action
    verdict: Verdict
    observed: JobSnapshot | None

    @property
    def job_id(self) -> int:
        """The job's id."""
        return self.lease.job_id

    @property
    def generation(self) -> int:
        """The writer's generation."""
        return self.lease.generation

    @property
    def key(self) -> Key:
        """The key of the lease whose write it was."""
        return self.lease.key

    @property
    def state_left(self) -> str | None:
        """The state that this claim left the job in, if the row still shows it."""
        seen = self.observed
        return seen.state if seen is not None and seen.is_of(self.lease) else None

    @property
    def late_by(self) -> timedelta | None:
        """How long after the loss the write came; None where the row does not tell."""
        seen = self.observed
        if seen is None:
            return None
        since = {
            Verdict.SUPERSEDED: seen.since_claim,
            Verdict.EXPIRED: seen.since_lease,
            Verdict.NOT_RUNNING: seen.since_end,
        }.get(self.verdict)
        return None if since is None else max(since, timedelta(0))


# What the rows of refused writes say now; how long ago the lease ran out, the last claim was made and the job ended, by
# this clock alone (in Python naive times repeat themselves in the hour that a clock is set back); as what the writer's
# own claim is known to have failed; to whom its generation was given: NULL where the row no longer tells, '' if even
# its first claim is a later one; and whether an operator retried a job that was done under it (of the newest events: a
# job that snoozes for weeks has many). No lock. Primary key of the jobs, foreign key of the failures, index of the
# events.
OBSERVE = f"""
    SELECT asked.id, asked.generation, asked.claimed, j.generation, {CLAIM_TIME}, j.state, j.lease_until,
           j.finished_at, clock_timestamp() - j.lease_until, clock_timestamp() - j.last_attempted_at,
           clock_timestamp() - j.finished_at,
           (SELECT f.kind FROM django_pgqueue_failure AS f
            WHERE f.job_id = j.id AND f.generation = asked.generation
              AND f.claimed_at = {claimed_at_sql("asked")} ORDER BY f.id DESC LIMIT 1),
           CASE WHEN j.started_at > {claimed_at_sql("asked")} THEN ''
                WHEN j.generation - asked.generation BETWEEN 0 AND cardinality(j.worker_ids) - 1
                THEN j.worker_ids[cardinality(j.worker_ids) - (j.generation - asked.generation)::int] END,
           EXISTS (SELECT FROM (SELECT e.note, e.kind, e.generation FROM django_pgqueue_event AS e WHERE e.job_id = j.id
                                ORDER BY e.id DESC LIMIT 100) AS newest
                   WHERE newest.kind = 'retried' AND newest.generation = asked.generation
                     AND newest.note = 'it was done')
    FROM unnest(%(ids)s::bigint[], %(generations)s::bigint[], %(claims)s::bigint[]) AS asked (id, generation, claimed)
    JOIN django_pgqueue_job AS j ON j.id = asked.id
    WHERE j.id = ANY (%(ids)s::bigint[])
"""


def observe(leases: Sequence[Lease], *, using: str) -> dict[Key, JobSnapshot]:
    """Return what the rows of these leases say now, by their keys; one without a row is left out."""
    with connections[using].cursor() as cursor:
        cursor.execute(OBSERVE, columns(leases))
        rows = cursor.fetchall()
    return {(row[0], row[1], row[2]): JobSnapshot(row[0], *row[3:]) for row in rows}


def judge(observed: JobSnapshot | None, lease: Lease, action: Action) -> Verdict | None:
    """Return the verdict on a write that changed no row; None if the writer still owns the job (it was locked).

    `already_accepted` needs that this same claim has ended the job that same way: then the reply to an earlier
    commit was lost. A job that ended because the lease ran out was ended by nobody's write. A row whose generation
    was given out again, after a failover that lost the writer's claim, belongs to that other claim.
    """
    if observed is None:
        return Verdict.MISSING
    has_failed = observed.failed_as not in (None, FailureKind.LEASE_EXPIRED)
    if observed.generation > lease.generation:
        # Its own failure is on record, or it left none, not even for a lease that ran out, and so it gave the
        # job back: another attempt has begun since, as it should.
        gave_back = (
            observed.failed_as is None
            and observed.given_to in (None, lease.worker)
            and not observed.was_retried
        )
        went_through = {Action.FAIL: has_failed, Action.RELEASE: gave_back}.get(action, False)
        return Verdict.ALREADY_ACCEPTED if went_through else Verdict.SUPERSEDED
    if observed.generation < lease.generation:
        return Verdict.NOT_RUNNING  # this claim was never committed, or the server has lost it
    if not observed.is_of(lease):
        return Verdict.SUPERSEDED
    if observed.state == State.RUNNING:
        expired = observed.since_lease is not None and observed.since_lease >= timedelta(0)
        return Verdict.EXPIRED if lease.is_strict and expired else None
    given_back = observed.state in (*WAITING_STATES, State.CANCELLED)
    repeated = {
        Action.COMPLETE: observed.state == State.DONE,
        Action.FAIL: has_failed and observed.state != State.DONE,
        Action.RELEASE: observed.failed_as is None and given_back and not observed.was_retried,
    }.get(action, False)
    return Verdict.ALREADY_ACCEPTED if repeated else Verdict.NOT_RUNNING


def record(refused: Sequence[RejectedWrite], *, using: str, wait: bool = True) -> None:
    """Keep refused writes as rows, in a transaction of their own, and tell who listens.

    Raises only if the database is away, or, without `wait`, if somebody has locked the ledger (`db.errors.is_locked`):
    then nothing was told either, and it is to be tried again. A ledger that refuses its rows (a trigger, a full table)
    is logged as an error, and changes nothing for the job or its worker.
    """
    if not refused:
        return
    rows = [
        Rejection(
            **_facts(item),
            claimed_at=FromEpochMicroseconds(item.lease.claimed),
            seen_claimed_at=_seen_claim(item),
            seen_lease_until=item.observed.lease_until if item.observed else None,
            seen_state=item.observed.state if item.observed else "",
        )
        for item in refused
    ]
    try:
        with outside_transaction(using), atomic_with_lock_timeout(using, wait=wait):
            Rejection.objects.using(using).bulk_create(rows)
    except Exception as error:
        if is_outage(error):
            raise
        logger.error(
            "Rejected writes could not be recorded (%s); the jobs are not affected",
            first_line(error),
            exc_info=True,
            extra=log_extra("rejection_not_saved"),
        )
    RECORDED.add(Counter((str(item.action), str(item.verdict)) for item in refused))
    for item in refused:
        if item.action != Action.RENEW:  # the heartbeat tells of a lost lease by itself
            _tell(item)


def _tell(item: RejectedWrite) -> None:
    facts = _facts(item)
    logger.warning(
        "Job %(job_id)s (%(task)s): %(action)s by generation %(generation)s was refused (%(verdict)s; %(why)s)",
        {**facts, "task": item.lease.task, "why": _why(item)},
        extra=log_extra("rejected", item.lease),
    )
    send_signal(completion_rejected, Rejection, **facts)


def _why(item: RejectedWrite) -> str:
    seen = item.observed
    if seen is None:
        return "the job is gone"
    if item.verdict == Verdict.SUPERSEDED and seen.generation == item.lease.generation:
        return "the server has given this number to another claim"
    return f"the job is at generation {seen.generation}"


def _seen_claim(item: RejectedWrite) -> FromEpochMicroseconds | None:
    seen = item.observed
    return None if seen is None or seen.claimed < 0 else FromEpochMicroseconds(seen.claimed)


def _facts(item: RejectedWrite) -> dict[str, Any]:
    return {
        "job_id": item.lease.job_id,
        "generation": item.lease.generation,
        "worker": item.lease.worker,
        "action": item.action,
        "verdict": item.verdict,
        "late_by": item.late_by,
        "current_generation": item.observed.generation if item.observed else None,
    }


# How many, by action and verdict.
ByVerdict = Mapping[tuple[str, str], int]


class Recorded:
    """How many writes of this process were refused since its start, or since `take`; for metrics. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._counts: Counter[tuple[str, str]] = Counter()

    def add(self, refused: ByVerdict) -> None:
        """Count these too."""
        with self._lock:
            self._counts.update(refused)

    def counts(self) -> ByVerdict:
        """Return what was counted."""
        with self._lock:
            return dict(self._counts)

    def take(self) -> ByVerdict:
        """Return what was counted, and begin anew."""
        with self._lock:
            counts, self._counts = self._counts, Counter()
            return counts


RECORDED = Recorded()
