"""The ports of a worker: who asks badly, or not at all, keeps nobody else from an answer."""

from __future__ import annotations

import errno
import os
import socket
import threading
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from datetime import timedelta
from http.client import HTTPConnection, HTTPResponse

import pytest

from django_pgqueue.worker import probes
from django_pgqueue.worker.options import Address
from django_pgqueue.worker.probes import MOST_CLIENTS, Ports, Reply, Server
from django_pgqueue.worker.service import Service
from testproject.lab.waiting import until


def broken(accept: str) -> Reply:
    raise ZeroDivisionError


@pytest.fixture(params=["127.0.0.1", "::1", "localhost"])
def host(request: pytest.FixtureRequest) -> str:
    """Return a host that this machine has."""
    if request.param == "::1" and not has_ipv6():
        pytest.skip("this machine has no IPv6")
    return request.param


def has_ipv6() -> bool:
    try:
        with socket.create_server(("::1", 0), family=socket.AF_INET6):
            return True
    except OSError:
        return False


@pytest.fixture
def port(host: str) -> Iterator[Address]:
    """Give the address of a port with two pages."""
    ports = Ports({Address(host, 0): {"/well": lambda accept: Reply(200, accept.encode()), "/ill": broken}})
    assert ports.open() is None
    ports.start(ports.run)
    try:
        yield ports._servers[0].address
    finally:
        ports.stop()
        assert ports.service.thread is not None
        ports.service.thread.join(10)
        assert not ports.service.thread.is_alive()


def ask(port: Address, path: str, method: str = "GET") -> tuple[HTTPResponse, bytes]:
    """Return an answer and its text."""
    client = HTTPConnection(*port, timeout=10)
    try:
        client.request(method, path, headers={"Accept": "text/plain"})
        reply = client.getresponse()
        return reply, reply.read()
    finally:
        client.close()


def test_a_client_that_says_nothing_holds_up_nobody(port: Address) -> None:
    with socket.create_connection(port), socket.create_connection(port) as half:
        half.sendall(b"GET /we")
        reply, text = ask(port, "/well?verbose=1")
        assert (reply.status, text) == (200, b"text/plain")


def test_any_number_of_slow_clients_has_a_few_places_and_leaves_one_for_a_quick_one(port: Address) -> None:
    with ExitStack() as stack:
        slow = [stack.enter_context(socket.create_connection(port, 10)) for _ in range(3 * MOST_CLIENTS)]
        for client in slow[-MOST_CLIENTS:]:
            client.sendall(b"GET /we")
        assert ask(port, "/well")[0].status == 200
        assert [client.recv(1) for client in slow[:-MOST_CLIENTS]] == [b""] * 2 * MOST_CLIENTS


def test_a_client_that_sends_byte_by_byte_is_cut(port: Address, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(probes, "SLOW_CLIENT_CHECK_SECONDS", 0.05)
    monkeypatch.setattr(probes, "REQUEST_TIMEOUT_SECONDS", 0.2)
    with socket.create_connection(port) as client:
        client.settimeout(0.02)

        def is_cut() -> bool:
            try:
                client.sendall(b"G")
                return client.recv(1) == b""
            except TimeoutError:
                return False
            except ConnectionError:
                return True

        until(is_cut, "the client is cut", within=timedelta(seconds=5))


def test_pages_that_do_not_return_take_no_more_than_their_places() -> None:
    back = threading.Event()
    server = Server(Address("127.0.0.1", 0), {"/": lambda accept: Reply(200, b"%d" % back.wait(10))})
    with ExitStack() as stack:
        stack.callback(server.server_close)
        stack.callback(back.set)

        def come() -> socket.socket:
            client = stack.enter_context(socket.create_connection(server.address, 5))
            client.sendall(b"GET / HTTP/1.0\r\n\r\n")
            assert server.admit()
            return client

        for _ in range(MOST_CLIENTS):
            come()
        refused = come()
        with suppress(ConnectionResetError):  # its request was not read
            assert refused.recv(1) == b""


def test_a_process_without_a_file_to_spare_rests_before_it_asks_again(
    port: Address, monkeypatch: pytest.MonkeyPatch
) -> None:
    left, rests, accept = [1, 2, 3], [], Server.get_request

    def get_request(server: Server) -> object:
        if left:
            left.pop()
            raise OSError(errno.EMFILE, "Too many open files")
        return accept(server)

    monkeypatch.setattr(Server, "get_request", get_request)
    monkeypatch.setattr(Service, "wait", lambda service, seconds: rests.append(seconds))
    assert ask(port, "/well")[0].status == 200
    assert rests == [probes.ACCEPT_RETRY_SECONDS] * 3


def test_a_page_that_is_not_there_names_those_that_are(port: Address) -> None:
    reply, text = ask(port, "/")
    assert (reply.status, text) == (404, b"There is /well and /ill\n")


def test_a_page_that_breaks_is_in_the_log(port: Address, caplog: pytest.LogCaptureFixture) -> None:
    reply, text = ask(port, "/ill")
    assert (reply.status, text) == (500, b"This page could not be made; the worker's log says why\n")
    assert [getattr(record, "event", "") for record in caplog.records] == ["page_failed"]


def test_some_ask_for_the_head_alone(port: Address) -> None:
    reply, text = ask(port, "/well", "HEAD")
    assert (reply.status, reply.headers["Content-Length"], text) == (200, "10", b"")


def test_a_host_that_is_nobody_s_is_named() -> None:
    problem = Ports({Address("no-such-host.invalid", 0): {}}).open()
    assert problem is not None and problem.startswith("cannot listen on no-such-host.invalid:0: ")


def test_a_process_that_a_job_has_forked_does_not_keep_the_port() -> None:
    """It may outlive the worker, whose successor needs it."""
    first = Ports({Address("127.0.0.1", 0): {}})
    assert first.open() is None
    address = first._servers[0].address
    ends = os.pipe()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # of a fork beside threads, as jobs do it too
        child = os.fork()
    if not child:
        os.read(ends[0], 1)
        os._exit(0)
    try:
        first.close()
        second = Ports({address: {}})
        until(lambda: second.open() is None, "the port is free", within=timedelta(seconds=10))
        second.close()
    finally:
        os.write(ends[1], b"!")
        os.waitpid(child, 0)
        for end in ends:
            os.close(end)
