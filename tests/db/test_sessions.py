"""The guards of a worker's sessions, and the notes of who opened them."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from datetime import timedelta
from unittest import mock

import psycopg
import pytest
from django.db import OperationalError, connection, connections

from django_pgqueue.db import sessions
from django_pgqueue.db.connections import get_backend_pid, replace_connection
from django_pgqueue.db.errors import is_outage
from django_pgqueue.db.sessions import (
    CURRENT_TRACKER,
    KEEPALIVE_OPTIONS,
    ConnectionTracker,
    configure_worker_connections,
    get_client_timeout,
    get_keepalive_settings,
    terminate_stale_backend,
)
from django_pgqueue.worker.service import ServiceThread

pytestmark = pytest.mark.django_db(transaction=True)

LEASE = timedelta(seconds=30)
IDLE = "idle_in_transaction_session_timeout"


def show(name: str) -> str:
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_setting(%s)", [name])
        return str(cursor.fetchone()[0])


@pytest.fixture(autouse=True)
def own_session() -> Iterator[None]:
    """Let what a test does to this thread's session end with it."""
    connection.close()
    yield
    connection.close()


@pytest.mark.parametrize(
    ("lease", "expected"), [(0.1, 10), (10, 10), (30, 30), (60, 60), (3600, 60), (365 * 86400, 60)]
)
def test_a_silent_client_is_given_up_after_its_lease_within_ten_seconds_and_a_minute(
    lease: float, expected: int
) -> None:
    assert get_client_timeout(timedelta(seconds=lease)) == timedelta(seconds=expected)
    asked = {name: int(value) for name, value in get_keepalive_settings(timedelta(seconds=lease)).items()}
    probes = asked["tcp_keepalives_interval"] * asked["tcp_keepalives_count"]
    assert asked["tcp_keepalives_idle"] + probes <= expected
    assert asked["tcp_user_timeout"] == expected * 1000
    assert min(asked.values()) > 0


def test_a_session_opened_while_a_worker_runs_is_guarded_named_and_may_be_idle_in_its_transactions() -> None:
    with configure_worker_connections(lease=LEASE, name="pgqueue w job"):
        assert show("client_connection_check_interval") == "2s"
        assert show("application_name") == "pgqueue w job"
        assert show(IDLE) == "0"
    connection.close()
    assert show("client_connection_check_interval") == "0"


@pytest.mark.parametrize("options", [{}, {"pool": {"min_size": 1, "max_size": 1}}], ids=["own", "of a pool"])
def test_whatever_thread_opens_a_session_it_notices_a_dead_peer_unless_databases_says_otherwise(
    options: dict[str, object], monkeypatch: pytest.MonkeyPatch
) -> None:
    given = {**connections.settings["default"]["OPTIONS"], "keepalives_idle": 7, **options}
    monkeypatch.setitem(connections.settings["default"], "OPTIONS", given)
    monkeypatch.setitem(connections.settings["default"], "CONN_MAX_AGE", 0)
    seen = {}

    def open_one() -> None:
        try:
            connection.ensure_connection()
            seen.update(connection.connection.info.get_parameters())
        finally:
            connection.close()
            connection.close_pool()

    with configure_worker_connections(lease=LEASE, name="pgqueue w job"):
        thread = threading.Thread(target=open_one)
        thread.start()
        thread.join()
    assert {name: seen.get(name) for name in KEEPALIVE_OPTIONS} == {
        "connect_timeout": "10",
        "keepalives_idle": "7",
        "keepalives_interval": "5",
        "keepalives_count": "4",
        "tcp_user_timeout": "30000",
    }
    assert connections.settings["default"]["OPTIONS"] == given


def test_behind_a_pooler_nothing_is_set() -> None:
    """The session is another client's the next moment."""
    with configure_worker_connections(lease=LEASE, name="pgqueue w job"):
        with mock.patch.object(psycopg.ConnectionInfo, "backend_pid", 1):
            connection.ensure_connection()
        assert show("client_connection_check_interval") == "0"
        assert show("application_name") != "pgqueue w job"


def test_what_the_server_does_not_know_is_left_out_and_the_rest_is_set() -> None:
    """As `client_connection_check_interval` on a server that runs on Windows."""
    connection.ensure_connection()
    assert sessions.apply_session_settings(
        connection, {"no_such_setting": "1", "client_connection_check_interval": "3000"}
    )
    assert show("client_connection_check_interval") == "3s"


def opened(service: ServiceThread) -> dict[str, str]:
    own = connections["default"]
    seen = {}
    with service.connection_scope():
        assert (
            service.attempt(
                lambda: seen.update(
                    {name: show(name) for name in (IDLE, "idle_session_timeout")},
                    pid=str(get_backend_pid("default")),
                )
            )
            is None
        )
    connections["default"] = own
    return seen


def test_a_session_of_the_workers_own_may_be_idle_whatever_the_server_says_of_others() -> None:
    """Else it is lost between two beats, again and again."""
    database = connection.settings_dict["NAME"]
    with connection.cursor() as cursor:
        cursor.execute(f"ALTER DATABASE \"{database}\" SET idle_session_timeout = '1min'")
    try:
        seen = opened(ServiceThread("tester", name="pgqueue w tester", using="default", lease=LEASE))
        assert seen["idle_session_timeout"] == "0"
    finally:
        with connection.cursor() as cursor:
            cursor.execute(f'ALTER DATABASE "{database}" RESET idle_session_timeout')


@pytest.mark.parametrize(("configured", "expected"), [("0", "30s"), ("1h", "30s"), ("12s", "12s")])
def test_a_session_of_the_workers_own_may_not_be_left_in_a_transaction_and_a_stricter_limit_stays(
    configured: str, expected: str
) -> None:
    database = connection.settings_dict["NAME"]  # of this test alone, as no role is
    with connection.cursor() as cursor:
        cursor.execute(f'ALTER DATABASE "{database}" SET {IDLE} = %s', [configured])
    try:
        assert (
            opened(ServiceThread("tester", name="pgqueue w tester", using="default", lease=LEASE))[IDLE]
            == expected
        )
    finally:
        with connection.cursor() as cursor:
            cursor.execute(f'ALTER DATABASE "{database}" RESET {IDLE}')


def test_a_session_left_in_a_transaction_is_ended_and_its_rows_are_free_again() -> None:
    with mock.patch.object(sessions, "MIN_CLIENT_TIMEOUT", timedelta(seconds=1)):
        service = ServiceThread(
            "tester", name="pgqueue w tester", using="default", lease=timedelta(milliseconds=100)
        )
        own = connections["default"]
        with service.connection_scope():

            def leave_it_open() -> None:
                with connections["default"].cursor() as cursor:
                    cursor.execute("BEGIN")
                    threading.Event().wait(2)
                    cursor.execute("SELECT 1")

            error = service.attempt(leave_it_open)
        connections["default"] = own
    assert error is not None
    assert is_outage(error)
    assert "idle-in-transaction" in str(error)


# The session before


def other_session(name: str) -> psycopg.Connection:
    parameters = {**connection.get_connection_params(), "cursor_factory": None, "application_name": name}
    return psycopg.connect(**parameters)


def is_alive(pid: int) -> bool:
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM pg_stat_activity WHERE pid = %s", [pid])
        return bool(cursor.fetchone()[0])


def test_a_fresh_session_ends_the_one_before_which_can_commit_nothing_any_more() -> None:
    with other_session("the same") as before, connection.cursor() as cursor:
        before.execute("SELECT txid_current()")
        cursor.execute("SET application_name = 'the same'")
        pid = before.info.backend_pid
        assert is_alive(pid)
        terminate_stale_backend(connection, pid)
        assert not is_alive(pid)
        with pytest.raises(psycopg.OperationalError):
            before.commit()
        terminate_stale_backend(connection, pid)  # it is gone: nothing to do


def test_a_process_whose_number_somebody_else_has_by_now_is_left_alone() -> None:
    connection.ensure_connection()
    with other_session("somebody else") as other:
        terminate_stale_backend(connection, other.info.backend_pid)
        assert is_alive(other.info.backend_pid)


def test_a_commit_that_waits_for_a_standby_is_waited_for() -> None:
    """To end it would make it count without the standby's word."""
    with mock.patch.object(
        sessions, "_TERMINATE_BACKEND", "SELECT 'waits' FROM (SELECT %s::int, %s::int, %s::int) AS given"
    ):
        connection.ensure_connection()
        with pytest.raises(psycopg.OperationalError, match="synchronous standby"):
            terminate_stale_backend(connection, 1)
        with pytest.raises(OperationalError, match="synchronous standby"):
            replace_connection("default", 1)


# The notes


def test_the_sessions_that_a_thread_has_opened_can_be_cut_from_another() -> None:
    noted = ConnectionTracker()
    token = CURRENT_TRACKER.set(noted)
    try:
        with configure_worker_connections(lease=LEASE, name="pgqueue w job"):
            connection.ensure_connection()
    finally:
        CURRENT_TRACKER.reset(token)
    timer = threading.Timer(0.3, noted.shut_down_sockets)
    timer.start()
    with pytest.raises(OperationalError), connection.cursor() as cursor:
        cursor.execute("SELECT pg_sleep(20)")
    timer.join()
    connection.close()
    noted.shut_down_sockets()  # of one that is closed: nothing to do


def test_a_session_that_nobody_asked_to_note_is_not() -> None:
    noted = ConnectionTracker()
    with configure_worker_connections(lease=LEASE, name="pgqueue w job"):
        connection.ensure_connection()
    noted.shut_down_sockets()
    assert show("application_name") == "pgqueue w job"
