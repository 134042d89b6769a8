"""Put PgBouncer in front of a server, or simulate a remote server with a proxy that delays each request.

The proxy needs no privileges, unlike `tc netem`. It runs on threads of the benchmark's own process, which is
otherwise almost idle during a measurement.
"""

import socket
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from socketserver import BaseRequestHandler, ThreadingUnixStreamServer
from urllib.parse import parse_qsl, urlencode, urlsplit

from testproject.lab.pgbouncer import PgBouncer
from testproject.lab.target import Target

from .server import WORK, connect

REMOTE_DELAY_SECONDS = 0.001
CHUNK_BYTES = 256 * 1024

# The path of a Unix socket, or a host and a port.
Address = str | tuple[str, int]


@contextmanager
def delay_database(url: str, seconds: float) -> Iterator[str]:
    """Yield a URL for the same database, through which each round trip takes `seconds` longer."""
    with connect(url) as connection:
        host, port = connection.info.host, connection.info.port
    name = f".s.PGSQL.{port}"
    with delay_server(f"{host}/{name}" if host.startswith("/") else (host, port), seconds, name) as path:
        yield _replace_socket(url, path.parent, port)


@contextmanager
def pool_database(url: str) -> Iterator[str]:
    """Yield a URL for the same database, through PgBouncer in transaction mode."""
    with PgBouncer(Target.from_url(url), mode="transaction", log=WORK / "pgbouncer.log") as pooler:
        yield pooler.target.url


def _replace_socket(url: str, folder: Path, port: int) -> str:
    parts = urlsplit(url)
    user, at, _ = parts.netloc.rpartition("@")
    query = urlencode({**dict(parse_qsl(parts.query)), "host": folder, "port": port})
    return f"{parts.scheme}://{user}{at}{parts.path}?{query}"


@contextmanager
def delay_server(address: Address, seconds: float, name: str = "proxy") -> Iterator[Path]:
    """Yield the path of a Unix socket called `name`, which forwards each request to `address` after `seconds`."""

    class Handler(BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError), _connect(address) as server:
                replies = threading.Thread(target=_forward, args=(server, self.request, 0), daemon=True)
                replies.start()
                _forward(self.request, server, seconds)
                replies.join()

    with tempfile.TemporaryDirectory() as folder, _Proxy(f"{folder}/{name}", Handler) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield Path(folder, name)
        finally:
            proxy.shutdown()


class _Proxy(ThreadingUnixStreamServer):
    daemon_threads = True
    request_queue_size = 128


def _connect(address: Address) -> socket.socket:
    if isinstance(address, str):
        server = socket.socket(socket.AF_UNIX)
        server.connect(address)
    else:
        server = socket.create_connection(address)
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return server


def _forward(source: socket.socket, sink: socket.socket, seconds: float) -> None:
    with suppress(OSError):
        while data := source.recv(CHUNK_BYTES):
            if seconds:
                time.sleep(seconds)
                with suppress(BlockingIOError):  # A request that is sent in parts is delayed only once.
                    data += source.recv(CHUNK_BYTES, socket.MSG_DONTWAIT)
            sink.sendall(data)
    with suppress(OSError):
        sink.shutdown(socket.SHUT_RDWR)
