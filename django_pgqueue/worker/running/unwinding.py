"""Ends on a job's own thread what would end on another one later, and there in somebody else's transaction."""

from __future__ import annotations

import gc
import traceback

from django.db import connections

from ...tracebacks import get_builtin_attribute, get_group_members


def unwind(error: BaseException) -> None:
    """Clear the local variables in the traceback frames of an exception and of the exceptions chained to it.

    A local generator may be suspended inside an atomic block or hold a server-side cursor. Otherwise it would be
    closed when the exception is freed, possibly on another thread, where it would roll back an unrelated transaction.
    """
    seen: set[int] = set()
    todo: list[BaseException | None] = [error]
    while todo:
        one = todo.pop()
        if one is None or id(one) in seen:
            continue
        seen.add(id(one))
        traceback.clear_frames(get_builtin_attribute(one, "__traceback__"))
        todo += [get_builtin_attribute(one, "__cause__"), get_builtin_attribute(one, "__context__")]
        todo += get_group_members(one)


def end_blocks() -> None:
    """Free generators that stand inside an atomic block, and that only a reference cycle keeps alive."""
    if any(connection.in_atomic_block for connection in connections.all(initialized_only=True)):
        gc.collect()
