"""A running job's row, locked and ended by statements that the server keeps: to plan them takes longer than all else.

Only on a session that a worker keeps for its jobs. On any other, as behind a pooler, the general ones do the same.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import DurationField, Value
from psycopg.errors import DivisionByZero, InvalidSqlStatementName
from psycopg.pq import Escaping, TransactionStatus
from psycopg.rows import tuple_row

from ..encoding import fitted_json
from ..lease import Lease, moment
from ..models import Job
from ..querysets import ClockTimestamp
from ..resets import ask, ask_each, keep
from ..sql import claiming, ending
from ..statements import Raw
from ..states import State
from . import endings
from .endings import Accepted
from .values import Ending

_NUMBERED = {"id": "$1", "generation": "$2", "claimed": "$3", "result": "$4", "transaction_id": "$5"}
_STATEMENTS = {
    "pgqueue_hold": f"SELECT date_part('epoch', lasts), xid FROM ({claiming.HOLD % _NUMBERED}) AS held (lasts, xid)",
    # How many it has ended: less than one divided by that is an error, so that no COMMIT after it is done.
    "pgqueue_end": f"WITH ended (at) AS ({ending.END_HELD % _NUMBERED}) SELECT max(at), 1 / count(*) FROM ended",
}
_NOTHING = "EXPLAIN EXECUTE pgqueue_hold(0, 0, 0); EXPLAIN EXECUTE pgqueue_end(0, 0, 0, NULL, 0)"
# Tasks that make the server forget what it keeps in the middle of a block, which is lost by that.
_forgetful: set[str] = set()


@dataclass(frozen=True, slots=True)
class RowLock:
    """A lock on a job's row. `lease_remaining` is negative if the lease had expired when the lock was acquired."""

    lease_remaining: timedelta
    transaction_id: int


def get_transaction_id(connection: BaseDatabaseWrapper) -> int:
    """Return the ID of the current top-level transaction, or 0 if the database is not PostgreSQL."""
    if connection.vendor != "postgresql":  # The immediate backend runs on any database.
        return 0
    # Like BEGIN and COMMIT, this bypasses execute wrappers. Fault injection would mistake it for a read by the task.
    with connection.wrap_database_errors, connection.connection.cursor(row_factory=tuple_row) as cursor:
        return int(cursor.execute("SELECT pg_current_xact_id()::text").fetchone()[0])


def hold(lease: Lease, connection: BaseDatabaseWrapper) -> RowLock | None:
    """Lock the job's row like `hold_plainly()`, in the same round trip as BEGIN if possible."""
    raw: Any = connection.connection
    is_usual = raw is not None and raw.isolation_level is raw.read_only is raw.deferrable is None
    if not (is_usual and raw.pgconn.transaction_status == TransactionStatus.IDLE):
        return hold_plainly(lease, using=connection.alias)
    with connection.wrap_database_errors:
        if keep(raw, _STATEMENTS, planned=_NOTHING):
            try:
                row = ask(raw, b"BEGIN; EXECUTE pgqueue_hold(%d, %d, %d)" % lease.key)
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
        cursor.execute(claiming.HOLD, given)
        row = cursor.fetchone()
    return None if row is None else RowLock(*row)


def renew_held(lease: Lease, *, using: str) -> None:
    """Push the lease of a job ahead whose row the caller holds, or held a moment ago: also one that has expired since.

    Nobody could renew it meanwhile. Changes nothing if the job has moved on.
    """
    duration = Value(lease.duration, DurationField())
    Job.objects.using(using).held_by(lease).update(lease_until=ClockTimestamp() + duration)


def end(ended: Ending, connection: BaseDatabaseWrapper, transaction_id: int) -> Accepted:
    """Mark a job as done in the transaction that locked its row.

    The result is empty if the claim is not current or the connection is no longer in transaction `transaction_id`.
    If the prepared statement is available, an outermost transaction is committed in the same round trip.
    """
    if ended.progress is not None:
        if get_transaction_id(connection) != transaction_id:
            return {}
        return endings.end([ended], using=connection.alias, wait=True)
    lease, raw = ended.lease, connection.connection
    result = None if ended.result is None else fitted_json(ended.result, using=connection.alias)
    is_outermost = not connection.savepoint_ids
    is_ascii = result is None or result.isascii()  # so the same in any encoding that the job may have set
    if is_outermost and is_ascii and lease.task not in _forgetful and keep(raw, _STATEMENTS):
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
            cursor.execute(ending.END_HELD, given)
            (at,) = cursor.fetchone() or (None,)
    return {} if at is None else {lease.key: (State.DONE, moment(int(at)))}


def _end_and_commit(lease: Lease, result: str | None, raw: Raw, transaction_id: int) -> bytes | None:
    """Complete the job, commit, and return the finish time. If no row matches, commit nothing and return None."""
    written = b"NULL" if result is None else Escaping(raw.pgconn).escape_literal(result.encode())
    try:
        ended, _ = ask_each(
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
