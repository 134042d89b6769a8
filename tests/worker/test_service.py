"""Tests for ServiceThread's connection handling, backoff and logging."""

import logging
import socket
import threading
import time
from collections.abc import Iterator
from datetime import timedelta
from types import SimpleNamespace
from unittest import mock

import pytest
from django.db import connection, connections

from django_pgqueue.worker import service as module
from django_pgqueue.worker.heartbeat import Heartbeat
from django_pgqueue.worker.service import ServiceThread

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def service() -> Iterator[ServiceThread]:
    """Yield a service that is connected on this thread, and restore the test's connection afterwards."""
    original = connections["default"]
    service = ServiceThread("tester", name="a service under test", using="default")
    with service.dedicated_connection_scope():
        yield service
    connections["default"] = original


def get_backend_pid() -> int:
    with connections["default"].cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        return int(cursor.fetchone()[0])


def terminate_backend(pid: int) -> None:
    """Terminate a PostgreSQL backend and wait for it to exit."""
    parameters = connection.get_connection_params()
    with connection.Database.connect(**{**parameters, "cursor_factory": None}) as other:
        other.execute("SELECT pg_terminate_backend(%s, 10000)", [pid])


def test_connection_has_application_name_and_is_closed_on_exit() -> None:
    original = connections["default"]
    service = ServiceThread("tester", name="a service under test", using="default")
    with service.dedicated_connection_scope():
        with connections["default"].cursor() as cursor:
            cursor.execute("SELECT current_setting('application_name')")
            assert cursor.fetchone() == ("a service under test",)
        raw = connections["default"].connection
    assert raw.closed
    connections["default"] = original


def test_connection_uses_read_committed_regardless_of_default(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """This includes autocommit queries such as heartbeats, which could otherwise fail to serialize."""
    original = connections["default"]
    options = {
        **original.settings_dict["OPTIONS"],
        "options": "-c default_transaction_isolation=serializable",
    }
    monkeypatch.setitem(original.settings_dict, "OPTIONS", options)
    levels = []

    def record_isolation_level() -> None:
        with connections["default"].cursor() as cursor:
            cursor.execute("SHOW transaction_isolation")
            levels.append(cursor.fetchone()[0])

    service = ServiceThread("tester", name="a service under test", using="default")
    with service.dedicated_connection_scope():
        assert service.run_with_connection(record_isolation_level) is None
    connections["default"] = original
    assert levels == ["read committed"]


def test_background_thread_reconnects_after_connection_loss(service: ServiceThread) -> None:
    pids = []
    assert service.run_with_connection(lambda: pids.append(get_backend_pid())) is None
    before = service.connection
    terminate_backend(pids[0])
    for failures in (1, 2):
        error = (
            service.run_with_connection(lambda: pids.append(get_backend_pid()))
            if failures == 1
            else service.run_with_connection(fail)
        )
        assert error is not None
        assert service.failures == failures
    assert service.connection is not before
    assert service.connection is connections["default"]
    assert service.run_with_connection(lambda: pids.append(get_backend_pid())) is None
    assert service.failures == 0
    assert len(set(pids)) == 2


def fail() -> None:
    with connections["default"].cursor() as cursor:
        cursor.execute("SELECT 1 / 0")


def test_non_database_error_propagates(service: ServiceThread) -> None:
    with pytest.raises(ZeroDivisionError):
        service.run_with_connection(lambda: 1 / 0)
    assert service.busy_since is None
    assert service.failures == 0


def test_background_thread_is_marked_busy_only_while_working(service: ServiceThread) -> None:
    seen = []
    service.run_with_connection(lambda: seen.append(service.busy_since is not None))
    assert seen == [True]
    assert service.busy_since is None


def test_connection_with_stuck_query_is_closed(
    service: ServiceThread, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "STUCK_SECONDS", 0.3)
    finished = threading.Event()

    def watch() -> None:
        while not finished.wait(0.05):
            service.disconnect_if_stuck()

    def sleep_long() -> None:
        with connections["default"].cursor() as cursor:
            cursor.execute("SELECT pg_sleep(60)")

    pid = get_backend_pid()
    watcher = threading.Thread(target=watch)
    watcher.start()
    start_time = time.monotonic()
    error = service.run_with_connection(sleep_long)
    finished.set()
    watcher.join()
    assert error is not None
    assert time.monotonic() - start_time < 30
    assert service.run_with_connection(get_backend_pid) is None
    terminate_backend(pid)  # the server has not noticed


def test_repeated_failures_back_off_and_throttle_logging(
    service: ServiceThread, caplog: pytest.LogCaptureFixture
) -> None:
    waits = []
    with caplog.at_level(logging.WARNING, logger="django_pgqueue"):
        for _ in range(12):
            error = service.run_with_connection(fail)
            assert error is not None
            service.log_failure("tester_failed", "Testing failed (%s)", error)
            waits.append(service.get_retry_delay(1.0))
    assert [record.getMessage() for record in caplog.records] == ["Testing failed (division by zero)"] * 2
    assert {record.event for record in caplog.records} == {"tester_failed"}
    assert waits[:5] == pytest.approx([0.2, 0.4, 0.6, 0.8, 1.0])
    assert waits[5:] == [1.0] * 7


def test_recurring_transient_failure_is_logged_hourly(
    service: ServiceThread, caplog: pytest.LogCaptureFixture
) -> None:
    """This happens when a pooler closes idle connections, and must not flood the log."""

    def fail_and_recover(times: int) -> None:
        for _ in range(times):
            error = service.run_with_connection(fail)
            assert error is not None
            service.log_failure("tester_failed", "Testing failed (%s)", error)
            assert service.run_with_connection(get_backend_pid) is None

    with caplog.at_level(logging.WARNING, logger="django_pgqueue"):
        fail_and_recover(12)
        assert len(caplog.records) == 1
        service._warned_at -= module.TRANSIENT_ERROR_LOG_SECONDS
        fail_and_recover(2)
    assert [record.getMessage() for record in caplog.records[1:]] == [
        "Testing failed (division by zero; 12 times since the last warning)"
    ]


def test_background_thread_stops_waiting_when_woken_or_stopped() -> None:
    service = ServiceThread("tester")
    assert not service.wait(0.01)
    service.wakeup.set()
    assert service.wait(60)
    service.stop()
    assert service.stopping
    assert service.wait(60)


@pytest.mark.parametrize("method", ["stop", "wake"])
def test_heartbeat_responds_to_request_that_arrives_as_wait_times_out(method: str) -> None:
    """Between heartbeats, the thread's wait times out every second to save the progress of jobs."""
    heartbeat = Heartbeat(using="default", name="", interval_seconds=60, get_jobs=list, get_worker_row=dict)
    wakeup = heartbeat.service.wakeup
    request = heartbeat.service.stop if method == "stop" else wakeup.set
    wait_count = 0

    def wait(seconds: float) -> bool:
        nonlocal wait_count
        wait_count += 1
        if wait_count == 1:
            request()  # After the timeout, but before the thread has resumed.
            return False
        assert wakeup.is_set(), "The request was lost."
        return True

    with mock.patch.object(wakeup, "wait", wait):
        heartbeat._wait_for_next_heartbeat()
    assert wait_count == 2
    assert not wakeup.is_set()


@pytest.mark.slow
@pytest.mark.compat
def test_heartbeat_connect_timeout_is_shorter_than_lease() -> None:
    """The server accepts the TCP connection but never responds."""
    original = connections["default"]
    heartbeat = Heartbeat(
        using="default",
        name="a heartbeat under test",
        lease=timedelta(seconds=6),
        interval_seconds=2,
        get_jobs=list,
        get_worker_row=dict,
    )
    with socket.create_server(("127.0.0.1", 0)) as silent, heartbeat.service.dedicated_connection_scope():
        settings = connections["default"].settings_dict
        settings["HOST"], settings["PORT"] = silent.getsockname()
        start_time = time.monotonic()
        assert heartbeat.service.run_with_connection(lambda: None) is not None
        assert time.monotonic() - start_time < 5
    connections["default"] = original


def test_heartbeat_retry_delay_includes_failed_attempt() -> None:
    heartbeat = Heartbeat(using="default", name="", interval_seconds=10, get_jobs=list, get_worker_row=dict)
    heartbeat.service.failures, heartbeat.service.last_attempt_seconds = 100, 1.5
    with mock.patch.object(heartbeat.service, "wait") as wait:
        heartbeat._wait_for_next_heartbeat()
    wait.assert_called_once_with(0.5)


def test_time_spent_connecting_does_not_make_statement_stuck(
    service: ServiceThread, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An unresponsive first host can use up the whole statement timeout before another host accepts."""
    now = [1000.0]
    monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now[0]))
    open_connection = connections["default"].get_new_connection

    def connect_slowly(params: dict[str, object]) -> object:
        now[0] += 10
        service.disconnect_if_stuck(5)
        return open_connection(params)

    def query_after(seconds: float) -> None:
        now[0] += seconds
        service.disconnect_if_stuck(5)
        get_backend_pid()

    monkeypatch.setattr(connections["default"], "get_new_connection", connect_slowly)
    assert service.run_with_connection(lambda: query_after(4)) is None
    assert service.run_with_connection(lambda: query_after(6)) is not None


def test_reconnecting_to_read_only_server_is_not_a_recovery(service: ServiceThread) -> None:
    assert service.run_with_connection(fail) is not None
    connections["default"].settings_dict["OPTIONS"]["options"] = "-c default_transaction_read_only=on"
    assert str(service.run_with_connection(get_backend_pid)) == "the server is read-only"
    del connections["default"].settings_dict["OPTIONS"]["options"]
    assert service.run_with_connection(get_backend_pid) is None


def test_open_connection_is_replaced_when_server_becomes_read_only(service: ServiceThread) -> None:
    assert service.run_with_connection(get_backend_pid) is None
    connections["default"].connection.execute("SET default_transaction_read_only = on")
    assert str(service.run_with_connection(get_backend_pid)) == "the server is read-only"
    assert service.run_with_connection(get_backend_pid) is None


def test_open_connection_to_writable_server_is_checked_without_a_query(service: ServiceThread) -> None:
    assert service.run_with_connection(get_backend_pid) is None
    with connections["default"].execute_wrapper(lambda execute, sql, *args: pytest.fail(sql)):
        assert service.run_with_connection(lambda: None) is None


def test_outdated_report_of_a_read_only_server_is_no_outage(
    service: ServiceThread, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A pooler can keep reporting the status of a server that has since been promoted."""
    assert service.run_with_connection(get_backend_pid) is None
    monkeypatch.setattr("django_pgqueue.worker.service.is_reported_read_only", lambda raw: True)
    assert service.run_with_connection(get_backend_pid) is None
