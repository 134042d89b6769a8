"""Effects outside the database whose result is kept, so that a later attempt does not repeat them."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from django.db import connections
from django.utils.asyncio import async_unsafe

from ..encoding import fitted_json
from ..faults import retry_conflicts
from ..holding import Holding
from ..lease import Key
from ..payloads import encode_result
from ..states import MAX_EFFECT_KEY, Action
from .fence import (
    fenced,
    refuse,
    refuse_inside_transaction,
    refuse_without_autocommit,
    retry_while_unavailable,
)
from .rows import rows_of

# Those that jobs of this process are having now, on any thread or event loop.
_under_way: set[tuple[Key, str]] = set()
_lock = threading.Lock()


@contextmanager
def having(holding: Holding, key: str) -> Iterator[Callable[[], tuple[bool, Any]]]:
    """Keep this job from having the effect `key` twice at once; yield a function that says what is `saved` of it.

    That one raises RuntimeError if the effect is under way already, inside its own call or on another thread.
    """
    mark = (holding.lease.key, key)
    with _lock:
        is_first = mark not in _under_way
        _under_way.add(mark)
    try:
        yield partial(_saved, holding, key, is_first=is_first)
    finally:
        if is_first:
            with _lock:
                _under_way.discard(mark)


def _saved(holding: Holding, key: str, *, is_first: bool) -> tuple[bool, Any]:
    known, result = retry_while_unavailable(holding, partial(saved, holding, key))
    if not known and not is_first:
        raise RuntimeError(
            f"once({key!r}) while the job is in once({key!r}) already, in the call itself or on another thread: the "
            "effect would be had twice. Give each effect a name of its own, or call it without once() in there."
        )
    return known, result


def saved(holding: Holding, key: str) -> tuple[bool, Any]:
    """Return (True, result) of an effect that this job has already had under `key`, else (False, None).

    Raises LeaseLost, and leaves a Rejection, if the job has moved on: nothing is called for a lost lease, and another
    job may have got its id by now, and effects of its own. Raises RuntimeError where the result could not be kept.
    """
    if not key or len(key) > MAX_EFFECT_KEY:
        raise ValueError(f"the key of an effect must have 1 to {MAX_EFFECT_KEY} characters, not {key[:50]!r}")
    connection = connections[holding.using]
    refuse_without_autocommit(connection)  # before the call: nothing of it could be kept
    refuse_inside_transaction(
        connection,
        f"once({key!r})",
        "the effect would have happened, and its saved result be gone. Call once() before the block (complete(), "
        "fence(), atomic()), and not in a transactional task",
    )
    known, result, is_running = rows_of(holding).effect(holding, key)
    if not known and not is_running:
        raise refuse(holding, Action.EFFECT)
    return known, result


def save(holding: Holding, key: str, value: Any) -> Any:
    """Keep the result of an effect, if this lease still owns the job; return it as a later attempt will see it.

    Raises LeaseLost, and leaves a Rejection, if the job has moved on; InvalidPayload for a result that JSON
    cannot hold (the effect has happened, but will be repeated by a retry).
    """
    text = encode_result(value)
    result = None if text is None else json.loads(fitted_json(text, using=holding.using))

    def keep() -> None:
        with fenced(holding, Action.EFFECT):
            rows_of(holding).keep_effect(holding, key, result)

    retry_conflicts(keep)
    return result


@async_unsafe("In an async task write `await context.aonce(...)`, not `context.once(...)`.")
def once(holding: Holding, key: str, func: Callable[..., Any], args: Any, kwargs: Any) -> Any:
    """Return the saved result of `key`, or call `func` outside any transaction and save what it returns."""
    with having(holding, key) as look:
        known, result = look()
        return result if known else save(holding, key, func(*args, **kwargs))
