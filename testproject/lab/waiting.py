"""Wait for a fact, never for a guess."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from datetime import timedelta

POLL_INTERVAL = timedelta(milliseconds=20)
DEFAULT_TIMEOUT = timedelta(seconds=60)


class WaitTimeout(AssertionError):
    """A fact that was waited for did not come true in time."""


def until(
    condition: Callable[[], object],
    what: str | Callable[[], str],
    *,
    within: timedelta = DEFAULT_TIMEOUT,
    every: timedelta = POLL_INTERVAL,
    meanwhile: Callable[[], object] = lambda: None,
) -> None:
    """Return once `holds()`; call `meanwhile` between two looks. Raises Unreached, naming `what`, after `within`."""
    deadline = time.monotonic() + within.total_seconds()
    while not condition():
        if time.monotonic() > deadline:
            name = what if isinstance(what, str) else what()
            raise WaitTimeout(f"not within {within.total_seconds():g} s: {name}")
        meanwhile()
        pause(every.total_seconds())


def pause(seconds: float) -> None:
    """Let time pass: for the load of a soak, never to hope that something has happened."""
    threading.Event().wait(seconds)
