"""Tests for the prepared statements that lock and complete a job's row."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from pathlib import Path
from typing import Any
from unittest import mock

import psycopg
import pytest
from django.db import DataError, IntegrityError, OperationalError, ProgrammingError, connection, connections
from django.db.transaction import TransactionManagementError, atomic

from django_pgqueue import LeaseLost
from django_pgqueue.db.errors import is_transaction_conflict, is_transient_error
from django_pgqueue.db.sessions import ConnectionTracker
from django_pgqueue.jobs import store
from django_pgqueue.jobs.context import JobContext
from django_pgqueue.models import Rejection
from testproject.shop.models import Order, Rendering
from tests.support.holding import build_job_context, disconnect_at_commit
from tests.support.tools import (
    DatabaseThread,
    claim_one,
    expire_and_reclaim,
    new_job,
    row,
    session,
    wait_until_blocked,
)
from tests.worker.test_cleanup_reuse import run

pytestmark = pytest.mark.django_db(transaction=True)

COUNT_PREPARED_SQL = (
    "SELECT count(*) FROM pg_prepared_statements WHERE name IN ('pgqueue_hold', 'pgqueue_end')"
)


@pytest.fixture(autouse=True)
def persistent_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    """Enable persistent connections, which prepared statements require."""
    monkeypatch.setitem(connections.settings["default"], "CONN_MAX_AGE", None)


@pytest.fixture
def contexts() -> list[JobContext]:
    """Return the contexts of four running jobs."""
    for _ in range(4):
        new_job()
    return [build_job_context(claim_one("A")) for _ in range(4)]


def execute_sql(statement: str) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchone()[0] if cursor.description else None


def completing_job(
    context: JobContext, *, before: str = "", inside: str = "", result: Any = None
) -> Callable[[], Any]:
    """Return a callable that creates an order in `complete()` and returns the prepared statement count."""

    def job() -> Any:
        if before:
            execute_sql(before)
        with context.complete(result):
            Order.objects.create(number=str(context.job_id), amount=1)
            if inside:
                execute_sql(inside)
        return execute_sql(COUNT_PREPARED_SQL)

    return job


def get_outcomes(contexts: list[JobContext]) -> list[tuple[str, bool]]:
    """Return each job's state and whether its order exists."""
    return [
        (row(context.job_id).state, Order.objects.filter(number=str(context.job_id)).exists())
        for context in contexts
    ]


DONE = ("done", True)


def test_job_with_one_query_completes_in_four_database_round_trips(
    contexts: list[JobContext], tmp_path: Path
) -> None:
    """The round trips are BEGIN with the row lock, the write, completion with COMMIT, and the connection
    reset.
    """
    with (tmp_path / "trace").open("w+b") as trace:

        def count_round_trips() -> int:
            return (tmp_path / "trace").read_bytes().count(b"ReadyForQuery")

        def complete(context: JobContext) -> Callable[[], int]:
            def job() -> int:
                before = count_round_trips()
                with context.complete():
                    Order.objects.create(number=str(context.job_id), amount=1)
                return before

            return job

        def begin() -> None:
            completing_job(contexts[0])()
            connection.connection.pgconn.trace(trace.fileno())

        _, first, second, last = run(begin, complete(contexts[1]), complete(contexts[2]), count_round_trips)
    assert (second - first, last - second) == (4, 4)
    assert get_outcomes(contexts[:3]) == [DONE] * 3


def test_completion_using_prepared_statement_rejects_stale_lease(contexts: list[JobContext]) -> None:
    newer = expire_and_reclaim(contexts[1].claimed_job.lease)
    first, _ = run(
        completing_job(contexts[0]),
        lambda: pytest.raises(LeaseLost, completing_job(contexts[1])).value.verdict,
    )
    assert first == 2
    assert get_outcomes(contexts[:2]) == [DONE, ("running", False)]
    assert Rejection.objects.get(job_id=newer.job_id).verdict == "superseded"


@pytest.mark.parametrize("result", [None, {"a 'quoted' \\ text": ["é", None]}])
def test_completion_stores_result_and_finish_time(contexts: list[JobContext], result: Any) -> None:
    run(completing_job(contexts[0], result=result))
    job = row(contexts[0].job_id)
    assert (job.result, job.lease_until) == (result, None)
    assert contexts[0].claimed_job.run.finished_at == job.finished_at


@pytest.mark.parametrize(("at", "expected"), [("reply", DONE), ("request", ("running", False))])
def test_worker_checks_whether_job_completed_if_connection_drops_during_commit(
    contexts: list[JobContext], at: str, expected: tuple[str, bool]
) -> None:
    prepared_counts = []

    def interrupted_job() -> None:
        context = contexts[0]
        with disconnect_at_commit(at=at) as trap:
            with nullcontext() if at == "reply" else pytest.raises(OperationalError), context.complete():
                Order.objects.create(number=str(context.job_id), amount=1)
                prepared_counts.append(execute_sql(COUNT_PREPARED_SQL))
            assert trap.caught.is_set()

    run(interrupted_job, completing_job(contexts[1]))
    assert prepared_counts == [2]
    assert get_outcomes(contexts[:2]) == [expected, DONE]
    assert contexts[0].claimed_job.run.completed is (at == "reply")


@pytest.mark.parametrize("encoding", ["LATIN1", "SJIS"])
def test_result_is_independent_of_client_encoding(contexts: list[JobContext], encoding: str) -> None:
    run(
        completing_job(contexts[0]),
        completing_job(contexts[1], before=f"SET client_encoding TO {encoding}", result="§"),
    )
    assert row(contexts[1].job_id).result == "§"


def test_connection_loss_during_job_ownership_check_counts_as_database_outage(
    contexts: list[JobContext],
) -> None:
    """This allows the job to be retried, as after any lost connection."""

    def interrupted_job() -> None:
        execute_sql("SELECT 1")
        with session() as second:
            second.execute("SELECT pg_terminate_backend(%s, 10000)", [connection.connection.info.backend_pid])
        with pytest.raises(OperationalError) as caught, contexts[1].fence():
            pass
        assert is_transient_error(caught.value)

    run(completing_job(contexts[0]), interrupted_job)


@pytest.mark.parametrize("deferred_check", ["a foreign key", "a trigger that divides by zero"])
def test_deferred_constraint_error_leaves_job_running(
    contexts: list[JobContext], deferred_check: str
) -> None:
    """Deferred constraints are checked in the round trip that completes the job. The caller gets the error."""
    error = IntegrityError if deferred_check == "a foreign key" else DataError

    def fail_on_commit() -> None:
        with pytest.raises(error), contexts[1].complete():
            Order.objects.create(number=str(contexts[1].job_id), amount=1)
            if deferred_check == "a foreign key":
                Rendering.objects.create(order_id=0, job_id=0, generation=0)
            else:
                execute_sql("CREATE TEMP TABLE checked (n int) ON COMMIT DROP")
                execute_sql(
                    "CREATE FUNCTION pg_temp.divide() RETURNS trigger LANGUAGE plpgsql"
                    " AS 'BEGIN NEW.n := 1 / NEW.n; RETURN NEW; END'"
                )
                execute_sql(
                    "CREATE CONSTRAINT TRIGGER late AFTER INSERT ON checked DEFERRABLE INITIALLY DEFERRED"
                    " FOR EACH ROW EXECUTE FUNCTION pg_temp.divide()"
                )
                execute_sql("INSERT INTO checked VALUES (0)")

    run(completing_job(contexts[0]), fail_on_commit, completing_job(contexts[2]))
    assert get_outcomes(contexts[:3]) == [DONE, ("running", False), DONE]


def test_raw_sql_commit_does_not_let_worker_complete_a_job_it_lost(
    contexts: list[JobContext],
) -> None:
    """The second transaction has no row lock, so the completion statement must prevent the COMMIT."""

    def interrupted_job() -> None:
        with pytest.raises(LeaseLost) as caught, contexts[1].complete():
            execute_sql("COMMIT")
            DatabaseThread(lambda: expire_and_reclaim(contexts[1].claimed_job.lease)).result()
            Order.objects.create(number=str(contexts[1].job_id), amount=1)
        assert caught.value.verdict == "superseded"

    run(completing_job(contexts[0]), interrupted_job, completing_job(contexts[2]))
    assert get_outcomes(contexts[:3]) == [DONE, ("running", False), DONE]
    assert row(contexts[1].job_id).generation == 2


@pytest.mark.slow
@pytest.mark.parametrize("prepared", [True, False])
@pytest.mark.parametrize("block", ["fence", "complete", "complete with progress"])
@pytest.mark.parametrize("statement", ["ROLLBACK", "COMMIT", "ROLLBACK AND CHAIN", "COMMIT AND CHAIN"])
def test_writes_after_raw_sql_commit_or_rollback_are_discarded(
    contexts: list[JobContext], statement: str, block: str, prepared: bool
) -> None:
    context = contexts[0]
    if "progress" in block:
        context.progress(0.5)

    def job() -> None:
        with (
            pytest.raises(TransactionManagementError, match="transaction is over"),
            context.fence() if block == "fence" else context.complete(),
        ):
            execute_sql(statement)
            Order.objects.create(number=str(context.job_id), amount=1)

    if prepared:
        run(job, completing_job(contexts[1]))
    else:
        job()
        completing_job(contexts[1])()
    assert get_outcomes(contexts[:2]) == [("running", False), DONE]
    assert not Rejection.objects.exists()


def test_writes_after_raw_sql_rollback_in_nested_transaction_are_discarded(
    contexts: list[JobContext],
) -> None:
    with pytest.raises(OperationalError, match="savepoint"), atomic(), contexts[0].fence():
        execute_sql("ROLLBACK")
        Order.objects.create(number="1", amount=1)
    assert not Order.objects.exists()


def test_raw_sql_commit_does_not_let_worker_write_after_losing_its_lease(contexts: list[JobContext]) -> None:
    with pytest.raises(LeaseLost), contexts[0].fence():
        execute_sql("COMMIT")
        DatabaseThread(lambda: expire_and_reclaim(contexts[0].claimed_job.lease)).result()
        Order.objects.create(number="1", amount=1)
    assert not Order.objects.exists()
    assert Rejection.objects.get().verdict == "superseded"


def test_row_lock_left_by_lost_connection_does_not_block_the_retry(contexts: list[JobContext]) -> None:
    contexts[0].claimed_job.connections = ConnectionTracker()
    original_lock_job = store.lock_job

    def lose_reply(*args: Any) -> None:
        patched.side_effect = original_lock_job
        original_lock_job(*args)
        # Break only the client's end, so that the server process keeps the lock.
        descriptor = connection.connection.fileno()
        cleanup.callback(os.close, os.dup(descriptor))
        with socket.socket() as unconnected:
            os.dup2(unconnected.fileno(), descriptor)
        execute_sql("SELECT 1")

    with ExitStack() as cleanup, mock.patch.object(store, "lock_job", side_effect=lose_reply) as patched:
        run(completing_job(contexts[0]))
    assert patched.call_count == 2
    assert get_outcomes(contexts[:1]) == [DONE]


def test_timeout_while_locking_job_row_is_not_retried(contexts: list[JobContext]) -> None:
    contexts[0].claimed_job.connections = ConnectionTracker()

    def job() -> None:
        with pytest.raises(OperationalError, match="lock timeout"):
            completing_job(contexts[0], before="SET lock_timeout = 1")()

    with session() as second, second.transaction():
        second.execute("SELECT FROM django_pgqueue_job FOR UPDATE")
        run(job)


# Prepared statement invalidation


def failing_job(context: JobContext) -> Callable[[], Any]:
    def job() -> None:
        with pytest.raises(ProgrammingError), context.complete():
            execute_sql("SELECT no_such_column")

    return job


def alter_job_table() -> None:
    with session() as second:
        second.execute("ALTER TABLE django_pgqueue_job ADD COLUMN of_a_test int")
        second.execute("ALTER TABLE django_pgqueue_job DROP COLUMN of_a_test")
        second.commit()


@pytest.mark.parametrize(
    "before",
    [
        "SET search_path TO public, pg_catalog",
        "SET IntervalStyle TO iso_8601; SET DateStyle TO 'SQL, DMY'; SET TimeZone TO 'Asia/Tokyo'",
        "SET plan_cache_mode TO force_custom_plan",
        "SET default_transaction_isolation TO 'repeatable read'",
        "DISCARD ALL",
        "DEALLOCATE ALL",
        "DEALLOCATE pgqueue_hold",
    ],
)
def test_job_can_complete_after_changing_database_session_state(
    contexts: list[JobContext], before: str
) -> None:
    run(completing_job(contexts[0]), completing_job(contexts[1], before=before), completing_job(contexts[2]))
    assert get_outcomes(contexts[:3]) == [DONE] * 3


def test_prepared_statements_survive_rollback_and_alter_table(contexts: list[JobContext]) -> None:
    prepared_counts = run(
        completing_job(contexts[0]), failing_job(contexts[1]), alter_job_table, completing_job(contexts[2])
    )
    assert prepared_counts == [2, None, None, 2]
    assert get_outcomes(contexts[:3]) == [DONE, ("running", False), DONE]


def test_job_that_drops_prepared_statements_succeeds_on_retry(
    contexts: list[JobContext], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first transaction is rolled back completely."""
    monkeypatch.setattr(store, "_tasks_that_deallocate", set())
    deallocating_job = completing_job(contexts[1], inside="DEALLOCATE ALL")

    def interrupted_job() -> bool:
        with pytest.raises(ProgrammingError) as caught:
            deallocating_job()
        return is_transaction_conflict(caught.value) and contexts[1].claimed_job.run.conflict is caught.value

    assert run(
        completing_job(contexts[0]), interrupted_job, lambda: get_outcomes(contexts[1:2]), deallocating_job
    )[1:3] == [
        True,
        [("running", False)],
    ]
    assert get_outcomes(contexts[:2]) == [DONE] * 2


def test_statements_are_not_prepared_behind_pooler(contexts: list[JobContext]) -> None:
    """A pooler can give the server connection to another client after each transaction."""
    with mock.patch.object(psycopg.ConnectionInfo, "backend_pid", 1):
        assert run(completing_job(contexts[0]), completing_job(contexts[1])) == [0, 0]
    assert get_outcomes(contexts[:2]) == [DONE] * 2


@pytest.mark.parametrize(
    "options", [{"isolation_level": psycopg.IsolationLevel.SERIALIZABLE}, {"prepare_threshold": 0}]
)
def test_job_transaction_respects_database_options(
    contexts: list[JobContext], options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = connections.settings["default"]
    monkeypatch.setitem(settings, "OPTIONS", {**settings["OPTIONS"], **options})

    def isolation() -> str:
        with contexts[1].fence():
            return str(execute_sql("SHOW transaction_isolation"))

    _, output = run(completing_job(contexts[0]), isolation)
    assert output == ("serializable" if "isolation_level" in options else "read committed")
    assert get_outcomes(contexts[:1]) == [DONE]


def test_cached_plan_uses_index_after_table_grows(contexts: list[JobContext]) -> None:
    """The plan is cached while the table is tiny and is not rebuilt."""

    def cache_generic_plan() -> None:
        """Run the statement on the small, analyzed table until PostgreSQL uses a generic plan."""
        execute_sql("ALTER TABLE django_pgqueue_job SET (autovacuum_enabled = false)")
        execute_sql("VACUUM ANALYZE django_pgqueue_job")
        for _ in range(10):
            with contexts[3].fence():
                pass

    def fill() -> None:
        with session() as second:
            second.execute(
                "INSERT INTO django_pgqueue_job (task, payload) SELECT 't', '{}' FROM generate_series(1, 5000)"
            )
            second.commit()

    def plan() -> str:
        with connection.cursor() as cursor:
            cursor.execute("EXPLAIN EXECUTE pgqueue_hold(0, 0, 0)")
            return str(cursor.fetchall())

    try:
        output = run(cache_generic_plan, fill, plan)[-1]
    finally:
        with session() as second:
            second.execute("ALTER TABLE django_pgqueue_job RESET (autovacuum_enabled)")
            second.commit()
    assert "Index Scan" in output
    assert "Seq Scan" not in output


def test_completion_succeeds_after_waiting_for_table_rewrite(contexts: list[JobContext]) -> None:
    """Rows of the rewritten table are invisible to a snapshot taken before the rewrite."""

    def complete_during_rewrite() -> None:
        execute_sql("SELECT 1")
        waiting_pid = connection.connection.info.backend_pid

        def commit_once_it_waits() -> None:
            wait_until_blocked(waiting_pid)
            second.execute("COMMIT")

        with session() as second:
            second.execute("BEGIN")
            second.execute("ALTER TABLE django_pgqueue_job ALTER attempts TYPE integer USING attempts + 0")
            rewriting = DatabaseThread(commit_once_it_waits)
            completing_job(contexts[1])()
            rewriting.result()

    run(completing_job(contexts[0]), complete_during_rewrite)
    assert get_outcomes(contexts[:2]) == [DONE, DONE]
