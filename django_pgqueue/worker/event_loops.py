"""Keep an event loop that a job leaves running from affecting the later jobs on its thread.

Playwright's synchronous API marks its loop as running from `start()` until `stop()`. If a task never calls `stop()`,
Django rejects every later query on the thread with SynchronousOnlyOperation.

The functions that read and clear that mark start with an underscore, but asyncio exports them for other event loops.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
R = TypeVar("R")


def call_and_clear_leaked_loop(function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
    """Call a job's synchronous code, and then clear any event loop that it has left running on this thread."""
    had_loop = asyncio._get_running_loop() is not None  # As in a browser test that calls run_jobs().
    try:
        return function(*args, **kwargs)
    finally:
        if not had_loop:
            clear_running_loop()


def clear_running_loop() -> None:
    """Mark this thread as not running an event loop."""
    asyncio._set_running_loop(None)
