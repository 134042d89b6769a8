"""A TCP proxy that injects network faults between a worker and PostgreSQL, and can intercept a commit."""

import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from .packet_filter import drop_incoming_packets
from .target import Target
from .traps import Trap
from .wire import FLUSH, RequestParser, TransactionTracker

CHUNK = 65536
REPLY_SECONDS = 60.0


class Proxy:
    """A context manager that forwards connections from a free local port to the target database."""

    def __init__(self, target: Target) -> None:
        self._host, self._port = target.params["host"], int(target.params.get("port") or 5432)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._open = threading.Event()
        self._open.set()
        self._links: set[ProxyConnection] = set()
        self._lock = threading.Lock()
        self.trap: Trap | None = None
        self._isolating_trap: Trap | None = None
        self.refusing = False
        self.statement_count = 0  # The successful statements of all connections, including BEGIN and COMMIT.
        port = str(self._listener.getsockname()[1])
        plain = {"sslmode": "disable", "gssencmode": "disable"}  # The proxy must parse the traffic.
        self.target = target.without("hostaddr").with_params(host="127.0.0.1", port=port, **plain)

    def __enter__(self) -> Proxy:
        threading.Thread(target=self._accept, name="lab-proxy", daemon=True).start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._listener.close()
        if self.trap:
            self.trap.drop()
        self.thaw()
        self.cut()

    def set_trap(self, marker: str, *, at: str, role: str = "", isolate: bool = False) -> Trap:
        """Arm and return a trap for the next matching transaction. See `Trap` for the arguments."""
        self.trap = Trap(marker, at=at, role=role, isolate=isolate)
        return self.trap

    def isolate(self, link: ProxyConnection, trap: Trap) -> None:
        """Close every connection except `link`, and refuse new connections until `trap` is released."""
        with self._lock:
            self._isolating_trap = trap
            others = self._links - {link}
        for other in others:
            other.close()

    def freeze(self) -> None:
        """Simulate a network partition: stop forwarding in both directions, but keep connections open."""
        self._open.clear()

    def thaw(self) -> None:
        """Resume forwarding, starting with the delayed data."""
        self._open.set()

    def cut(self) -> None:
        """Reset every connection."""
        with self._lock:
            links = list(self._links)
        for link in links:
            link.close()

    def blackhole(self, role: str | None = None, *, requests: bool = True, replies: bool = True) -> int:
        """Permanently discard traffic on matching open connections, and return how many matched.

        `role` is a suffix of the application name. None matches all connections, and "" matches unnamed ones.
        The connections stay open. If both directions are discarded, keepalives also go unanswered. New
        connections are unaffected.
        """
        with self._lock:
            chosen = [
                link
                for link in self._links
                if role is None or (link.application.endswith(role) if role else not link.application)
            ]
        for link in chosen:
            link.blackhole(requests=requests, replies=replies)
        return len(chosen)

    def get_one_way_blackholes(self) -> list[tuple[ProxyConnection, float]]:
        """Return `(connection, seconds since the blackhole began)` for each one-way blackhole."""
        with self._lock:
            links = list(self._links)
        return [
            (link, time.monotonic() - since) for link in links if (since := link.one_way_since) is not None
        ]

    def wait_until_unfrozen(self) -> None:
        """Block while forwarding is paused by `freeze()`."""
        self._open.wait()

    def _accept(self) -> None:
        with suppress(OSError):  # The listening socket was closed.
            while True:
                client, _ = self._listener.accept()
                if self.refusing:
                    client.close()
                    continue
                with suppress(OSError):  # If the server is unavailable, close the client's connection.
                    try:
                        server = self._connect()
                    except OSError:
                        client.close()
                        raise
                    with self._lock:
                        self._links.add(link := ProxyConnection(self, client, server))
                        trap = self._isolating_trap
                    if trap is None or trap.is_released:
                        link.start()
                    else:
                        link.close()

    def _connect(self) -> socket.socket:
        if not self._host.startswith(("/", "@")):
            return socket.create_connection((self._host, self._port), timeout=10)
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(f"{self._host}/.s.PGSQL.{self._port}")
        return connection

    def record_statements(self, count: int) -> None:
        """Add to `statement_count`."""
        with self._lock:
            self.statement_count += count

    def forget(self, link: ProxyConnection) -> None:
        """Stop tracking a closed connection."""
        with self._lock:
            self._links.discard(link)


class ProxyConnection:
    """One proxied connection, with a forwarding thread for each direction."""

    def __init__(self, proxy: Proxy, client: socket.socket, server: socket.socket) -> None:
        self._proxy, self._client, self._server = proxy, client, server
        self._server.settimeout(None)
        self._held = False
        self._requests = RequestParser()
        self._transaction = TransactionTracker()
        self._reply_received = threading.Condition()
        self._blackholed: set[socket.socket] = set()  # Data from these sockets is discarded.
        # When this connection began to discard data but still answer TCP keepalives, in monotonic time.
        self.one_way_since: float | None = None

    @property
    def application(self) -> str:
        """The application_name from the client's startup message."""
        return self._requests.application

    def blackhole(self, *, requests: bool, replies: bool) -> None:
        """Discard the client's requests, the server's replies, or both."""
        is_first_blackhole = not self._blackholed
        if requests:
            self._blackholed.add(self._client)
        if replies:
            self._blackholed.add(self._server)
        if requests and replies:
            drop_incoming_packets(self._client)
            drop_incoming_packets(self._server)
            self.one_way_since = None
        elif is_first_blackhole:
            self.one_way_since = time.monotonic()

    def start(self) -> None:
        """Start the two forwarding threads."""
        for source, sink, inspect in (
            (self._client, self._server, self._on_request),
            (self._server, self._client, self._on_reply),
        ):
            threading.Thread(
                target=self._forward, args=(source, sink, inspect), name="lab-link", daemon=True
            ).start()

    def close(self) -> None:
        """Close the client and server sockets."""
        for end in (self._client, self._server):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
            with suppress(OSError):
                end.close()
        self._proxy.forget(self)

    def _forward(
        self, source: socket.socket, sink: socket.socket, inspect: Callable[[bytes], bytes | None]
    ) -> None:
        with suppress(OSError):
            while chunk := source.recv(CHUNK):
                self._proxy.wait_until_unfrozen()
                if source in self._blackholed:
                    continue
                passes = inspect(chunk)
                if passes is None:
                    break
                if source not in self._blackholed:  # This may have changed while a trap held the data.
                    sink.sendall(passes)
        if source not in self._blackholed:  # A blackholed connection must not propagate the close either.
            self.close()

    def _on_request(self, chunk: bytes) -> bytes | None:
        """Return the complete messages to forward to the server, or None to close the connection."""
        passes = b""
        for message, sql in self._requests.feed(chunk):
            trap = self._get_armed_trap()
            self._transaction.marker = b"" if trap is None else trap.marker
            if trap is not None and trap.at == "before":
                if trap.marker in sql:
                    self._server.sendall(passes)
                    passes = b""
                    if not self._hold(trap):
                        return None
            elif trap is not None and (sql.startswith(b"COMMIT") or b"; COMMIT" in sql):
                # In pipeline mode, the marked statement's row count may not have arrived yet.
                if any(self._transaction.open):
                    self._server.sendall(passes + FLUSH)
                    passes = b""
                    with self._reply_received:
                        self._reply_received.wait_for(lambda: not any(self._transaction.open), REPLY_SECONDS)
                # The change may come in one message with its COMMIT.
                is_match = self._transaction.has_changed or trap.marker in sql
                if is_match and trap.isolate:
                    self._proxy.isolate(self, trap)
                self._held = is_match and trap.at == "reply"
                if is_match and trap.at == "request" and not self._hold(trap):
                    return None
            self._transaction.track_request(message, sql)
            passes += message
        return passes

    def _get_armed_trap(self) -> Trap | None:
        """Return the proxy's trap if it applies to this connection and has not been triggered."""
        trap = self._proxy.trap
        if trap is None or trap.caught.is_set() or self._held or not self.application.endswith(trap.role):
            return None
        return trap

    def _hold(self, trap: Trap) -> bool:
        passes = trap.hold()
        if trap.blackholed:
            self.blackhole(requests=True, replies=True)
        return passes

    def _on_reply(self, chunk: bytes) -> bytes | None:
        # Read the flag before waking the request thread, or an earlier reply could be mistaken for the COMMIT's.
        is_commit_reply = self._held
        with self._reply_received:
            self._proxy.record_statements(self._transaction.track_reply(chunk))
            self._reply_received.notify_all()
        trap = self._proxy.trap
        if trap is not None and is_commit_reply and not trap.caught.is_set() and not self._hold(trap):
            return None
        return chunk
