"""Limit how much of a caller's input is held in memory by the calls that enqueue many jobs at once.

Workflows, email and some uses of `enqueue_many()` read all of their input before they insert the first job.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from typing import TypeVar

from ..compat import InvalidTask
from ..exceptions import InvalidPayload

T = TypeVar("T")

MAX_HELD_JOBS = 1_000_000
MAX_HELD_BYTES = 512 * 1024**2


def limit_count(items: Iterable[T], maximum: int, description: str) -> Iterator[T]:
    """Yield the items, and raise InvalidTask if there are more than `maximum`. `description` names them."""
    for count, item in enumerate(items, 1):
        if count > maximum:
            raise InvalidTask(
                f"At most {maximum:,} {description} can be enqueued at once, because all are held in memory. Check"
                " that the iterable ends, or split it into several calls."
            )
        yield item


class HeldPayloads:
    """Adds up the memory that one call's payloads take. Jobs that share an argument each have their own copy."""

    def __init__(self) -> None:
        self._size = 0

    def add(self, payload: str) -> str:
        """Count and return a payload. Raise InvalidPayload if the total exceeds MAX_HELD_BYTES."""
        self._size += sys.getsizeof(payload)
        if self._size > MAX_HELD_BYTES:
            raise InvalidPayload(
                f"the arguments of all the jobs take more than {MAX_HELD_BYTES} bytes of memory; store the data"
                " elsewhere and pass its ID, or enqueue fewer jobs at a time"
            )
        return payload
