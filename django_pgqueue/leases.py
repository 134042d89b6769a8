"""Claim ready jobs, reclaim expired jobs and renew leases.

The worker, the consumer API and the test helpers all claim through `claim()`. Paused queues and queue
concurrency are applied by its caller, `policies.queues`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

from django.db import DatabaseError, connections, transaction
from django.db.models import BooleanField, QuerySet
from django.db.models.expressions import RawSQL
from psycopg.sql import Literal

from .bounds import LEASE
from .database import queue_database
from .lease import NOWHERE, START, Key, Lease, Position, best_first, columns, leases_of, left_alone
from .models import Job
from .refusals import Refusals, in_parts
from .rejections import record
from .sql import claiming
from .states import Action, Verdict
from .verdicts import Refused, sort_out

NO_QUEUES: tuple[str, ...] = ()
# The minimum number of jobs that claim_in_parts() tries, to get past the rows that cannot be updated.
MIN_JOBS_TO_TRY = 100

# Conditions on the claim's candidates. They refer to the "wanted" row and the parameters of the outer statement.
_IN_QUEUE_AFTER_CURSOR = RawSQL(
    "django_pgqueue_job.queue = wanted.queue"
    " AND ((-django_pgqueue_job.priority), django_pgqueue_job.id) > (wanted.negated_priority, wanted.id)",
    (),
    output_field=BooleanField(),
)
# COALESCE hides this condition from the planner, which would otherwise expect no rows and sort the whole queue.
_NOT_SKIPPED = RawSQL(
    "COALESCE(django_pgqueue_job.id <> ALL (%%(skip_ids)s::bigint[])"
    " AND django_pgqueue_job.task <> ALL (%%(skip_tasks)s::text[]), true)",
    (),
    output_field=BooleanField(),
)
_IN_ONLY_IDS = RawSQL(
    "django_pgqueue_job.id = ANY (%%(only_ids)s::bigint[])", (), output_field=BooleanField()
)
# The compiled candidates queries. Compiling one takes longer than running it.
_candidates_sql: dict[tuple[str, ...], str] = {}


def claim(
    *,
    worker: str,
    queues: Sequence[str] | None = None,
    limit: int = 1,
    free_slots: int | None = None,
    lease: timedelta = LEASE.default,
    after: Mapping[str, Position] = NOWHERE,
    only_ids: Sequence[int] | None = None,
    skip_ids: Sequence[int] = (),
    skip_tasks: Sequence[str] = (),
    using: str | None = None,
) -> list[Lease]:
    """Lock ready jobs, increment their generation and lease them to a worker, in one statement.

    Args:
        worker: The ID of the claiming worker.
        queues: The queue names, in the order to take jobs from them. Defaults to all queues.
        limit: The maximum number of jobs.
        free_slots: How many jobs can start immediately. Defaults to `limit`. Beyond this number, the claim stops
            before the first job on its last attempt, because a crash would fail that job without running it.
        lease: The lease duration, counted on the database clock.
        after: The claim cursor: for each queue, the index position after which the scan starts.
        only_ids: Consider only these job IDs.
        skip_ids: Job IDs to skip.
        skip_tasks: Task paths whose jobs to skip.
        using: The database alias. Defaults to the queue's database.

    Returns:
        The new leases, highest priority first and then by job ID. Locked rows are skipped.

    Raises:
        DatabaseError: If the statement or the commit fails.
    """
    using = queue_database(using)
    if queues is None:
        queues = ready_queues(using=using)
    if not queues or limit < 1:
        return []
    params = {
        "worker": worker,
        "queues": list(queues),
        "limit": limit,
        "free_slots": limit if free_slots is None else free_slots,
        "lease": lease,
        "after_priorities": [after.get(queue, START)[0] for queue in queues],
        "after_ids": [after.get(queue, START)[1] for queue in queues],
        "only_ids": list(only_ids or ()),
        "skip_ids": list(skip_ids),
        "skip_tasks": list(skip_tasks),
    }
    conditions = [_IN_QUEUE_AFTER_CURSOR]
    if skip_ids or skip_tasks:
        conditions.append(_NOT_SKIPPED)
    if only_ids is not None:
        conditions.append(_IN_ONLY_IDS)
    cache_key = (using, *(condition.sql for condition in conditions))

    with transaction.atomic(using=using, savepoint=False):
        if cache_key not in _candidates_sql:
            jobs = (
                Job.objects.using(using).claimable().filter(*conditions).select_for_update(skip_locked=True)
            )
            _candidates_sql[cache_key] = _compile(jobs.values("id", "attempts", "max_attempts"))
        # LATERAL scans the index pgqueue_job_ready once per queue. Without MATERIALIZED, a plan based on stale
        # statistics can repeat the scan and exceed the limit. ARRAY() makes the UPDATE use the primary key.
        # The WHERE clause keeps the candidates before any job that is on its last attempt and has no free slot.
        sql = f"""
            WITH candidate AS MATERIALIZED (
                SELECT id, attempts >= max_attempts - 1 AS is_last_attempt, row_number() OVER () AS number
                FROM (
                    SELECT job.*
                    FROM unnest(%(queues)s::text[], %(after_priorities)s::smallint[], %(after_ids)s::bigint[])
                        AS wanted (queue, negated_priority, id)
                    CROSS JOIN LATERAL ({_candidates_sql[cache_key]} LIMIT %(limit)s) AS job
                    LIMIT %(limit)s
                ) AS locked
            )
            UPDATE django_pgqueue_job AS j
            SET state = 'running', generation = j.generation + 1,
                lease_until = clock_timestamp() + %(lease)s::interval, {claiming.RECORD_ATTEMPT}
            WHERE j.id = ANY (ARRAY(
                SELECT id FROM candidate
                WHERE number < ALL (SELECT number FROM candidate WHERE is_last_attempt AND number > %(free_slots)s)
            ))
            RETURNING {claiming.LEASE_COLUMNS}, {claiming.SECONDS_WAITED}
        """
        return best_first(_leases(sql, params, worker, lease, using))


def _compile(queryset: QuerySet[Job, Any]) -> str:
    """Return the SQL of a queryset with its parameters as literals.

    A prepared statement can use a partial index only if the state appears in its text.
    """
    sql, params = queryset.query.get_compiler(using=queryset.db).as_sql()
    return str(sql % tuple(Literal(value).as_string() for value in params))


def claim_in_parts(
    *,
    worker: str,
    queue: str,
    limit: int,
    lease: timedelta,
    refused: Refusals[int],
    skip_tasks: Sequence[str] = (),
    get_capacity: Callable[[], int] | None = None,
    using: str,
) -> list[Lease]:
    """Claim in smaller and smaller batches, to get past rows whose update fails (in a trigger, for example).

    Each batch is a separate transaction. The IDs of the failing rows are added to `refused`. `get_capacity` is
    called in each transaction and returns how many more jobs the queue may run. For the other arguments, see
    `claim()`.
    """
    if limit < 1:
        return []
    jobs = Job.objects.using(using).claimable().filter(queue=queue)
    jobs = jobs.exclude(pk__in=refused.passed_over()).exclude(task__in=skip_tasks)
    with transaction.atomic(using=using):
        unlocked_ids = jobs.select_for_update(skip_locked=True).values_list("pk", flat=True)
        job_ids = list(unlocked_ids[: max(limit, MIN_JOBS_TO_TRY)])
    leases: list[Lease] = []

    def claim_batch(ids: Sequence[int]) -> None:
        with transaction.atomic(using=using):
            count = min(limit - len(leases), limit if get_capacity is None else get_capacity())
            batch = claim(worker=worker, queues=[queue], limit=count, lease=lease, only_ids=ids, using=using)
        leases.extend(batch)

    in_parts(claim_batch, job_ids, refused.note)
    return leases


def reclaim(
    *,
    worker: str,
    queues: Sequence[str] | None = None,
    excluded: Sequence[str] = NO_QUEUES,
    held: Collection[Key] = (),
    among: Sequence[int] | None = None,
    limit: int = 1,
    lease: timedelta = LEASE.default,
    using: str | None = None,
) -> list[Lease]:
    """Claim up to `limit` jobs whose lease has expired and that have attempts left, highest priority first.

    The same statement records each lost attempt as a failure. `held` lists the caller's own leases, which are
    skipped because the caller may still renew them. `among` restricts the job IDs, and `excluded` names queues to
    skip. For the other arguments, see `claim()`.
    """
    if limit < 1:
        return []
    using = queue_database(using)
    given = {
        "queues": None if queues is None else list(queues),
        "excluded": list(excluded),
        **left_alone(held),
        "among": None if among is None else list(among),
        "limit": limit,
        "lease": lease,
        "worker": worker,
    }
    return best_first(_leases(claiming.RECLAIM, given, worker, lease, using))


def orphans(*, worker: str, known: Collection[Key], lease: timedelta, using: str) -> list[Lease]:
    """Return the leases that this worker holds in the table and whose keys are not among the known ones.

    They are claims whose commit succeeded and whose reply was lost: the worker's id is unique to one run of a process.
    Only the loop that claims may call this, and only between claims.
    """
    held = _leases(claiming.ORPHANS, {"worker": worker}, worker, lease, using)
    return [item for item in held if item.key not in known]


def ready_queues(*, using: str) -> list[str]:
    """Return the names of the queues that have ready jobs; the cost is per queue, not per job."""
    with connections[using].cursor() as cursor:
        cursor.execute(claiming.READY_QUEUES)
        return [row[0] for row in cursor.fetchall()]


@dataclass(frozen=True, slots=True, kw_only=True)
class Renewal:
    """What a heartbeat learned, as lease keys: renewed (and of these, which shall stop), busy, or lost.

    A busy job is still under its lease, but its row is locked, by its own fence or by somebody else. Of those `refused`
    the database would not change the row: nothing is known of them, and they were not renewed.
    """

    renewed: frozenset[Key] = frozenset()
    cancel_requested: frozenset[Key] = frozenset()
    busy: frozenset[Key] = frozenset()
    lost: tuple[Refused, ...] = ()
    refused: Mapping[Key, DatabaseError] = field(default_factory=dict)


def renew(leases: Sequence[Lease], *, using: str | None = None) -> Renewal:
    """Push these leases ahead by their own duration, in one statement that waits for nobody.

    Only a claim that still owns its job is renewed; under strict fencing an expired lease is not.
    Lost ones are recorded as rejections.
    """
    using = queue_database(using)
    renewal = push(leases, using=using)
    record(renewal.lost, using=using)
    return renewal


def push(leases: Sequence[Lease], *, using: str) -> Renewal:
    """Do as `renew`, and leave it to the caller which of the lost ones were really refused."""
    asked = sorted(leases, key=lambda lease: lease.job_id)
    if not asked:
        return Renewal()
    rows: list[Any] = []
    refused: dict[Key, DatabaseError] = {}

    def push_part(part: Sequence[Lease]) -> None:
        rows.extend(_pushed(part, using))

    if connections[using].in_atomic_block:  # what the database refuses there spoils the caller's transaction
        push_part(asked)
    else:
        in_parts(push_part, asked, lambda lease, error: refused.update({lease.key: error}))
    renewed = frozenset((row[0], row[1], row[2]) for row in rows)
    missing = [lease for lease in asked if lease.key not in renewed and lease.key not in refused]
    judged = _let_locked_be(sort_out(missing, Action.RENEW, using=using), using)
    return Renewal(
        renewed=renewed,
        cancel_requested=frozenset((row[0], row[1], row[2]) for row in rows if row[3]),
        busy=frozenset(lease.key for lease, reply in zip(missing, judged, strict=True) if reply is None),
        lost=tuple(reply for reply in judged if reply),
        refused=refused,
    )


def _pushed(asked: Sequence[Lease], using: str) -> list[Any]:
    with connections[using].cursor() as cursor:
        cursor.execute(
            claiming.RENEW,
            {
                **columns(asked),
                "leases": [lease.duration for lease in asked],
                "stricts": [lease.is_strict for lease in asked],
            },
        )
        return list(cursor.fetchall())


def _let_locked_be(judged: list[Refused | None], using: str) -> list[Refused | None]:
    """Take back the verdict `expired` on jobs whose rows are locked: by their own fences, maybe, which renew them."""
    expired = [reply.job_id for reply in judged if reply and reply.verdict == Verdict.EXPIRED]
    if not expired:
        return judged
    with transaction.atomic(using=using):
        jobs = Job.objects.using(using).expired().filter(pk__in=expired).order_by("pk")
        free = set(jobs.select_for_update(skip_locked=True, no_key=True).values_list("pk", flat=True))
    return [
        None if reply and reply.verdict == Verdict.EXPIRED and reply.job_id not in free else reply
        for reply in judged
    ]


def _leases(
    statement: str, given: Mapping[str, Any], worker: str, duration: timedelta, using: str
) -> list[Lease]:
    with connections[using].cursor() as cursor:
        cursor.execute(statement, given)
        rows = cursor.fetchall()
    return leases_of(rows, worker, duration)
