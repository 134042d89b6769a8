"""Tests for detecting old snapshots that hold back VACUUM."""

from datetime import UTC, datetime, timedelta

import pytest

from django_pgqueue.conf import Thresholds
from django_pgqueue.monitoring.health import (
    OLD_SNAPSHOT_TRANSACTIONS,
    OldestDatabaseSnapshot,
    find_old_snapshot_problems,
)
from django_pgqueue.monitoring.overview import OLDEST_SNAPSHOT
from testproject.lab.servers import Server
from testproject.lab.waiting import until
from tests.support.server import throwaway_server

NOW = datetime(2026, 3, 4, 5, 6, tzinfo=UTC)


def get_snapshot_holder(server: Server) -> tuple[str | None, str | None]:
    """Return the kind and name of the holder of the oldest snapshot."""
    with server.target().connect() as session:
        kind, name, *_ = session.execute(OLDEST_SNAPSHOT).fetchone() or ()
        return kind, name


@pytest.mark.nightly
def test_connection_holding_oldest_database_snapshot_is_identified() -> None:
    with throwaway_server() as primary:
        with primary.target().connect() as session:
            session.execute("ALTER SYSTEM SET max_prepared_transactions = 2")
            session.execute("SELECT pg_create_physical_replication_slot('left')")
        primary.stop()
        primary.start()
        assert get_snapshot_holder(primary) == (None, None)

        with primary.target().connect() as session:
            session.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
            session.execute("SELECT")
            assert get_snapshot_holder(primary) == (
                "session",
                f"{session.info.backend_pid} postgres pgqueue-lab",
            )
            session.execute("ROLLBACK")
            session.execute("BEGIN")
            session.execute("SELECT pg_current_xact_id()")
            session.execute("PREPARE TRANSACTION 'forgotten'")
            assert get_snapshot_holder(primary) == ("prepared transaction", "forgotten")
            session.execute("ROLLBACK PREPARED 'forgotten'")

        standby = primary.standby("reader")
        with (standby.data / "postgresql.auto.conf").open("a") as conf:
            conf.write("hot_standby_feedback = on\nwal_receiver_status_interval = 1\n")
        try:
            standby.start()
            with standby.target().connect() as reading:
                reading.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
                reading.execute("SELECT")
                until(
                    lambda: get_snapshot_holder(primary)[0] == "standby", "the standby reports its snapshot"
                )
                assert str(get_snapshot_holder(primary)[1]).endswith(" postgres reader")
                with standby.target().connect() as other:
                    other.execute("ALTER SYSTEM SET primary_slot_name = 'left'")
                    other.execute("SELECT pg_reload_conf()")
                until(
                    lambda: get_snapshot_holder(primary) == ("slot", "left"),
                    "the replication slot holds the snapshot",
                )
        finally:
            standby.close()
        assert get_snapshot_holder(primary) == ("slot", "left")


@pytest.mark.parametrize(
    ("since", "transactions", "span"),
    [
        pytest.param(NOW - timedelta(minutes=11), 5, "11 min 0 s", id="above age threshold"),
        pytest.param(NOW - timedelta(minutes=9), OLD_SNAPSHOT_TRANSACTIONS, None, id="below age threshold"),
        pytest.param(
            None, OLD_SNAPSHOT_TRANSACTIONS, "1,000,000 transactions", id="at transaction threshold"
        ),
        pytest.param(None, OLD_SNAPSHOT_TRANSACTIONS - 1, None, id="below transaction threshold"),
    ],
)
def test_long_held_database_snapshot_is_reported_as_a_problem(
    since: datetime | None, transactions: int, span: str | None
) -> None:
    snapshot = OldestDatabaseSnapshot(
        holder="slot", name="left", since=since, transactions=transactions, all_sessions_visible=True
    )
    found = [
        (problem.text, problem.hint) for problem in find_old_snapshot_problems(snapshot, NOW, Thresholds())
    ]
    text = f"The slot left has held back VACUUM for {span}, which slows down claims"
    assert found == (
        [(text, "release the snapshot: SELECT pg_drop_replication_slot('left')")] if span else []
    )


def test_no_problem_is_reported_if_no_connection_holds_a_snapshot() -> None:
    no_snapshot = OldestDatabaseSnapshot(
        holder="", name="", since=None, transactions=0, all_sessions_visible=True
    )
    assert list(find_old_snapshot_problems(no_snapshot, NOW, Thresholds())) == []
