"""Keep an SMTP connection open for the next email job of the same process. `delivery` uses this.

Every delivery creates its own backend from the current settings, and only the `smtplib` connection is passed on. A
delivery takes one idle connection before it opens another, so a process keeps at most one for each slot.

The slots, a timer for each idle connection and the exit handler share `_idle`. Whoever removes an entry owns its
connection. There is no lock, because a job's timeout could leave it held.
"""

import atexit
import smtplib
import threading
from contextlib import suppress
from typing import NamedTuple

from django.core.mail.backends import smtp
from django.tasks import task_backends

from ..compat import register_at_fork
from ..conf.email import get_email_task_backend
from ..db.connections import borrow_connection
from ..db.sql import fetch_all
from ..jobs.lease import seconds_since_boot
from ..jobs.running.local_job import LocalJob
from ..tasks.backends import is_queue_backend

IDLE_SECONDS = 1.0
# A steady flow of email must still notice a new DNS record or certificate file.
MAX_AGE_SECONDS = 60.0
MAX_MESSAGES = 10  # By default, Exim delays a connection's later messages until its next queue run.
QUIT_TIMEOUT_SECONDS = 0.5


class _IdleConnection(NamedTuple):
    client: smtplib.SMTP
    options: dict[str, str]
    opened_at: float
    message_count: int


_idle: dict[threading.Timer, _IdleConnection] = {}


class ConnectionReuse:
    """Passes a connection to and from one backend, which must not be open yet.

    A subclass of Django's backend is not supported, because it may choose a server or a login in `open()`, such as
    that of the current tenant.
    """

    def __init__(self, backend: smtp.EmailBackend, job: LocalJob) -> None:
        self._backend = backend
        # A lazy setting is the same object for every tenant, so compare its text.
        self._options = {name: str(value) for name, value in vars(backend).items() if name[0] != "_"}
        self._opened_at, self._message_count = seconds_since_boot(), 1  # With this delivery's message.
        self._may_keep = _may_keep_connection(job)

    def take(self) -> smtplib.SMTP | None:
        """Give the backend an idle connection that has the same options, and return that connection, if any."""
        try:
            timer, idle = _idle.popitem()
        except KeyError:
            return None
        timer.cancel()
        if idle.options != self._options or seconds_since_boot() - idle.opened_at >= MAX_AGE_SECONDS:
            _quit(idle.client)
            return None
        self._backend.connection, self._opened_at = idle.client, idle.opened_at
        self._message_count += idle.message_count
        return idle.client

    def discard(self) -> None:
        """Close the connection from `take()`, so that the backend opens a new one."""
        client, self._backend.connection = self._backend.connection, None
        assert client is not None
        _quit(client)
        self._opened_at, self._message_count = seconds_since_boot(), 1

    def keep(self) -> None:
        """Take over the backend's connection, if that is allowed. The server must have accepted its last message."""
        client = self._backend.connection
        if client is None or not self._may_keep or self._message_count >= MAX_MESSAGES:
            return
        timer = threading.Timer(IDLE_SECONDS, lambda: _close_idle_connection(timer))
        timer.name, timer.daemon = "pgqueue-smtp", True
        self._backend.connection = None
        _idle[timer] = _IdleConnection(client, self._options, self._opened_at, self._message_count)
        try:
            timer.start()
        except RuntimeError:  # The interpreter is exiting, or cannot start more threads.
            _close_idle_connection(timer)


# Idle connections count toward a server's limit, for which a queue's concurrency may stand. Index: pgqueue_job_ready.
NEXT_TASK = """
    SELECT task FROM django_pgqueue_job
    WHERE state = 'ready' AND run_after <= statement_timestamp() AND queue = %(queue)s
      AND NOT EXISTS (SELECT FROM django_pgqueue_queue WHERE name = %(queue)s AND concurrency IS NOT NULL)
    ORDER BY (-priority), id LIMIT 1
"""


def _may_keep_connection(job: LocalJob) -> bool:
    backend = task_backends[get_email_task_backend()]
    return is_queue_backend(backend) and backend.has_workers and _is_email_next(job)


def _is_email_next(job: LocalJob) -> bool:
    with borrow_connection(job.using):
        return fetch_all(NEXT_TASK, {"queue": job.lease.queue}, job.using) == [(job.lease.task,)]


def _close_idle_connection(timer: threading.Timer, seconds: float = QUIT_TIMEOUT_SECONDS) -> None:
    if idle := _idle.pop(timer, None):
        timer.cancel()
        _quit(idle.client, seconds)


def _quit(client: smtplib.SMTP, seconds: float = QUIT_TIMEOUT_SECONDS) -> None:
    try:
        if client.sock is not None:
            with suppress(OSError):  # This includes the errors of smtplib.
                client.sock.settimeout(seconds)
                client.docmd("QUIT")
    finally:
        with suppress(OSError):
            client.close()


@atexit.register
def close_idle_connections() -> None:
    """Close every idle connection. A silent server delays this by one timeout in total."""
    deadline = seconds_since_boot() + QUIT_TIMEOUT_SECONDS
    for timer in list(_idle):
        _close_idle_connection(timer, max(deadline - seconds_since_boot(), 0.001))


def _forget_connections_of_parent() -> None:
    while _idle:
        with suppress(OSError):
            _idle.popitem()[1].client.close()  # This sends nothing, so the parent's session continues.


register_at_fork(after_in_child=_forget_connections_of_parent)
