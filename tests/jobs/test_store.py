"""The statements that the server keeps for a job's own row: how many there are, and what they survive."""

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
from django_pgqueue.db.errors import is_conflict, is_outage
from django_pgqueue.db.sessions import ConnectionTracker
from django_pgqueue.jobs import store
from django_pgqueue.jobs.context import JobContext
from django_pgqueue.models import Rejection
from testproject.shop.models import Order, Rendering
from tests.support.holding import bad_line, context_of
from tests.support.tools import InThread, claim_one, new_job, reclaimed, row, session, wait_until_blocked
from tests.worker.test_cleanup_reuse import run

pytestmark = pytest.mark.django_db(transaction=True)

KEPT = "SELECT count(*) FROM pg_prepared_statements WHERE name IN ('pgqueue_hold', 'pgqueue_end')"


@pytest.fixture(autouse=True)
def lasting(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a session stay with its thread, as only then anything is kept for it."""
    monkeypatch.setitem(connections.settings["default"], "CONN_MAX_AGE", None)


@pytest.fixture
def contexts() -> list[JobContext]:
    """Return those of four jobs that run."""
    for _ in range(4):
        new_job()
    return [context_of(claim_one("A")) for _ in range(4)]


def ask(statement: str) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchone()[0] if cursor.description else None


def finish(
    context: JobContext, *, before: str = "", inside: str = "", result: Any = None
) -> Callable[[], Any]:
    """Return a job that writes something in its completion, and says then how many statements are kept."""

    def job() -> Any:
        if before:
            ask(before)
        with context.complete(result):
            Order.objects.create(number=str(context.job_id), amount=1)
            if inside:
                ask(inside)
        return ask(KEPT)

    return job


def ended(contexts: list[JobContext]) -> list[tuple[str, bool]]:
    """Return the states of these jobs, and whether what they wrote is there."""
    return [
        (row(context.job_id).state, Order.objects.filter(number=str(context.job_id)).exists())
        for context in contexts
    ]


DONE = ("done", True)


def test_a_completed_job_costs_four_round_trips_with_its_own_write_and_the_cleaning(
    contexts: list[JobContext], tmp_path: Path
) -> None:
    """BEGIN with the lock of its row, the write, the end with COMMIT; and what makes the session new."""
    with (tmp_path / "trace").open("w+b") as trace:

        def trips() -> int:
            return (tmp_path / "trace").read_bytes().count(b"ReadyForQuery")

        def complete(context: JobContext) -> Callable[[], int]:
            def job() -> int:
                before = trips()
                with context.complete():
                    Order.objects.create(number=str(context.job_id), amount=1)
                return before

            return job

        def begin() -> None:
            finish(contexts[0])()
            connection.connection.pgconn.trace(trace.fileno())

        _, first, second, last = run(begin, complete(contexts[1]), complete(contexts[2]), trips)
    assert (second - first, last - second) == (4, 4)
    assert ended(contexts[:3]) == [DONE] * 3


def test_a_lost_lease_is_refused_as_on_any_session(contexts: list[JobContext]) -> None:
    newer = reclaimed(contexts[1].claimed_job.lease)
    first, _ = run(finish(contexts[0]), lambda: pytest.raises(LeaseLost, finish(contexts[1])).value.verdict)
    assert first == 2
    assert ended(contexts[:2]) == [DONE, ("running", False)]
    assert Rejection.objects.get(job_id=newer.job_id).verdict == "superseded"


@pytest.mark.parametrize("result", [None, {"a 'quoted' \\ text": ["é", None]}])
def test_the_result_and_the_time_are_those_of_the_row(contexts: list[JobContext], result: Any) -> None:
    run(finish(contexts[0], result=result))
    job = row(contexts[0].job_id)
    assert (job.result, job.lease_until) == (result, None)
    assert contexts[0].claimed_job.run.finished_at == job.finished_at


@pytest.mark.parametrize(("at", "expected"), [("reply", DONE), ("request", ("running", False))])
def test_a_commit_whose_reply_was_lost_is_settled_by_the_row(
    contexts: list[JobContext], at: str, expected: tuple[str, bool]
) -> None:
    kept = []

    def lose() -> None:
        context = contexts[0]
        with bad_line(at=at) as trap:
            with nullcontext() if at == "reply" else pytest.raises(OperationalError), context.complete():
                Order.objects.create(number=str(context.job_id), amount=1)
                kept.append(ask(KEPT))
            assert trap.caught.is_set()

    run(lose, finish(contexts[1]))
    assert kept == [2]
    assert ended(contexts[:2]) == [expected, DONE]
    assert contexts[0].claimed_job.run.completed is (at == "reply")


@pytest.mark.parametrize("encoding", ["LATIN1", "SJIS"])
def test_the_result_is_the_same_in_whatever_encoding_the_job_speaks(
    contexts: list[JobContext], encoding: str
) -> None:
    run(finish(contexts[0]), finish(contexts[1], before=f"SET client_encoding TO {encoding}", result="§"))
    assert row(contexts[1].job_id).result == "§"


def test_a_session_that_the_server_has_ended_is_an_outage_at_the_begin_of_a_block(
    contexts: list[JobContext],
) -> None:
    """So that a job may be tried again for it, as for any lost session."""

    def lose() -> None:
        ask("SELECT 1")
        with session() as second:
            second.execute("SELECT pg_terminate_backend(%s, 10000)", [connection.connection.info.backend_pid])
        with pytest.raises(OperationalError) as caught, contexts[1].fence():
            pass
        assert is_outage(caught.value)

    run(finish(contexts[0]), lose)


@pytest.mark.parametrize("late", ["a foreign key", "a trigger that divides by zero"])
def test_what_the_commit_refuses_ends_no_job(contexts: list[JobContext], late: str) -> None:
    """Deferred constraints are checked in the round trip that ends the job: the error is the caller's, as ever."""
    error = IntegrityError if late == "a foreign key" else DataError

    def refused() -> None:
        with pytest.raises(error), contexts[1].complete():
            Order.objects.create(number=str(contexts[1].job_id), amount=1)
            if late == "a foreign key":
                Rendering.objects.create(order_id=0, job_id=0, generation=0)
            else:
                ask("CREATE TEMP TABLE checked (n int) ON COMMIT DROP")
                ask(
                    "CREATE FUNCTION pg_temp.divide() RETURNS trigger LANGUAGE plpgsql"
                    " AS 'BEGIN NEW.n := 1 / NEW.n; RETURN NEW; END'"
                )
                ask(
                    "CREATE CONSTRAINT TRIGGER late AFTER INSERT ON checked DEFERRABLE INITIALLY DEFERRED"
                    " FOR EACH ROW EXECUTE FUNCTION pg_temp.divide()"
                )
                ask("INSERT INTO checked VALUES (0)")

    run(finish(contexts[0]), refused, finish(contexts[2]))
    assert ended(contexts[:3]) == [DONE, ("running", False), DONE]


def test_a_block_that_was_committed_in_sql_cannot_write_for_a_job_that_has_moved_on(
    contexts: list[JobContext],
) -> None:
    """Its second transaction has not locked the job's row, so the end itself must stop the COMMIT after it."""

    def lose() -> None:
        with pytest.raises(LeaseLost) as caught, contexts[1].complete():
            ask("COMMIT")
            InThread(lambda: reclaimed(contexts[1].claimed_job.lease)).result()
            Order.objects.create(number=str(contexts[1].job_id), amount=1)
        assert caught.value.verdict == "superseded"

    run(finish(contexts[0]), lose, finish(contexts[2]))
    assert ended(contexts[:3]) == [DONE, ("running", False), DONE]
    assert row(contexts[1].job_id).generation == 2


@pytest.mark.parametrize("prepared", [True, False])
@pytest.mark.parametrize("block", ["fence", "complete", "complete with progress"])
@pytest.mark.parametrize("statement", ["ROLLBACK", "COMMIT", "ROLLBACK AND CHAIN", "COMMIT AND CHAIN"])
def test_write_after_raw_transaction_end_is_rolled_back(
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
            ask(statement)
            Order.objects.create(number=str(context.job_id), amount=1)

    if prepared:
        run(job, finish(contexts[1]))
    else:
        job()
        finish(contexts[1])()
    assert ended(contexts[:2]) == [("running", False), DONE]
    assert not Rejection.objects.exists()


def test_raw_rollback_in_nested_fence_commits_nothing(contexts: list[JobContext]) -> None:
    with pytest.raises(OperationalError, match="savepoint"), atomic(), contexts[0].fence():
        ask("ROLLBACK")
        Order.objects.create(number="1", amount=1)
    assert not Order.objects.exists()


def test_fence_is_rejected_if_job_is_reclaimed_after_raw_commit(contexts: list[JobContext]) -> None:
    with pytest.raises(LeaseLost), contexts[0].fence():
        ask("COMMIT")
        InThread(lambda: reclaimed(contexts[0].claimed_job.lease)).result()
        Order.objects.create(number="1", amount=1)
    assert not Order.objects.exists()
    assert Rejection.objects.get().verdict == "superseded"


def test_lost_reply_to_the_row_lock_does_not_block_the_retry(contexts: list[JobContext]) -> None:
    contexts[0].claimed_job.connections = ConnectionTracker()
    hold = store.lock_job

    def lose_reply(*args: Any) -> None:
        patched.side_effect = hold
        hold(*args)
        # Break only the client's end, so that the server process keeps the lock.
        descriptor = connection.connection.fileno()
        cleanup.callback(os.close, os.dup(descriptor))
        with socket.socket() as unconnected:
            os.dup2(unconnected.fileno(), descriptor)
        ask("SELECT 1")

    with ExitStack() as cleanup, mock.patch.object(store, "lock_job", side_effect=lose_reply) as patched:
        run(finish(contexts[0]))
    assert patched.call_count == 2
    assert ended(contexts[:1]) == [DONE]


def test_lock_timeout_on_entry_is_not_retried(contexts: list[JobContext]) -> None:
    contexts[0].claimed_job.connections = ConnectionTracker()

    def job() -> None:
        with pytest.raises(OperationalError, match="lock timeout"):
            finish(contexts[0], before="SET lock_timeout = 1")()

    with session() as second, second.transaction():
        second.execute("SELECT FROM django_pgqueue_job FOR UPDATE")
        run(job)


# What a kept statement survives


def fail(context: JobContext) -> Callable[[], Any]:
    def job() -> None:
        with pytest.raises(ProgrammingError), context.complete():
            ask("SELECT no_such_column")

    return job


def alter() -> None:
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
def test_whatever_a_job_has_set_or_made_the_server_forget_its_completion_works(
    contexts: list[JobContext], before: str
) -> None:
    run(finish(contexts[0]), finish(contexts[1], before=before), finish(contexts[2]))
    assert ended(contexts[:3]) == [DONE] * 3


def test_they_outlive_a_rolled_back_block_and_a_change_of_the_table(contexts: list[JobContext]) -> None:
    kept = run(finish(contexts[0]), fail(contexts[1]), alter, finish(contexts[2]))
    assert kept == [2, None, None, 2]
    assert ended(contexts[:3]) == [DONE, ("running", False), DONE]


def test_a_block_that_makes_the_server_forget_them_is_a_conflict_once_and_then_works(
    contexts: list[JobContext], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its transaction is lost, and nothing of it happened."""
    monkeypatch.setattr(store, "_tasks_that_deallocate", set())
    forget = finish(contexts[1], inside="DEALLOCATE ALL")

    def lose() -> bool:
        with pytest.raises(ProgrammingError) as caught:
            forget()
        return is_conflict(caught.value) and contexts[1].claimed_job.run.conflict is caught.value

    assert run(finish(contexts[0]), lose, lambda: ended(contexts[1:2]), forget)[1:3] == [
        True,
        [("running", False)],
    ]
    assert ended(contexts[:2]) == [DONE] * 2


def test_behind_a_pooler_nothing_is_kept(contexts: list[JobContext]) -> None:
    """The session is another client's the next moment."""
    with mock.patch.object(psycopg.ConnectionInfo, "backend_pid", 1):
        assert run(finish(contexts[0]), finish(contexts[1])) == [0, 0]
    assert ended(contexts[:2]) == [DONE] * 2


@pytest.mark.parametrize(
    "options", [{"isolation_level": psycopg.IsolationLevel.SERIALIZABLE}, {"prepare_threshold": 0}]
)
def test_whoever_sets_up_the_driver_gets_what_it_asks_for(
    contexts: list[JobContext], options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = connections.settings["default"]
    monkeypatch.setitem(settings, "OPTIONS", {**settings["OPTIONS"], **options})

    def isolation() -> str:
        with contexts[1].fence():
            return str(ask("SHOW transaction_isolation"))

    _, seen = run(finish(contexts[0]), isolation)
    assert seen == ("serializable" if "isolation_level" in options else "read committed")
    assert ended(contexts[:1]) == [DONE]


def test_their_plans_read_no_more_of_a_full_table_than_they_must(contexts: list[JobContext]) -> None:
    """Made while it had a handful of rows, and not made again."""

    def often() -> None:
        """Until the server takes the plan that it keeps; it knows how small the table is."""
        ask("ALTER TABLE django_pgqueue_job SET (autovacuum_enabled = false)")
        ask("VACUUM ANALYZE django_pgqueue_job")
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
        seen = run(often, fill, plan)[-1]
    finally:
        with session() as second:
            second.execute("ALTER TABLE django_pgqueue_job RESET (autovacuum_enabled)")
            second.commit()
    assert "Index Scan" in seen
    assert "Seq Scan" not in seen


def test_a_block_that_waits_while_the_table_is_rewritten_finds_its_row(contexts: list[JobContext]) -> None:
    """To the snapshot with which its statement began, every row of the new table is from the future."""

    def finish_meanwhile() -> None:
        ask("SELECT 1")
        waits = connection.connection.info.backend_pid

        def commit_once_it_waits() -> None:
            wait_until_blocked(waits)
            second.execute("COMMIT")

        with session() as second:
            second.execute("BEGIN")
            second.execute("ALTER TABLE django_pgqueue_job ALTER attempts TYPE integer USING attempts + 0")
            rewriting = InThread(commit_once_it_waits)
            finish(contexts[1])()
            rewriting.result()

    run(finish(contexts[0]), finish_meanwhile)
    assert ended(contexts[:2]) == [DONE, DONE]
