"""Tests for connecting to a database that has several hosts."""

import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psycopg
import pytest
from django.db import OperationalError, connections

from django_pgqueue.db.connections import discard_all_connections, use_dedicated_connection
from django_pgqueue.db.errors import first_line_of_error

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
    yield host
    host.is_closed = True
    with suppress(OSError):
        socket.create_connection(("127.0.0.1", host.port)).close()
    thread.join()
    host.socket.close()


def connect() -> None:
    connections["default"].ensure_connection()


def run_in_new_thread(open_connection: Callable[[], None]) -> None:
    def run() -> None:
        try:
            open_connection()
        finally:
            discard_all_connections()

    with ThreadPoolExecutor(1) as executor:
        executor.submit(run).result()


def test_each_new_connection_tries_the_hosts_in_order(broken_host: BrokenHost) -> None:
    for _ in range(2):
        run_in_new_thread(lambda: use_dedicated_connection("default", name="pgqueue test").connect())
    assert broken_host.attempts == 2


def test_connection_error_is_summarized_for_every_host(broken_host: BrokenHost) -> None:
    connections.settings["default"]["OPTIONS"]["target_session_attrs"] = "standby"
    with pytest.raises(OperationalError) as caught:
        run_in_new_thread(connect)
    if "- host:" not in str(caught.value):
        pytest.skip(f"psycopg {psycopg.__version__} reports only the last host")
    first, second = first_line_of_error(caught.value).split("; ")
    assert first.startswith(f"connection failed: 127.0.0.1:{broken_host.port}: ")
    assert second.endswith(": server is not in hot standby mode")
