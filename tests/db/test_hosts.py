"""Tests for connecting to a database that has several hosts."""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta

import psycopg
import pytest
from asgiref.sync import sync_to_async
from django.db import OperationalError, connections

from django_pgqueue import task
from django_pgqueue.conf import Options
from django_pgqueue.db import hosts
from django_pgqueue.db.connections import (
    bypass_current_transaction,
    discard_all_connections,
    discard_connection,
    use_dedicated_connection,
)
from django_pgqueue.db.errors import first_line_of_error
from django_pgqueue.db.sessions import ConnectionTracker, configure_worker_connections
from django_pgqueue.worker.attempt.connections import ConnectionCleaner
from django_pgqueue.worker.attempt.event_loops import SharedEventLoop, _call_and_close_connections
from django_pgqueue.worker.attempt.executor import JobExecutor, Slot
from tests.worker.factories import make_claimed_job, make_lease

pytestmark = [pytest.mark.compat, pytest.mark.django_db(transaction=True)]


class BrokenHost:
    """A TCP server that counts connection attempts and closes each connection without a reply."""

    def __init__(self) -> None:
        self.attempts = 0
        self.socket = socket.create_server(("127.0.0.1", 0))
        self.port = self.socket.getsockname()[1]
        self.is_closed = False

    def serve(self) -> None:
        while not self.is_closed:
            with self.socket.accept()[0]:
                self.attempts += 1


@pytest.fixture
def broken_host(monkeypatch: pytest.MonkeyPatch) -> Iterator[BrokenHost]:
    """List a broken host before the real server, for the connections of new threads."""
    host = BrokenHost()
    thread = threading.Thread(target=host.serve)
    thread.start()
    connections["default"].ensure_connection()
    info, settings = connections["default"].connection.info, connections.settings["default"]
    options = {"target_session_attrs": "read-write", "sslmode": "disable", "gssencmode": "disable"}
    changes = {
        "HOST": f"127.0.0.1,{info.host}",
        "PORT": f"{host.port},{info.port}",
        "OPTIONS": {**settings["OPTIONS"], **options},
    }
    monkeypatch.setitem(connections.settings, "default", {**settings, **changes})
    monkeypatch.setattr(hosts, "_PRIMARY_INDEXES", {})
    yield host
    host.is_closed = True
    with suppress(OSError):
        socket.create_connection(("127.0.0.1", host.port)).close()
    thread.join()
    host.socket.close()


def connect() -> None:
    connections["default"].ensure_connection()


def connect_as_service_thread() -> None:
    use_dedicated_connection("default", name="pgqueue test")
    connect()


def connect_as_sync_job() -> None:
    cleaner = ConnectionCleaner(name="pgqueue test", sessions=ConnectionTracker())
    cleaner.clean_up_after_job()
    connect()


def connect_as_async_job() -> None:
    _call_and_close_connections(connect)


def connect_after_failure() -> None:
    discard_connection("default")
    connect()


def connect_outside_transaction() -> None:
    connect_as_sync_job()
    connections["default"].set_autocommit(False)
    with bypass_current_transaction("default"):
        connect()


def run_in_new_thread(open_connection: Callable[[], None]) -> None:
    def run() -> None:
        try:
            open_connection()
        finally:
            discard_all_connections()

    with ThreadPoolExecutor(1) as executor:
        executor.submit(run).result()


@pytest.mark.parametrize(
    "open_connection",
    [
        connect_as_service_thread,
        connect_as_sync_job,
        connect_as_async_job,
        connect_after_failure,
        connect_outside_transaction,
    ],
)
def test_broken_first_host_is_tried_only_until_primary_is_found(
    broken_host: BrokenHost, open_connection: Callable[[], None]
) -> None:
    for _ in range(3):
        run_in_new_thread(open_connection)
    assert broken_host.attempts == 1


@task
async def connect_from_coroutine(on_helper_thread: bool) -> None:
    await sync_to_async(connect, thread_sensitive=not on_helper_thread)()


@pytest.mark.parametrize("on_helper_thread", [False, True])
def test_async_jobs_remember_primary_if_connections_are_not_reused(
    broken_host: BrokenHost, on_helper_thread: bool
) -> None:
    event_loop = SharedEventLoop()
    executor = JobExecutor(Options(), event_loop=event_loop)
    lease = make_lease(
        task=connect_from_coroutine.module_path, payload=json.dumps({"args": [on_helper_thread]})
    )

    def run_job() -> None:
        outcome = Slot(executor, name="pgqueue test").run(make_claimed_job(lease))
        assert outcome is not None and (outcome.state, outcome.error) == ("done", None)

    try:
        with configure_worker_connections(lease=timedelta(seconds=30), name="pgqueue test"):
            for _ in range(3):
                run_in_new_thread(run_job)
    finally:
        event_loop.stop(timeout=30)
    assert broken_host.attempts == 1


@pytest.mark.essential
def test_other_hosts_are_tried_when_remembered_primary_fails(broken_host: BrokenHost) -> None:
    settings = connections.settings["default"]
    for name in ("HOST", "PORT"):
        settings[name] = ",".join(reversed(settings[name].split(",")))
    hosts._PRIMARY_INDEXES[settings["HOST"], "", settings["PORT"]] = 1
    for _ in range(3):
        run_in_new_thread(connect_as_sync_job)
    assert broken_host.attempts == 1


def test_host_order_is_kept_if_any_server_is_acceptable(broken_host: BrokenHost) -> None:
    del connections.settings["default"]["OPTIONS"]["target_session_attrs"]
    for _ in range(3):
        run_in_new_thread(connect_as_sync_job)
    assert broken_host.attempts == 3


def test_connection_error_is_summarized_for_every_host(broken_host: BrokenHost) -> None:
    connections.settings["default"]["OPTIONS"]["target_session_attrs"] = "standby"
    with pytest.raises(OperationalError) as caught:
        run_in_new_thread(connect)
    if "- host:" not in str(caught.value):
        pytest.skip(f"psycopg {psycopg.__version__} reports only the last host")
    first, second = first_line_of_error(caught.value).split("; ")
    assert first.startswith(f"connection failed: 127.0.0.1:{broken_host.port}: ")
    assert second.endswith(": server is not in hot standby mode")
