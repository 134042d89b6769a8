"""Allow async code to call synchronous methods such as `delay()`, although they use Django's ORM."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import wraps
from typing import ParamSpec, TypeVar

from django.db import connections

P = ParamSpec("P")
R = TypeVar("R")


def run_in_thread_if_called_from_async(function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a synchronous database function to run in a separate thread when async code calls it.

    That thread has its own connection, outside any transaction. The event loop waits for the call to return.
    """

    @wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        if not _is_event_loop_running():
            return function(*args, **kwargs)

        def call_and_close_connections() -> R:
            try:
                return function(*args, **kwargs)
            finally:
                connections.close_all()

        with ThreadPoolExecutor(1) as executor:
            return executor.submit(copy_context().run, call_and_close_connections).result()

    return wrapper


def _is_event_loop_running() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
