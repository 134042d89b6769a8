"""Tests for the probe HTTP server, including slow clients and errors."""

import errno
import os
import socket
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from datetime import timedelta
from http.client import HTTPConnection, HTTPResponse
from socketserver import TCPServer

import pytest

from django_pgqueue.conf import Options
from django_pgqueue.worker.main import WorkerRuntime
from django_pgqueue.worker.options import Address, WorkerSettings
from django_pgqueue.worker.process import probes
from django_pgqueue.worker.process.probes import ProbeRequestHandler, ProbeResponse, ProbeServer
from django_pgqueue.worker.service import ServiceThread
from testproject.lab.waiting import until


def failing_endpoint(accept: str) -> ProbeResponse:
    raise ZeroDivisionError


@pytest.fixture(params=["127.0.0.1", "::1", "localhost"])
def host(request: pytest.FixtureRequest) -> str:
    """Return a loopback host that is available on this machine."""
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
    """Start a server with one working and one failing endpoint, and yield its address."""
    server = ProbeServer(
        Address(host, 0),
        {"/well": lambda accept: ProbeResponse(200, accept.encode()), "/ill": failing_endpoint},
    )
    server.service.start(server.run)
    try:
        yield server.address
    finally:
        server.service.stop()
        assert server.service.thread is not None
        server.service.thread.join(10)
        assert not server.service.thread.is_alive()


def send_request(port: Address, path: str, method: str = "GET") -> tuple[HTTPResponse, bytes]:
    """Send a request and return the response and its body."""
    client = HTTPConnection(*port, timeout=10)
    try:
        client.request(method, path, headers={"Accept": "text/plain"})
        reply = client.getresponse()
        return reply, reply.read()
    finally:
        client.close()


def test_silent_client_does_not_block_other_requests(port: Address) -> None:
    with socket.create_connection(port), socket.create_connection(port) as half:
        half.sendall(b"GET /we")
        reply, text = send_request(port, "/well?verbose=1")
        assert (reply.status, text) == (200, b"text/plain")


def test_many_slow_clients_do_not_block_a_request(port: Address) -> None:
    with ExitStack() as stack:
        for _ in range(24):
            stack.enter_context(socket.create_connection(port, 10)).sendall(b"GET /we")
        assert send_request(port, "/well")[0].status == 200


def test_oldest_silent_clients_are_disconnected(port: Address, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ProbeRequestHandler, "timeout", None)
    with ExitStack() as stack:
        clients = []
        for _ in range(8):  # Each request waits for the server to accept the earlier connections.
            clients += [stack.enter_context(socket.create_connection(port, 10)) for _ in range(10)]
            assert send_request(port, "/well")[0].status == 200
        assert [client.recv(1) for client in clients[:40]] == [b""] * 40
        clients[-1].sendall(b"GET /well HTTP/1.0\r\n\r\n")
        assert clients[-1].recv(12) == b"HTTP/1.0 200"


def test_finished_requests_do_not_displace_a_slow_client(port: Address) -> None:
    with socket.create_connection(port, 10) as client:
        for _ in range(80):
            send_request(port, "/well")
        client.sendall(b"GET /well HTTP/1.0\r\n\r\n")
        assert client.recv(12) == b"HTTP/1.0 200"


def test_client_that_sends_no_request_is_disconnected(port: Address, monkeypatch: pytest.MonkeyPatch) -> None:
    assert ProbeRequestHandler.timeout == probes.CLIENT_TIMEOUT_SECONDS
    monkeypatch.setattr(ProbeRequestHandler, "timeout", 0.05)
    with socket.create_connection(port, 10) as client:
        assert client.recv(1) == b""


def test_accept_is_retried_with_delay_when_out_of_file_descriptors(
    port: Address, monkeypatch: pytest.MonkeyPatch
) -> None:
    left, delays, accept = [1, 2, 3], [], TCPServer.get_request

    def get_request(server: ProbeServer) -> object:
        if left:
            left.pop()
            raise OSError(errno.EMFILE, "Too many open files")
        return accept(server)

    monkeypatch.setattr(TCPServer, "get_request", get_request)
    monkeypatch.setattr(ServiceThread, "wait", lambda service, seconds: delays.append(seconds))
    assert send_request(port, "/well")[0].status == 200
    assert delays == [probes.ACCEPT_RETRY_SECONDS] * 3


def test_not_found_response_lists_available_paths(port: Address) -> None:
    reply, text = send_request(port, "/")
    assert (reply.status, text) == (404, b"Not found. Available paths: /well and /ill\n")


def test_endpoint_error_returns_500_and_is_logged(port: Address, caplog: pytest.LogCaptureFixture) -> None:
    reply, text = send_request(port, "/ill")
    assert (reply.status, text) == (500, b"Internal server error. See the worker's log for details.\n")
    assert [getattr(record, "event", "") for record in caplog.records] == ["endpoint_failed"]


def test_head_request_returns_headers_only(port: Address) -> None:
    reply, text = send_request(port, "/well", "HEAD")
    assert (reply.status, reply.headers["Content-Length"], text) == (200, "10", b"")


def test_unresolvable_host_is_named_in_startup_error() -> None:
    address = Address("no-such-host.invalid", 0)
    worker = WorkerRuntime(WorkerSettings(using="default", options=Options(), health_port=address))
    assert worker.run() == 1
    problem = worker.startup_error
    assert problem is not None and problem.startswith("cannot listen on no-such-host.invalid:0: ")


def test_a_process_that_a_job_has_forked_does_not_keep_the_port() -> None:
    """The forked process may outlive the worker, and the next worker needs the port."""
    first = ProbeServer(Address("127.0.0.1", 0), {})

    def is_free() -> bool:
        with suppress(OSError), ProbeServer(first.address, {}):
            return True
        return False

    ends = os.pipe()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # Python warns about forking with threads.
        child = os.fork()
    if not child:
        os.read(ends[0], 1)
        os._exit(0)
    try:
        first.server_close()
        until(is_free, "the port is free", within=timedelta(seconds=10))
    finally:
        os.write(ends[1], b"!")
        os.waitpid(child, 0)
        for end in ends:
            os.close(end)
