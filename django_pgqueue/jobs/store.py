"""Database access for a running job's context: the job's own row and its saved effects.

This is the SQL behind `context.complete()` and `context.fence()`, whose transactions are in `jobs.fence`. The
fenced `UPDATE` that the worker runs after a task returns is in `jobs.finish`.

Connections that a worker reuses lock and finish the job with prepared statements, because planning dominates
their cost. Other connections, such as those behind a pooler, use the equivalent general statements.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import DurationField, FilteredRelation, Q, Value
from psycopg.errors import DivisionByZero, InvalidSqlStatementName
from psycopg.pq import Escaping, TransactionStatus
from psycopg.rows import tuple_row

from ..constants import Action, State, Verdict
from ..db.connections import outside_transaction, in_nested_block, get_backend_pid
from ..db.driver import RawConnection, execute_raw, execute_raw_all, ensure_prepared
from ..db.sql import claimed_at_sql
from ..models import Effect, Job, Prerequisite
from ..models.querysets import ClockTimestamp
from . import finish
from .finish import Accepted
from .lease import Holding, Lease, moment
from .outcomes import Ending
from .rejections import record, sort_out


def rows_of(holding: Holding) -> Rows:
    """Return where the job of this lease has its row."""
    return holding.rows or _DATABASE_ROWS


class Rows:
    """The rows of the queue's tables. A job that has none there brings others, as `Holding.rows`."""

    def hold(self, holding: Holding, connection: BaseDatabaseWrapper) -> RowLock | None:
        """Lock the job's row. Return None if the claim is not current."""
        return hold(holding.lease, connection)

    def end(self, ending: Ending, connection: BaseDatabaseWrapper, transaction_id: int) -> Accepted:
        """Mark the job as done, provided that the connection is still in transaction `transaction_id`."""
        return end(ending, connection, transaction_id)

    def refused(self, holding: Holding, action: Action) -> Verdict | None:
        """Record that a write was refused, whatever transaction the caller is in; None if the lease owns the job."""
        with outside_transaction(holding.using):
            (refused,) = sort_out([holding.lease], action, using=holding.using)
            if refused is None:
                return None
            if refused.verdict.is_rejection:
                record([refused], using=holding.using)
            return refused.verdict

    def committer(self, holding: Holding) -> int:
        """Return the server process of the current transaction; 0 if no row could tell whether that was committed."""
        return get_backend_pid(holding.using)

    def effect(self, holding: Holding, key: str) -> tuple[bool, Any, bool]:
        """Return whether the job has had the effect, its result, and whether the lease owns a running job."""
        known = FilteredRelation("effects", condition=Q(effects__key=key))
        job = Job.objects.using(holding.using).last_claimed_by(holding.lease).annotate(known=known)
        found = job.values_list("known__pk", "known__result", "state").first()
        effect, result, state = found or (None, None, None)
        return effect is not None, result, state == State.RUNNING

    def results(self, holding: Holding) -> list[Any]:
        """Return the results of the jobs that this one needed, in order.

        None stands for one that is not done, where any end was enough. Raises LookupError for one that was
        needed done, and is gone or runs again.
        """
        needed = Prerequisite.objects.using(holding.using).filter(
            job_id=holding.lease.job_id, position__gte=0
        )
        needs = list(needed.order_by("position").values_list("depends_on_id", "allow_failure"))
        jobs = Job.objects.using(holding.using).filter(pk__in={job_id for job_id, _ in needs})
        found = {
            job_id: (state, result) for job_id, state, result in jobs.values_list("pk", "state", "result")
        }
        for job_id, allow_failure in needs:
            state, _ = found.get(job_id, (None, None))
            if not allow_failure and state != State.DONE:
                became = "was deleted" if state is None else f"was run again, and is {state}"
                raise LookupError(f"job {job_id}, whose result this one needs, {became}")
        return [found[job_id][1] if job_id in found else None for job_id, _ in needs]

    def keep_effect(self, holding: Holding, key: str, result: Any) -> None:
        """Keep the result of an effect, in the current transaction."""
        lease = holding.lease
        Effect.objects.using(holding.using).create(
            job_id=lease.job_id, key=key, generation=lease.generation, result=result
        )


_DATABASE_ROWS = Rows()


@dataclass(frozen=True, slots=True)
class RowLock:
    """A lock on a job's row. `lease_remaining` is negative if the lease had expired when the lock was acquired."""

    lease_remaining: timedelta
    transaction_id: int


# Locks the row of one claim until the caller commits. Returns the remaining lease time and the transaction ID. The CTE
# makes PostgreSQL read the clock after waiting for the lock, because the lease can expire during that wait.
# Index: primary key.
HOLD = f"""
    WITH held AS MATERIALIZED (
        SELECT j.lease_until
        FROM (SELECT %(id)s::bigint, %(generation)s::bigint, %(claimed)s::bigint) AS w (id, generation, claimed)
        JOIN django_pgqueue_job AS j
            ON j.id = w.id AND j.generation = w.generation AND j.last_attempted_at = {claimed_at_sql("w")}
        WHERE j.state = 'running' FOR NO KEY UPDATE OF j
    )
    SELECT lease_until - clock_timestamp(), pg_current_xact_id()::text::bigint FROM held
"""

# Marks one job as done and returns the finish time in microseconds since 1970. Matches no row unless it runs in the
# transaction in which HOLD locked the row. `finish.END`, which handles batches, takes several times as long.
# Index: primary key.
END_HELD = f"""
    WITH ending (id, generation, claimed, result) AS NOT MATERIALIZED (
        SELECT %(id)s::bigint, %(generation)s::bigint, %(claimed)s::bigint, %(result)s::jsonb
    )
    UPDATE django_pgqueue_job AS j
    SET state = 'done', lease_until = NULL, finished_at = clock_timestamp(), result = e.result
    FROM ending AS e
    WHERE j.id = e.id AND j.generation = e.generation AND j.last_attempted_at = {claimed_at_sql("e")}
      AND j.state = 'running' AND pg_current_xact_id()::text::bigint = %(transaction_id)s::bigint
    RETURNING (extract(epoch FROM j.finished_at) * 1000000)::bigint
"""


_NUMBERED_PARAMS = {"id": "$1", "generation": "$2", "claimed": "$3", "result": "$4", "transaction_id": "$5"}

_PREPARED_STATEMENTS = {
    "pgqueue_hold": f"SELECT date_part('epoch', lasts), xid FROM ({HOLD % _NUMBERED_PARAMS}) AS held (lasts, xid)",
    # How many it has ended: less than one divided by that is an error, so that no COMMIT after it is done.
    "pgqueue_end": f"WITH ended (at) AS ({END_HELD % _NUMBERED_PARAMS}) SELECT max(at), 1 / count(*) FROM ended",
}
_PLAN_PREPARED_STATEMENTS = (
    "EXPLAIN EXECUTE pgqueue_hold(0, 0, 0); EXPLAIN EXECUTE pgqueue_end(0, 0, 0, NULL, 0)"
)
# Tasks that make the server forget what it keeps in the middle of a block, which is lost by that.
_forgetful: set[str] = set()


def hold(lease: Lease, connection: BaseDatabaseWrapper) -> RowLock | None:
    """Lock the job's row like `hold_plainly()`, in the same round trip as BEGIN if possible."""
    raw: Any = connection.connection
    is_usual = raw is not None and raw.isolation_level is raw.read_only is raw.deferrable is None
    if not (is_usual and raw.pgconn.transaction_status == TransactionStatus.IDLE):
        return hold_plainly(lease, using=connection.alias)
    with connection.wrap_database_errors:
        if ensure_prepared(raw, _PREPARED_STATEMENTS, warmup_sql=_PLAN_PREPARED_STATEMENTS):
            try:
                row = execute_raw(raw, b"BEGIN; EXECUTE pgqueue_hold(%d, %d, %d)" % lease.key)
                if row.ntuples:
                    remaining = timedelta(seconds=float(row.get_value(0, 0) or 0))
                    return RowLock(remaining, int(row.get_value(0, 1) or 0))
                # Or the table was rewritten while it waited for it: EXECUTE sees the rows of before that.
            except InvalidSqlStatementName:  # the job has made the server forget it; nothing else is lost
                raw.rollback()
    return hold_plainly(lease, using=connection.alias)


def hold_plainly(lease: Lease, *, using: str) -> RowLock | None:
    """Lock the job's row until the caller commits, waiting if necessary. Return None if the claim is not current."""
    given = {"id": lease.job_id, "generation": lease.generation, "claimed": lease.claimed}
    with connections[using].cursor() as cursor:
        cursor.execute(HOLD, given)
        row = cursor.fetchone()
    return None if row is None else RowLock(*row)


def end(ended: Ending, connection: BaseDatabaseWrapper, transaction_id: int) -> Accepted:
    """Mark a job as done in the transaction that locked its row.

    The result is empty if the claim is not current or the connection is no longer in transaction `transaction_id`.
    If the prepared statement is available, an outermost transaction is committed in the same round trip.
    """
    if ended.progress is not None:
        if get_transaction_id(connection) != transaction_id:
            return {}
        return finish.end([ended], using=connection.alias, wait=True)
    lease, raw = ended.lease, connection.connection
    result = ended.result
    is_outermost = not in_nested_block(connection)
    is_ascii = result is None or result.isascii()  # so the same in any encoding that the job may have set
    if is_outermost and is_ascii and lease.task not in _forgetful and ensure_prepared(raw, _PREPARED_STATEMENTS):
        with connection.wrap_database_errors:
            at = _end_and_commit(lease, result, raw, transaction_id)
    else:
        given = {
            "id": lease.job_id,
            "generation": lease.generation,
            "claimed": lease.claimed,
            "result": result,
            "transaction_id": transaction_id,
        }
        with connection.cursor() as cursor:
            cursor.execute(END_HELD, given)
            (at,) = cursor.fetchone() or (None,)
    return {} if at is None else {lease.key: (State.DONE, moment(int(at)))}


def _end_and_commit(lease: Lease, result: str | None, raw: RawConnection, transaction_id: int) -> bytes | None:
    """Complete the job, commit, and return the finish time. If no row matches, commit nothing and return None."""
    written = b"NULL" if result is None else Escaping(raw.pgconn).escape_literal(result.encode())
    try:
        ended, _ = execute_raw_all(
            raw, b"EXECUTE pgqueue_end(%d, %d, %d, %b, %d); COMMIT" % (*lease.key, written, transaction_id)
        )
    except InvalidSqlStatementName:
        _forgetful.add(lease.task)
        raise
    except DivisionByZero as error:
        if error.diag.context:  # that of a trigger
            raise
        return None
    return ended.get_value(0, 0)


def renew_held(lease: Lease, *, using: str) -> None:
    """Push the lease of a job ahead whose row the caller holds, or held a moment ago: also one that has expired since.

    Nobody could renew it meanwhile. Changes nothing if the job has moved on.
    """
    duration = Value(lease.duration, DurationField())
    Job.objects.using(using).held_by(lease).update(lease_until=ClockTimestamp() + duration)


def get_transaction_id(connection: BaseDatabaseWrapper) -> int:
    """Return the ID of the current top-level transaction, or 0 if the database is not PostgreSQL."""
    if connection.vendor != "postgresql":  # The immediate backend runs on any database.
        return 0
    # Like BEGIN and COMMIT, this bypasses execute wrappers. Fault injection would mistake it for a read by the task.
    with connection.wrap_database_errors, connection.connection.cursor(row_factory=tuple_row) as cursor:
        return int(cursor.execute("SELECT pg_current_xact_id()::text").fetchone()[0])
