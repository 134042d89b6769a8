"""Tests for the timeouts, keepalives and tracking of a worker's connections."""

import threading
import time
from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from unittest import mock

import psycopg
import pytest
from django.db import OperationalError, connection, connections

from django_pgqueue.db import sessions
from django_pgqueue.db.connections import (
    configure_thread_connections,
    replace_lost_connection,
)
from django_pgqueue.db.errors import is_transient_error
from django_pgqueue.db.sessions import (
    CURRENT_TRACKER,
    KEEPALIVE_OPTIONS,
    ConnectionTracker,
    ServerProcess,
    configure_worker_connections,
    get_keepalive_settings,
    get_server_process,
    get_unresponsive_worker_timeout,
    terminate_stale_db_session,
)
from django_pgqueue.worker.service import ServiceThread

pytestmark = pytest.mark.django_db(transaction=True)

LEASE = timedelta(seconds=30)
IDLE_TIMEOUT = "idle_in_transaction_session_timeout"


def get_setting(name: str) -> str:
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_setting(%s)", [name])
        return str(cursor.fetchone()[0])


@pytest.fixture(autouse=True)
def fresh_connection() -> Iterator[None]:
    """Use a new connection for each test, so that session settings do not leak."""
    connection.close()
    yield
    connection.close()


@pytest.mark.parametrize(
    ("lease", "expected"), [(0.1, 10), (10, 10), (30, 30), (60, 60), (3600, 60), (365 * 86400, 60)]
)
def test_network_timeout_is_derived_from_lease_duration(lease: float, expected: int) -> None:
    assert get_unresponsive_worker_timeout(timedelta(seconds=lease)) == timedelta(seconds=expected)
    keepalives = {
        name: int(value) for name, value in get_keepalive_settings(timedelta(seconds=lease)).items()
    }
    probes = keepalives["tcp_keepalives_interval"] * keepalives["tcp_keepalives_count"]
    assert keepalives["tcp_keepalives_idle"] + probes <= expected
    assert keepalives["tcp_user_timeout"] == expected * 1000
    assert min(keepalives.values()) > 0


def test_worker_applies_postgresql_session_settings_to_job_connections() -> None:
    with configure_worker_connections(lease=LEASE, name="pgqueue w job"):
        assert get_setting("client_connection_check_interval") == "2s"
        assert get_setting("application_name") == "pgqueue w job *"
        assert get_setting(IDLE_TIMEOUT) == "0"
    connection.close()
    assert get_setting("client_connection_check_interval") == "0"


@pytest.mark.parametrize("options", [{}, {"pool": {"min_size": 1, "max_size": 1}}], ids=["own", "of a pool"])
def test_tcp_keepalive_defaults_do_not_override_database_options(
    options: dict[str, object], monkeypatch: pytest.MonkeyPatch
) -> None:
    configured = {**connections.settings["default"]["OPTIONS"], "keepalives_idle": 7, **options}
    monkeypatch.setitem(connections.settings["default"], "OPTIONS", configured)
    monkeypatch.setitem(connections.settings["default"], "CONN_MAX_AGE", 0)
    values = {}

    def open_one() -> None:
        configure_thread_connections("pgqueue w job 0", use_pool=True)
        try:
            connection.ensure_connection()
            values.update(connection.connection.info.get_parameters(), is_pooled=bool(connection.pool))
        finally:
            connection.close()
            connection.close_pool()

    with configure_worker_connections(lease=LEASE, name="pgqueue w job", slots=2):
        thread = threading.Thread(target=open_one)
        thread.start()
        thread.join()
    assert values["is_pooled"] == bool(options)
    assert {name: values.get(name) for name in KEEPALIVE_OPTIONS} == {
        "connect_timeout": "10",
        "keepalives_idle": "7",
        "keepalives_interval": "5",
        "keepalives_count": "4",
        "tcp_user_timeout": "30000",
    }
    assert connections.settings["default"]["OPTIONS"] == configured


def test_session_settings_are_not_applied_behind_pooler() -> None:
    """A pooler can give the server connection to another client after each transaction."""
    with configure_worker_connections(lease=LEASE, name="pgqueue w job"):
        with mock.patch.object(psycopg.ConnectionInfo, "backend_pid", 1):
            connection.ensure_connection()
        assert get_setting("client_connection_check_interval") == "0"
        # A pooler applies the name from the login to each of this client's transactions, and to no other client's.
        assert connection.connection.info.get_parameters()["application_name"] == "pgqueue w job"


def test_unsupported_session_setting_is_skipped() -> None:
    """For example, Windows servers do not support `client_connection_check_interval`."""
    connection.ensure_connection()
    assert sessions.apply_session_settings(
        connection.connection, {"no_such_setting": "1", "client_connection_check_interval": "3000"}
    ) == {"client_connection_check_interval": "3000"}
    assert get_setting("client_connection_check_interval") == "3s"


def get_service_settings(service: ServiceThread) -> dict[str, str]:
    original = connections["default"]
    values = {}
    with service.dedicated_connection_scope():
        assert (
            service.run_with_connection(
                lambda: values.update(
                    {name: get_setting(name) for name in (IDLE_TIMEOUT, "idle_session_timeout")},
                    pid=str(get_server_process(connection).pid),
                )
            )
            is None
        )
    connections["default"] = original
    return values


def test_internal_worker_connection_has_no_idle_session_timeout() -> None:
    """Otherwise the server could keep closing the connection between heartbeats."""
    database = connection.settings_dict["NAME"]
    with connection.cursor() as cursor:
        cursor.execute(f"ALTER DATABASE \"{database}\" SET idle_session_timeout = '1min'")
    try:
        values = get_service_settings(
            ServiceThread("tester", name="pgqueue w tester", using="default", lease=LEASE)
        )
        assert values["idle_session_timeout"] == "0"
    finally:
        with connection.cursor() as cursor:
            cursor.execute(f'ALTER DATABASE "{database}" RESET idle_session_timeout')


@pytest.mark.parametrize(("configured", "expected"), [("0", "30s"), ("1h", "30s"), ("12s", "12s")])
def test_internal_worker_connection_limits_time_idle_in_transaction(configured: str, expected: str) -> None:
    # Unlike roles, the database is not shared with parallel tests.
    database = connection.settings_dict["NAME"]
    with connection.cursor() as cursor:
        cursor.execute(f'ALTER DATABASE "{database}" SET {IDLE_TIMEOUT} = %s', [configured])
    try:
        assert (
            get_service_settings(
                ServiceThread("tester", name="pgqueue w tester", using="default", lease=LEASE)
            )[IDLE_TIMEOUT]
            == expected
        )
    finally:
        with connection.cursor() as cursor:
            cursor.execute(f'ALTER DATABASE "{database}" RESET {IDLE_TIMEOUT}')


@pytest.mark.slow
@pytest.mark.compat
def test_internal_worker_connection_is_terminated_if_left_idle_in_transaction() -> None:
    with mock.patch.object(sessions, "MIN_CLIENT_TIMEOUT", timedelta(seconds=1)):
        service = ServiceThread(
            "tester", name="pgqueue w tester", using="default", lease=timedelta(milliseconds=100)
        )
        original = connections["default"]
        with service.dedicated_connection_scope():

            def leave_it_open() -> None:
                with connections["default"].cursor() as cursor:
                    cursor.execute("BEGIN")
                    time.sleep(2)
                    cursor.execute("SELECT 1")

            error = service.run_with_connection(leave_it_open)
        connections["default"] = original
    assert error is not None
    assert is_transient_error(error)
    assert "idle-in-transaction" in str(error)


# Terminating a stale backend


def open_connection(name: str) -> psycopg.Connection:
    parameters = {**connection.get_connection_params(), "cursor_factory": None, "application_name": name}
    return psycopg.connect(**parameters)


def is_alive(pid: int) -> bool:
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM pg_stat_activity WHERE pid = %s", [pid])
        return bool(cursor.fetchone()[0])


def test_old_database_session_cannot_commit_after_being_terminated() -> None:
    with open_connection("the same") as before, connection.cursor() as cursor:
        before.execute("SELECT txid_current()")
        cursor.execute("SET application_name = 'the same'")
        pid = before.info.backend_pid
        assert is_alive(pid)
        terminate_stale_db_session(connection, ServerProcess(pid))
        assert not is_alive(pid)
        with pytest.raises(psycopg.OperationalError):
            before.commit()
        terminate_stale_db_session(connection, ServerProcess(pid))  # it is gone: nothing to do


def test_old_database_session_is_terminated_while_another_role_is_assumed() -> None:
    with closing(open_connection("the same")) as before, connection.cursor() as cursor:
        cursor.execute("SET application_name = 'the same'; SET ROLE pg_read_all_data")
        terminate_stale_db_session(connection, ServerProcess(before.info.backend_pid))
        assert (is_alive(before.info.backend_pid), get_setting("role")) == (False, "pg_read_all_data")


def test_unrelated_database_session_with_reused_pid_is_not_terminated() -> None:
    connection.ensure_connection()
    with open_connection("somebody else") as other:
        terminate_stale_db_session(connection, ServerProcess(other.info.backend_pid))
        assert is_alive(other.info.backend_pid)


@pytest.mark.compat
def test_newer_session_of_the_same_worker_with_reused_pid_is_not_terminated() -> None:
    name = "pgqueue w job"
    with configure_worker_connections(lease=LEASE, name=name), closing(connection.copy()) as old:
        old.ensure_connection()
        lost = get_server_process(old)
        connection.ensure_connection()
        with open_connection(f"{name} *") as other_slot:
            terminate_stale_db_session(connection, lost._replace(pid=other_slot.info.backend_pid))
            assert is_alive(other_slot.info.backend_pid)
        terminate_stale_db_session(connection, lost)
        assert not is_alive(lost.pid)


def test_new_database_session_with_reused_pid_does_not_terminate_itself() -> None:
    """A restarted container hands out the same PIDs again."""
    connection.ensure_connection()
    pid = connection.connection.info.backend_pid
    terminate_stale_db_session(connection, ServerProcess(pid))
    assert is_alive(pid)


def test_database_session_waiting_for_replication_is_not_terminated() -> None:
    """Terminating the backend would make its commit visible before the standby acknowledges it."""
    with mock.patch.object(
        sessions,
        "_TERMINATE_BACKEND",
        "SELECT 'waits' FROM (SELECT %s::int, %s::int, %s::int, %s::int) AS given",
    ):
        connection.ensure_connection()
        with pytest.raises(psycopg.OperationalError, match="synchronous standby"):
            terminate_stale_db_session(connection, ServerProcess(1))
        with (
            pytest.raises(OperationalError, match="synchronous standby"),
            replace_lost_connection("default", ServerProcess(1)),
        ):
            pass


# Connection tracking


def test_job_connections_can_be_closed_from_another_thread() -> None:
    job_connection = connections.create_connection("default")  # A job's connection keeps its execute wrapper.
    tracker = ConnectionTracker()
    token = CURRENT_TRACKER.set(tracker)
    try:
        with configure_worker_connections(lease=LEASE, name="pgqueue w job"):
            job_connection.ensure_connection()
    finally:
        CURRENT_TRACKER.reset(token)
    pid = job_connection.connection.info.backend_pid
    timer = threading.Timer(0.3, tracker.shut_down_sockets)
    timer.start()
    with pytest.raises(OperationalError), job_connection.cursor() as cursor:
        cursor.execute("SELECT pg_sleep(20)")
    timer.join()
    job_connection.close()
    with connection.cursor() as cursor:  # The query would otherwise continue during later tests.
        cursor.execute("SELECT pg_terminate_backend(%s, 5000)", [pid])
    tracker.shut_down_sockets()  # Closed connections are ignored.


def test_abandoned_connection_is_closed_if_engine_has_its_own_kind_of_pool() -> None:
    tracker = ConnectionTracker()
    connection.ensure_connection()
    raw = connection.connection
    tracker.add(connections["default"])
    with mock.patch.object(type(connections["default"]), "pool", object()):
        tracker.close_abandoned_connections()
    assert raw.closed


def test_closing_job_connections_leaves_other_connections_open() -> None:
    tracker = ConnectionTracker()
    with configure_worker_connections(lease=LEASE, name="pgqueue w job"):
        connection.ensure_connection()
    tracker.shut_down_sockets()
    assert get_setting("application_name") == "pgqueue w job *"
