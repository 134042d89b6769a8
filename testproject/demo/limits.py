"""The demo's time limit, signal handling and lock against concurrent runs."""

import signal
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import timedelta
from types import FrameType

from django.core.management import CommandError
from django.db import connection


class DemoFailed(Exception):
    """Raised when a demo check fails or a step times out."""


@contextmanager
def time_limit(limit: timedelta | None) -> Iterator[None]:
    """Raise DemoFailed after `limit`, if any, and SystemExit on SIGTERM or SIGHUP, so that cleanup runs."""

    seconds = limit.total_seconds() if limit else 0

    def on_timeout(signum: int, frame: FrameType | None) -> None:
        raise DemoFailed(f"exceeded the time limit of {seconds:.0f} s")

    def on_terminate(signum: int, frame: FrameType | None) -> None:
        raise SystemExit(128 + signum)

    handlers = {signal.SIGALRM: on_timeout, signal.SIGTERM: on_terminate, signal.SIGHUP: on_terminate}
    previous_handlers = {signum: signal.signal(signum, handler) for signum, handler in handlers.items()}
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler)


@contextmanager
def defer_signals() -> Iterator[None]:
    """Defer signal handling until the block exits, so that an exception cannot orphan a starting subprocess.

    A signal mask is not used, because the subprocess would inherit it.
    """
    pending: list[int] = []
    deferred = (signal.SIGALRM, signal.SIGHUP, signal.SIGINT, signal.SIGTERM)
    previous_handlers = {
        signum: signal.signal(signum, lambda number, frame: pending.append(number)) for signum in deferred
    }
    try:
        yield
    finally:
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler)
        for signum in pending:
            signal.raise_signal(signum)


@contextmanager
def exclusive_demo_lock() -> Iterator[None]:
    """Raise CommandError if another demo is using this database, because its workers would claim our jobs."""
    with closing(connection.copy()) as lock_connection:  # The lock must survive connection.close().
        with lock_connection.cursor() as cursor:
            cursor.execute("SELECT pg_try_advisory_lock(hashtext('django_pgqueue demo'))")
            if cursor.fetchone() != (True,):
                raise CommandError("Another demo is running on this database. Wait for it to finish.")
        yield
