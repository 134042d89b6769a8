"""The demo runs alone, and ends by itself, in good order."""

import signal
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import timedelta
from types import FrameType

from django.core.management import CommandError
from django.db import connection


class DemoFailed(Exception):
    """Something that the demo shows did not hold; the message says what."""


@contextmanager
def time_limit(limit: timedelta) -> Iterator[None]:
    """Raise DemoFailed in the block after `limit`, and SystemExit at SIGTERM or SIGHUP, to tidy up."""

    def on_timeout(signum: int, frame: FrameType | None) -> None:
        raise DemoFailed(f"the whole demo ends within {limit.total_seconds():.0f} s")

    def on_terminate(signum: int, frame: FrameType | None) -> None:
        raise SystemExit(128 + signum)

    handlers = {signal.SIGALRM: on_timeout, signal.SIGTERM: on_terminate, signal.SIGHUP: on_terminate}
    previous_handlers = {signum: signal.signal(signum, handler) for signum, handler in handlers.items()}
    signal.setitimer(signal.ITIMER_REAL, limit.total_seconds())
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler)


@contextmanager
def defer_signals() -> Iterator[None]:
    """Heed signals at the end of the block: what they raise would else lose a process that is being started.

    They are not blocked, which the process would inherit.
    """
    pending: list[int] = []
    deferred = (signal.SIGALRM, signal.SIGHUP, signal.SIGINT, signal.SIGTERM)
    previous_handlers = {signum: signal.signal(signum, lambda number, frame: pending.append(number)) for signum in deferred}
    try:
        yield
    finally:
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler)
        for signum in pending:
            signal.raise_signal(signum)


@contextmanager
def exclusive_demo_lock() -> Iterator[None]:
    """Refuse to run beside another demo on this database: the workers of each would take the other's jobs."""
    with closing(connection.copy()) as lock_connection:  # It holds the lock, also when the other one is closed.
        with lock_connection.cursor() as cursor:
            cursor.execute("SELECT pg_try_advisory_lock(hashtext('django_pgqueue demo'))")
            if cursor.fetchone() != (True,):
                raise CommandError(
                    "Another demo is running on this database. Start this one when it has ended."
                )
        yield
