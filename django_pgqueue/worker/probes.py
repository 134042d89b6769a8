"""The health file and the HTTP ports through which `Worker` exposes its liveness and metrics."""

from __future__ import annotations

import os
import selectors
import socket
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import TCPServer, ThreadingMixIn
from typing import Any, NamedTuple
from weakref import WeakSet

from ..log import about, logger
from ..monitoring.stats import Counting
from .options import Address, WorkerSettings
from .service import Service

METRICS_PATH = "/metrics"

# Longer than the loop needs to give up on a server: a statement that does not return is cut after 20 s, and where the
# name service is away too, the next session may take a minute to fail.
STUCK_AFTER = timedelta(minutes=2)
TOUCH_SECONDS = 5.0

# How often to look for clients that take too long, and how long to wait when the process has no room for another.
SLOW_CLIENT_CHECK_SECONDS = 1.0
ACCEPT_RETRY_SECONDS = 0.2

# For a whole request, whoever is slow: as long as Prometheus waits.
REQUEST_TIMEOUT_SECONDS = 10.0
# On each port: jobs need the process's files and threads.
MOST_CLIENTS = 8
# How long a client that is cut may take to leave its place.
LEAVING_SECONDS = 0.1


# A process that a job forks would keep a port longer than its worker does, which could not be started again then.
_OPEN_SERVERS: WeakSet[Server] = WeakSet()


class Window:
    """Opens what the worker was told to; by default nothing. `free` gives how many slots have no job."""

    def __init__(
        self,
        settings: WorkerSettings,
        *,
        loop: Service,
        is_stopping: Callable[[], bool],
        counting: Counting,
        free: Callable[[], int],
    ) -> None:
        health = Health(loop, interval=settings.interval, is_stopping=is_stopping)
        self._file = HealthFile(settings.health_file, health)
        pages: defaultdict[Address, Pages] = defaultdict(dict)
        if settings.health_port is not None:
            pages[settings.health_port] |= {
                "/healthz": lambda _: _reply(health.live()),
                "/readyz": lambda _: _reply(health.ready()),
            }
        if settings.metrics_port is not None:
            # Late: nobody else needs `prometheus_client`, and it takes up to 100 ms of a start.
            from ..monitoring.prometheus import WorkerMetrics, exposition

            metrics = WorkerMetrics(counting, slots=settings.concurrency, free=free)
            pages[settings.metrics_port][METRICS_PATH] = lambda accept: Reply(
                200, *exposition(metrics, accept=accept)
            )
        self._ports = Ports(pages)
        self.services = [self._ports.service, self._file.service]

    def open(self) -> str | None:
        """Take the ports, and make the file; return what is in the way, if anything is."""
        problem = self._ports.open()
        if problem is None and (problem := self._file.begin()) is not None:
            self._ports.close()
        return problem

    @property
    def urls(self) -> list[str]:
        """Where the pages are, once it is open."""
        return self._ports.urls

    def start(self, guard: Callable[[str, Callable[[], None]], None]) -> None:
        """Start the threads that are needed."""
        self._ports.start(lambda: guard("ports", self._ports.run))
        self._file.start(lambda: guard("health", self._file.run))

    def stop(self) -> None:
        """End them."""
        self._ports.stop()
        self._file.service.stop()


def _reply(answer: Answer) -> Reply:
    return Reply(200 if answer.is_good else 503, f"{answer.text}\n".encode())


class Answer(NamedTuple):
    """Whether all is well, and in a few words why."""

    is_good: bool
    text: str


class Health:
    """Judges the worker by its loop, which claims and ends all jobs: by when that has last come round.

    A worker whose database is away is alive, for it tries again, and a restart mends nothing; but it is not ready.
    """

    def __init__(self, loop: Service, *, interval: timedelta, is_stopping: Callable[[], bool]) -> None:
        self._loop = loop
        self._longest = interval + STUCK_AFTER
        self._is_stopping = is_stopping

    def live(self) -> Answer:
        """Return whether the loop comes round; if not, only a restart helps."""
        silence = timedelta(seconds=time.monotonic() - self._loop.turned_at)
        if silence > self._longest:
            return Answer(False, f"the loop has been stuck for {silence.total_seconds():.0f} s")
        ready = self.ready()
        return Answer(True, "ok" if ready.is_good else f"ok, but {ready.text}")

    def ready(self) -> Answer:
        """Return whether it takes jobs."""
        if self._is_stopping():
            return Answer(False, "it stops: no new jobs")
        if self._loop.failures:
            return Answer(
                False, "the database does not answer, or refuses what a worker must do; it tries again"
            )
        if not self._loop.has_worked:
            return Answer(False, "it has not reached the database yet")
        return Answer(True, "ok")


class HealthFile:
    """Keeps a file young for as long as the worker is alive. On a thread of its own: a disk may hang."""

    def __init__(self, path: Path | None, health: Health) -> None:
        self.service = Service("health")
        self._path = path
        self._health = health
        self._is_refused = False

    def begin(self) -> str | None:
        """Make the file; return what is in the way, if anything is."""
        try:
            if self._path is not None:
                self._path.touch()
        except OSError as error:
            return f"--health-file {self._path} cannot be written: {error.strerror}"
        return None

    def start(self, body: Callable[[], None]) -> None:
        """Start the thread with this body, which runs `run`; if there is a file to keep."""
        if self._path is not None:
            self.service.start(body)

    def run(self) -> None:
        """Touch the file until stopped, then delete it; the body of the thread."""
        assert self._path is not None
        while not self.service.stopping:
            if self._health.live().is_good:
                self._touch(self._path)
            self.service.wait(TOUCH_SECONDS)
        with suppress(OSError):
            self._path.unlink(missing_ok=True)

    def _touch(self, path: Path) -> None:
        try:
            path.touch()
            self._is_refused = False
        except OSError as error:
            if not self._is_refused:
                self._is_refused = True
                logger.warning(
                    "The health file %s cannot be written (%s): who looks at its age takes this worker for dead",
                    *(path, error.strerror),
                    extra=about("health_file_refused"),
                )


class Reply(NamedTuple):
    """What a page says."""

    status: int
    text: bytes
    content_type: str = "text/plain; charset=utf-8"


# Given what the client accepts.
Page = Callable[[str], Reply]
Pages = dict[str, Page]


class Ports:
    """Serves pages, by address and path. One thread hears all ports, and gives each request one of its own."""

    def __init__(self, pages: Mapping[Address, Pages]) -> None:
        self.service = Service("ports")
        self._pages = pages
        self._servers: list[Server] = []
        self._ends: tuple[socket.socket, ...] = ()  # of what ends the wait: to read from, and to write to

    def open(self) -> str | None:
        """Take the ports; return what is in the way, if anything is."""
        if not self._pages:
            return None
        # Late: few workers have a port, and what serves it would be a twentieth of every worker's start.

        for address, pages in self._pages.items():
            try:
                self._servers.append(Server(address, pages))
            except OSError as error:  # also for a host that has no address
                self.close()
                return f"cannot listen on {address}: {error.strerror}"
        return None

    @property
    def urls(self) -> list[str]:
        """Where the pages are, once the ports are open."""
        return [f"http://{server.address}{path}" for server in self._servers for path in server.pages]

    def start(self, body: Callable[[], None]) -> None:
        """Start the thread with this body, which runs `run`; if there is a port."""
        if self._servers:
            self._ends = socket.socketpair()
            self.service.start(body)

    def stop(self) -> None:
        """End the thread; whoever is being answered gets the answer, unless the process ends before."""
        self.service.stop()
        with suppress(OSError):  # the thread has broken
            for end in self._ends[1:]:
                end.send(b"!")

    def run(self) -> None:
        """Hear the ports until stopped; the body of the thread."""
        with selectors.DefaultSelector() as selector:
            selector.register(self._ends[0], selectors.EVENT_READ)
            for server in self._servers:
                selector.register(server, selectors.EVENT_READ, server)
            while not self.service.stopping:
                for key, _ in selector.select(SLOW_CLIENT_CHECK_SECONDS):
                    if key.data is not None and not key.data.admit():
                        self.service.wait(ACCEPT_RETRY_SECONDS)  # else this thread would ask without a pause
                for server in self._servers:
                    server.cut_late()
        self.close()

    def close(self) -> None:
        """Give the ports back."""
        for server in self._servers:
            server.server_close()
        for end in self._ends:
            end.close()


def _close_in_child() -> None:
    for server in list(_OPEN_SERVERS):
        server.socket.close()


os.register_at_fork(after_in_child=_close_in_child)


class Server(ThreadingMixIn, TCPServer):
    """A port. Not `http.server.HTTPServer`, which asks the name service for the host's name first."""

    allow_reuse_address = True  # a worker that is started again finds its port free
    daemon_threads = True
    request_queue_size = 64

    def __init__(self, address: Address, pages: Pages) -> None:
        self.pages = pages
        self._places = threading.Semaphore(MOST_CLIENTS)
        self._since: dict[socket.socket, float] = {}  # when each client has come, the first one first
        family, _, _, _, found = socket.getaddrinfo(*address, type=socket.SOCK_STREAM)[0]
        self.address_family = family
        super().__init__(found[:2], Handler)  # type: ignore[arg-type]
        self.socket.setblocking(False)  # who has come may be gone again
        _OPEN_SERVERS.add(self)

    @property
    def address(self) -> Address:
        """Where it listens: with a port of its own if it was given 0."""
        return Address(*self.server_address[:2])  # type: ignore[arg-type]

    def admit(self) -> bool:
        """Answer who has come, on a thread; return whether the process had a file and a thread for that.

        If all places are taken, the client that has had one for longest is cut: an honest one needs it for a moment.
        """
        try:
            client, address = self.get_request()
        except (BlockingIOError, ConnectionError):
            return True  # gone again
        except OSError:
            return False
        if not self._places.acquire(blocking=False):
            self._cut(next(iter(list(self._since)), None))
            if not self._places.acquire(timeout=LEAVING_SECONDS):  # pages that do not return have them
                self.shutdown_request(client)
                return True
        self._since[client] = time.monotonic()
        try:
            self.process_request(client, address)
        except RuntimeError:  # no thread can be started
            self._leave(client)
            return False
        return True

    def cut_late(self) -> None:
        """Cut the clients whose request has taken too long."""
        for client, since in list(self._since.items()):
            if time.monotonic() - since > REQUEST_TIMEOUT_SECONDS:
                self._cut(client)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        """Answer one client; the body of its thread."""
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._leave(request)

    def _cut(self, client: socket.socket | None) -> None:
        """End a client's connection, whose thread then ends by itself."""
        if client is not None and self._since.pop(client, None) is not None:
            with suppress(OSError):  # it has just ended
                client.shutdown(socket.SHUT_RDWR)

    def _leave(self, client: socket.socket) -> None:
        self._since.pop(client, None)
        client.close()
        self._places.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Do nothing: the client has gone before it had its answer."""


class Handler(BaseHTTPRequestHandler):
    """Answers one request."""

    server: Server
    server_version = "pgqueue"
    sys_version = ""
    timeout = REQUEST_TIMEOUT_SECONDS

    def do_GET(self) -> None:
        """Send a page."""
        reply = self._reply()
        self.send_response(reply.status)
        self.send_header("Content-Type", reply.content_type)
        self.send_header("Content-Length", str(len(reply.text)))
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(reply.text)

    do_HEAD = do_GET

    def _reply(self) -> Reply:
        page = self.server.pages.get(self.path.partition("?")[0])
        if page is None:
            return Reply(404, f"There is {' and '.join(self.server.pages)}\n".encode())
        try:
            return page(self.headers.get("Accept", ""))
        except Exception:
            logger.exception("The page %s could not be made", self.path, extra=about("page_failed"))
            return Reply(500, b"This page could not be made; the worker's log says why\n")

    def log_message(self, format: str, *args: Any) -> None:
        """Write no line for each request."""
