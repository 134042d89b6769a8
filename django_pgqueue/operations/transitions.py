"""The state changes behind `operations.jobs` and the admin's job actions.

Each transition is a compare-and-set on the job's state. One statement makes the change and records its event,
so both are atomic in autocommit mode too. The event has the time at which the row lock was acquired.

Each statement takes `ids` and locks the eligible rows by primary key, in id order. For each changed job it
returns the id, the new state, the limit key and whether the job has dependents. `{wait}` is empty or `SKIP
LOCKED`.
"""

from __future__ import annotations

import threading
import time
from array import array
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from itertools import islice
from typing import TYPE_CHECKING, Any

from django.db import DatabaseError, connections, transaction
from django.utils.translation import gettext_noop

from ..constants import FINISHED_STATES, MAX_ACTOR, UNFINISHED_STATES, WAITING_STATES, State
from ..db.errors import bisect_on_error, is_lock_timeout, retry_conflicts
from ..db.notify import notify_after_commit, notify_cancellation
from ..db.routing import queue_database
from ..db.sql import HOLDS_UNIQUE_KEY, due_state_sql
from ..policies.workflows import AWAITS, DEPENDENTS, UNMET, follow_after_commit
from ..serialization import sanitize_text
from .base import GONE, IN_USE, OperationResult, changed, refused, wrong_state

if TYPE_CHECKING:
    from django.db.models import QuerySet

ANY_GENERATION = -1
# How long a person waits for one job's row, which its own run may hold for long.
LOCK_WAIT = timedelta(seconds=2)
# How often a row is asked again that could have been changed and was not, because it changed between two statements.
_TRIES = 50


@dataclass(frozen=True, slots=True, kw_only=True)
class Operation:
    """One thing to do to jobs: its statement, the states in which it can be done, and what the statement is given."""

    statement: str
    states: tuple[State, ...]
    given: Mapping[str, Any] = field(default_factory=dict)


_HELD = """MATERIALIZED (
        SELECT j.id, j.state AS was, j.task, j.unique_key, j.queue, j.priority,
               (j.unique_until_start IS NULL OR j.started_at IS NULL) AS counts
        FROM django_pgqueue_job AS j
        WHERE j.id = ANY (%(ids)s::bigint[]) AND {may}
        ORDER BY j.id FOR UPDATE {{wait}}
    )"""
_EVENTS = """INSERT INTO django_pgqueue_event (job_id, generation, created_at, kind, actor, note)
        SELECT id, generation,"""

CANCEL = f"""
    WITH held AS {_HELD.format(may="j.state IN ('scheduled', 'blocked', 'ready', 'running')")}, changed AS (
        UPDATE django_pgqueue_job AS j
        SET state = CASE WHEN j.state = 'running' THEN j.state ELSE 'cancelled' END,
            cancel_requested_at = COALESCE(j.cancel_requested_at, clock_timestamp()),
            cancel_forced = CASE WHEN j.state = 'running' AND %(force)s THEN true ELSE j.cancel_forced END,
            finished_at = CASE WHEN j.state = 'running' THEN NULL ELSE clock_timestamp() END
        FROM held WHERE j.id = ANY (%(ids)s::bigint[]) AND j.id = held.id
        RETURNING j.id, j.generation, j.state, j.limit_key, j.has_dependents,
                  GREATEST(j.finished_at, j.cancel_requested_at) AS ended_at
    ), event AS (
        {_EVENTS} CASE WHEN state = 'running' THEN clock_timestamp() ELSE ended_at END, 'cancel_requested', %(by)s,
               CASE WHEN state <> 'running' THEN 'cancelled at once' WHEN %(force)s THEN 'by force' ELSE '' END
        FROM changed
    )
    SELECT id, state, limit_key, has_dependents FROM changed
"""


def cancelling(*, force: bool = False) -> Operation:
    """Cancel waiting jobs, and ask running ones to stop; with `force` these are interrupted, as by a timeout."""
    return Operation(statement=CANCEL, states=UNFINISHED_STATES, given={"force": force})


def _expires(at: str) -> str:
    """Return when a job expires that shall run `at` that time: never, if it would have by then. It was decided."""
    return f"CASE WHEN j.expires_at > {at} THEN j.expires_at END"


# To an instant, or by the database's clock after a delay.
RESCHEDULE = f"""
    WITH due AS MATERIALIZED (
        SELECT COALESCE(%(at)s::timestamptz, statement_timestamp() + %(delay)s::interval) AS time
    ), held AS {_HELD.format(may="j.state IN ('scheduled', 'blocked', 'ready')")}, changed AS (
        UPDATE django_pgqueue_job AS j
        SET state = CASE WHEN due.time > statement_timestamp() THEN 'scheduled' ELSE {due_state_sql("j")} END,
            run_after = due.time, expires_at = {_expires("GREATEST(due.time, statement_timestamp())")}
        FROM held, due WHERE j.id = ANY (%(ids)s::bigint[]) AND j.id = held.id
        RETURNING j.id, j.generation, j.state, j.limit_key, j.has_dependents, j.run_after
    ), event AS (
        {_EVENTS} clock_timestamp(), 'rescheduled', %(by)s, 'to ' || run_after FROM changed
    )
    SELECT id, state, limit_key, has_dependents FROM changed
"""


def rescheduling(run_after: datetime | timedelta) -> Operation:
    """Let waiting jobs run at another time: an aware datetime, or so long from now by the database's clock."""
    at, delay = (None, run_after) if isinstance(run_after, timedelta) else (run_after, None)
    return Operation(statement=RESCHEDULE, states=WAITING_STATES, given={"at": at, "delay": delay})


# What is NULL stays as it is. A blocked job keeps its limit, and a ready one its place in that.
MOVE = f"""
    WITH held AS {_HELD.format(may="j.state IN ('scheduled', 'blocked', 'ready')")}, changed AS (
        UPDATE django_pgqueue_job AS j
        SET queue = COALESCE(%(queue)s::text, j.queue), priority = COALESCE(%(priority)s::smallint, j.priority)
        FROM held WHERE j.id = ANY (%(ids)s::bigint[]) AND j.id = held.id
        RETURNING j.id, j.generation, j.state, j.limit_key, j.has_dependents,
                  CASE WHEN j.queue <> held.queue THEN 'queue ' || held.queue || ' -> ' || j.queue END AS queues,
                  CASE WHEN j.priority <> held.priority THEN 'priority ' || held.priority || ' -> ' || j.priority END
                      AS priorities
    ), event AS (
        {_EVENTS} clock_timestamp(), 'changed', %(by)s,
               COALESCE(NULLIF(concat_ws(', ', queues, priorities), ''), 'to what it was') FROM changed
    )
    SELECT id, state, limit_key, has_dependents FROM changed
"""


def moving(*, queue: str | None = None, priority: int | None = None) -> Operation:
    """Move waiting jobs to another queue, another priority or both; None leaves it as it is."""
    given = {"queue": queue, "priority": priority}
    return Operation(statement=MOVE, states=WAITING_STATES, given=given)


_SEEN = "(j.id, j.generation) IN (SELECT * FROM unnest(%(ids)s::bigint[], %(generations)s::bigint[]))"
# Only what has not run again since it was seen: else two people who retry the same failed jobs would run the quick ones
# twice. -1 is any generation.
_ENDED = f"j.state IN ('done', 'failed', 'cancelled') AND (-1 = ANY (%(generations)s::bigint[]) OR {_SEEN})"

WAITS_AGAIN = f"CASE WHEN EXISTS ({UNMET}) THEN true END"

# {wait} as above; `stand_ins` are the rows of TAKE_KEYS. A job that has a key and none of them is left as it is. What
# needs others waits for those that are not done.
RETRY = f"""
    WITH held AS {_HELD.format(may=_ENDED)}, taken AS (
        DELETE FROM django_pgqueue_job WHERE id = ANY (%(stand_ins)s::bigint[]) RETURNING task, unique_key
    ), free AS (
        SELECT j.id, j.was, {WAITS_AGAIN} AS waits
        FROM (SELECT held.*, row_number() OVER (PARTITION BY task, unique_key, counts ORDER BY id) AS place
              FROM held) AS j
        WHERE unique_key IS NULL OR NOT counts
           OR place = 1 AND (task, unique_key) IN (SELECT task, unique_key FROM taken)
    ), changed AS (
        UPDATE django_pgqueue_job AS j
        SET state = {due_state_sql("j", "free.waits")}, awaits_prerequisites = free.waits, attempts = 0,
            run_after = statement_timestamp(), finished_at = NULL,
            cancel_requested_at = NULL, cancel_forced = NULL, result = NULL, expires_at = NULL, progress = NULL
        FROM free WHERE j.id = ANY (%(ids)s::bigint[]) AND j.id = free.id
        RETURNING j.id, j.generation, j.state, j.limit_key, j.has_dependents, free.was
    ), event AS (
        {_EVENTS} clock_timestamp(), 'retried', %(by)s, 'it was ' || was FROM changed
    )
    SELECT id, state, limit_key, has_dependents FROM changed
"""

RETRYING = Operation(statement=RETRY, states=FINISHED_STATES)

_WAITS = "(j.state = 'scheduled' OR j.state = 'ready' AND j.run_after > statement_timestamp())"
RUN_NOW = f"""
    WITH held AS {_HELD.format(may=_WAITS)}, changed AS (
        UPDATE django_pgqueue_job AS j
        SET state = {due_state_sql("j")}, run_after = statement_timestamp(), expires_at = {_expires("statement_timestamp()")}
        FROM held WHERE j.id = ANY (%(ids)s::bigint[]) AND j.id = held.id
        RETURNING j.id, j.generation, j.state, j.limit_key, j.has_dependents
    ), event AS (
        {_EVENTS} clock_timestamp(), 'run_now', %(by)s, '' FROM changed
    )
    SELECT id, state, limit_key, has_dependents FROM changed
"""

RUNNING_NOW = Operation(statement=RUN_NOW, states=(State.SCHEDULED,))

# Only from the claim that was seen. The attempt stays used, so a job in its last one is left where it is: it may not be
# run again. One that was to be cancelled is.
_REVOCABLE = (
    f"j.state = 'running' AND (j.attempts < j.max_attempts OR j.cancel_requested_at IS NOT NULL) AND {_SEEN}"
)
REVOKE_LEASE = f"""
    WITH held AS {_HELD.format(may=_REVOCABLE)}, changed AS (
        UPDATE django_pgqueue_job AS j
        SET state = CASE WHEN j.cancel_requested_at IS NULL THEN 'ready' ELSE 'cancelled' END, lease_until = NULL,
            run_after = statement_timestamp(),
            finished_at = CASE WHEN j.cancel_requested_at IS NULL THEN NULL ELSE clock_timestamp() END
        FROM held WHERE j.id = ANY (%(ids)s::bigint[]) AND j.id = held.id
        RETURNING j.id, j.generation, j.state, j.limit_key, j.has_dependents,
                  j.worker_ids[cardinality(j.worker_ids)] AS worker
    ), event AS (
        {_EVENTS} clock_timestamp(), 'lease_revoked', %(by)s, COALESCE('from ' || worker, '') FROM changed
    )
    SELECT id, state, limit_key, has_dependents FROM changed
"""

REVOKING_LEASE = Operation(statement=REVOKE_LEASE, states=(State.RUNNING,))


def cancel(
    job_id: int,
    *,
    force: bool = False,
    by: str = "",
    within: timedelta | None = None,
    using: str | None = None,
) -> OperationResult:
    """Cancel a waiting job, or ask a running one to stop; its owner or the end of its lease confirms that.

    The reply is one of "cancelled", "cancellation requested" and, refused, the state the job has already ended in.
    For all of these: a row that somebody else holds is waited for, at most `within` if that is given.
    """
    return operate_alone(cancelling(force=force), job_id, by=by, within=within, using=using)


def retry(
    job_id: int, *, by: str = "", within: timedelta | None = None, using: str | None = None
) -> OperationResult:
    """Make an ended job ready again with all its attempts; its generation and history are kept.

    Refused for a job that has not ended, and for one whose unique key another live job holds.
    """
    return operate_alone(RETRYING, job_id, by=by, within=within, using=using)


def run_now(
    job_id: int, *, by: str = "", within: timedelta | None = None, using: str | None = None
) -> OperationResult:
    """Make a scheduled job ready at once, whether it waits for its time or for a retry."""
    return operate_alone(RUNNING_NOW, job_id, by=by, within=within, using=using)


def operate_alone(
    operation: Operation,
    job_id: int,
    *,
    generation: int = ANY_GENERATION,
    by: str = "",
    within: timedelta | None = None,
    using: str | None = None,
) -> OperationResult:
    """Do it to one job, waiting for its row; `generation` is the one that was seen, where that matters."""
    using = queue_database(using)
    seen = {job_id: generation}

    def work() -> Mapping[int, OperationResult]:
        with lock_wait(using, within):
            return operate(operation, seen, by=by, using=using, wait=True)

    for _ in range(_TRIES):
        try:
            reply = whole(work, using).get(job_id)
        except DatabaseError as error:
            if within is None or not is_lock_timeout(error):
                raise
            return IN_USE
        if reply is not None:
            return reply
        threading.Event().wait(0.01)
    return IN_USE


# An UPDATE that meets a unique key which somebody else is taking is an error, also in the server's log; ON CONFLICT is
# for an INSERT alone. So the keys of ended jobs are taken by rows that stand in their places for a moment, and RETRY
# deletes them in the same transaction: nobody ever sees one, and who else wants a key waits, and then finds the job.
# Of several jobs with one key the first has it. Keys in order, as others take them; index pgqueue_job_unique_key.
TAKE_KEYS = f"""
    WITH held AS {_HELD.format(may=f"{_ENDED} AND j.unique_key IS NOT NULL")}
    INSERT INTO django_pgqueue_job (task, unique_key)
    SELECT DISTINCT task, unique_key COLLATE "C" FROM held WHERE counts ORDER BY 1, 2
    ON CONFLICT (task, unique_key) WHERE {HOLDS_UNIQUE_KEY} DO NOTHING RETURNING id
"""


def operate(
    operation: Operation, seen: Mapping[int, int], *, by: str, using: str, wait: bool = False
) -> dict[int, OperationResult]:
    """Do it to these jobs, ids with the generations that were seen, in one statement; return the replies.

    In a transaction. Without `wait`, rows that others have locked are skipped. A job without a reply is to be asked
    again: it was locked, or changed meanwhile.
    """
    by = sanitize_text(by[:MAX_ACTOR], MAX_ACTOR)
    given = {**operation.given, "by": by, "stand_ins": []}
    keys: set[str] = set()  # of limits: a place may be free, or a job may wait for one
    with connections[using].cursor() as cursor:
        replies = _change(cursor, operation, seen, given, keys, wait=wait)
        left = {job_id: generation for job_id, generation in seen.items() if job_id not in replies}
        if left and operation is RETRYING:  # they have unique keys, as a rule
            cursor.execute(TAKE_KEYS.format(wait=_waiting(wait)), _of(left))
            given["stand_ins"] = [row[0] for row in cursor.fetchall()]
            replies |= _change(cursor, operation, left, given, keys, wait=wait)
        revived = _revivable(cursor, replies) if operation is RETRYING else {}
    if revived:  # waits: nobody would ever come back for one that is left out
        operate(RETRYING, revived, by=by, using=using, wait=True)
    for state in {reply.state for reply in replies.values() if reply.accepted}:
        if state == State.RUNNING:
            notify_cancellation(using=using)
        elif state != State.BLOCKED:
            notify_after_commit(state, using=using)
    for key in sorted(keys):
        notify_after_commit(State.BLOCKED, using=using, key=key)
    return replies


# What the rows say that were not changed: whether the attempt is the last, and which live job holds the unique key.
# No lock. Primary key, and pgqueue_job_unique_key for jobs that have one.
UNCHANGED = f"""
    SELECT j.id, j.state, j.generation, j.attempts >= j.max_attempts AND j.cancel_requested_at IS NULL,
           CASE WHEN j.unique_until_start IS NULL OR j.started_at IS NULL THEN
               (SELECT o.id FROM django_pgqueue_job AS o
                WHERE o.task = j.task AND o.unique_key = j.unique_key AND o.id <> j.id AND {HOLDS_UNIQUE_KEY}) END
    FROM django_pgqueue_job AS j WHERE j.id = ANY (%(ids)s::bigint[])
"""


def _change(
    cursor: Any,
    operation: Operation,
    seen: Mapping[int, int],
    given: Mapping[str, Any],
    keys: set[str],
    *,
    wait: bool,
) -> dict[int, OperationResult]:
    cursor.execute(operation.statement.format(wait=_waiting(wait)), {**given, **_of(seen)})
    replies = {}
    ended = []
    for job_id, state, key, has_dependents in cursor.fetchall():
        replies[job_id] = changed(state)
        if key is not None:
            keys.add(key)
        if has_dependents and state in FINISHED_STATES:
            ended.append(job_id)
    follow_after_commit(ended, using=cursor.db.alias)
    rest = [job_id for job_id in seen if job_id not in replies]
    if rest:
        cursor.execute(UNCHANGED, {"ids": rest})
        rows = {row[0]: row[1:] for row in cursor.fetchall()}
        for job_id in rest:
            reply = _why_not(operation, seen[job_id], *rows[job_id]) if job_id in rows else GONE
            if reply is not None:
                replies[job_id] = reply
    return replies


# Who was cancelled because of these jobs, or of one that was; not by a person, nor because of its own time. Also behind
# one that waits: somebody had locked that when the others were cancelled.
REVIVABLE = f"""
    WITH RECURSIVE met (id, is_over) AS (
        SELECT unnest(%(ids)s::bigint[]), false
        UNION
        SELECT j.id, j.is_over FROM met {DEPENDENTS.format("met")} CROSS JOIN LATERAL (
            SELECT j.id, j.state = 'cancelled' FROM django_pgqueue_job AS j
            WHERE j.id = p.job_id AND ({AWAITS} OR j.state = 'cancelled' AND j.cancel_requested_at IS NULL AND EXISTS (
                SELECT FROM django_pgqueue_failure AS f WHERE f.job_id = j.id AND f.kind = 'prerequisite'))
            OFFSET 0) AS j (id, is_over)
    )
    SELECT id FROM met WHERE is_over AND NOT id = ANY (%(ids)s::bigint[]) ORDER BY id
"""


def _revivable(cursor: Any, replies: Mapping[int, OperationResult]) -> dict[int, int]:
    """Return the jobs that were cancelled because one of these was not done, and go on with it."""
    retried = [job_id for job_id, reply in replies.items() if reply.accepted]
    if retried:
        cursor.execute(REVIVABLE, {"ids": retried})
    return {row[0]: ANY_GENERATION for row in cursor.fetchall()} if retried else {}


def _of(seen: Mapping[int, int]) -> dict[str, list[int]]:
    return {"ids": list(seen), "generations": list(seen.values())}


def _waiting(wait: bool) -> str:
    return "" if wait else "SKIP LOCKED"


def _why_not(
    operation: Operation, seen: int, state: str, generation: int, is_last: bool, holder: int | None
) -> OperationResult | None:
    """Say why a job was not changed; None if it could be now."""
    if state not in operation.states:
        return wrong_state(state)
    if operation in (RETRYING, REVOKING_LEASE) and seen not in (generation, ANY_GENERATION):
        return refused(gettext_noop("the job has been claimed again"), state)
    if operation is RETRYING and holder is not None:
        return refused(gettext_noop("another live job holds its unique key"), state, holder=holder)
    if operation is REVOKING_LEASE and is_last:
        return refused(gettext_noop("the job is in its last attempt; cancel it instead"), state)
    return None


@contextmanager
def lock_wait(using: str, longest: timedelta | None) -> Iterator[None]:
    """Run a transaction, or a part of the caller's, that waits at most so long for a lock: see
    `db.errors.is_locked`."""
    with transaction.atomic(using=using):
        if longest is None:
            yield
            return
        setting = "SELECT current_setting('lock_timeout'), set_config('lock_timeout', %s, true)"
        with connections[using].cursor() as cursor:
            cursor.execute(setting, [f"{longest // timedelta(milliseconds=1)}ms"])
            (before, _) = cursor.fetchone()
            yield
            cursor.execute(setting, [before])  # the caller's transaction may go on


def whole(work: Callable[[], Mapping[int, OperationResult]], using: str) -> Mapping[int, OperationResult]:
    """Run a transaction again after a conflict, unless it is a part of the caller's, which is lost then."""
    return work() if connections[using].in_atomic_block else retry_conflicts(work)


def is_about_key(error: BaseException) -> bool:
    """Whether a lock was not to be had because another session is just taking a unique key."""
    said = getattr(error.__cause__, "diag", None)
    return is_lock_timeout(error) and "inserting index tuple" in f"{getattr(said, 'context', '')}"


PAGE = 10_000
BATCH = 1_000
# How long the rows that others hold are asked again, after all the others.
LONGEST_WAIT = timedelta(seconds=10)
# A lock that cannot be skipped: of the whole table, or of a unique key that another session is about to take.
KEY_WAIT = timedelta(milliseconds=200)
# A batch with many such keys is left for later after a while.
LONGEST_SEARCH_SECONDS = 3.0
MOST_WAITING = 100_000


def seen_in(queryset: QuerySet[Any, Any], using: str) -> Iterator[tuple[int, int]]:
    """Give id and generation of the jobs that the queryset finds now, in id order.

    They are read at once, into 16 bytes a job: what is done to the first may change what a slice, a subquery or a
    window finds next. No cursor stays open afterwards.
    """
    found = queryset.using(using).values_list("pk", "generation")
    if found.query.is_sliced or found.query.distinct_fields or found.query.combinator:
        yield from sorted(set(found))
        return
    found = found.order_by("pk")
    found.query.standard_ordering = True  # which order_by() leaves as reverse() has set it
    seen = array("q")
    # For the cursor: behind a pooler the session stays the same only in a transaction.
    with transaction.atomic(using=using):
        for job_id, generation in found.iterator(chunk_size=PAGE):
            if not seen or seen[-2] != job_id:  # a join finds some twice
                seen.extend((job_id, generation))
    numbers = iter(seen)
    yield from zip(numbers, numbers, strict=True)


def operate_on(
    operation: Operation,
    seen: Iterable[tuple[int, int]],
    *,
    by: str,
    using: str,
    within: timedelta = LONGEST_WAIT,
) -> Iterator[Mapping[int, OperationResult]]:
    """Do it to these jobs, in id order; give the replies batch by batch, each after its commit.

    Rows that others have locked are passed over and asked again at the end, for as long as `within`.
    """
    waiting: dict[int, int] = {}
    rest = iter(seen)
    while batch := dict(islice(rest, BATCH)):
        replies = _operate_on_batch(operation, batch, by, using)
        busy = {job_id: generation for job_id, generation in batch.items() if job_id not in replies}
        if len(waiting) < MOST_WAITING:
            waiting |= busy
        else:
            replies = {**replies, **dict.fromkeys(busy, IN_USE)}
        yield replies
    deadline, pause = time.monotonic() + within.total_seconds(), 0.01
    while waiting and time.monotonic() < deadline:
        threading.Event().wait(pause)
        pause = min(pause * 2, 0.5)
        again = iter(list(waiting.items()))
        while batch := dict(islice(again, BATCH)):
            replies = _operate_on_batch(operation, batch, by, using)
            for job_id in replies:
                del waiting[job_id]
            yield replies
    if waiting:
        yield dict.fromkeys(waiting, IN_USE)


def _operate_on_batch(
    operation: Operation, batch: Mapping[int, int], by: str, using: str
) -> Mapping[int, OperationResult]:
    """Apply an operation to a batch. Jobs that are locked get no result, and the caller retries them.

    A unique key that another transaction is inserting cannot be skipped, so the batch is bisected to isolate its job.
    """
    results: dict[int, OperationResult] = {}
    deadline = None

    def apply(part: Sequence[tuple[int, int]]) -> Mapping[int, OperationResult]:
        with lock_wait(using, KEY_WAIT):
            return operate(operation, dict(part), by=by, using=using)

    def apply_unless_locked(part: Sequence[tuple[int, int]]) -> None:
        nonlocal deadline
        try:
            results.update(whole(lambda: apply(part), using))
        except DatabaseError as error:
            deadline = deadline or time.monotonic() + LONGEST_SEARCH_SECONDS
            if not is_lock_timeout(error) or (is_about_key(error) and time.monotonic() <= deadline):
                raise

    bisect_on_error(apply_unless_locked, list(batch.items()), lambda job, error: None, split_on=is_about_key)
    return results
