"""Polling helpers for waiting on a condition with a timeout."""

import time
from collections.abc import Callable
from datetime import timedelta

POLL_INTERVAL = timedelta(milliseconds=20)
DEFAULT_TIMEOUT = timedelta(seconds=60)


class WaitTimeout(AssertionError):
    """Raised when an awaited condition does not become true in time."""


def until(
    condition: Callable[[], object],
    what: str | Callable[[], str],
    *,
    within: timedelta = DEFAULT_TIMEOUT,
    every: timedelta = POLL_INTERVAL,
    on_poll: Callable[[], object] = lambda: None,
) -> None:
    """Poll until `condition()` is true, calling `on_poll` between polls.

    After `within`, raise WaitTimeout with the description `what`.
    """
    deadline = time.monotonic() + within.total_seconds()
    while not condition():
        if time.monotonic() > deadline:
            name = what if isinstance(what, str) else what()
            raise WaitTimeout(f"Timed out after {within.total_seconds():g} s waiting until: {name}")
        on_poll()
        pause(every.total_seconds())


def pause(seconds: float) -> None:
    """Sleep for `seconds`. To wait for a condition, use `until()` instead."""
    time.sleep(seconds)
