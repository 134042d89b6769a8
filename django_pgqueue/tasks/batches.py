"""Limit how much of a caller's input is held in memory by the calls that enqueue many jobs at once.

Workflows, email and some uses of `enqueue_many()` read all of their input before they insert the first job.
"""

import sys
from collections.abc import Iterable, Iterator

from django.tasks.exceptions import InvalidTask

from ..exceptions import InvalidPayload

MAX_HELD_JOBS = 1_000_000
MAX_HELD_BYTES = 512 * 1024**2
_CONTAINERS = (dict, frozendict, list, tuple, set, frozenset)
# Remembering the ID of a smaller value would take about as much memory as the value.
_MAX_UNTRACKED_BYTES = 100


def limit_count[T](items: Iterable[T], maximum: int, description: str) -> Iterator[T]:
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
        self._counted_ids: set[int] = set()

    def add(self, payload: str) -> str:
        """Count and return a payload. Raise InvalidPayload if the total exceeds MAX_HELD_BYTES."""
        self._add_bytes(sys.getsizeof(payload))
        return payload

    def add_arguments(self, values: Iterable[object]) -> None:
        """Like `add()`, for arguments that are not encoded yet. The caller must keep them, because IDs are reused."""
        stack, size = [*values], 0
        while stack:
            value = stack.pop()
            value_size = sys.getsizeof(value)
            if value_size > _MAX_UNTRACKED_BYTES or isinstance(value, _CONTAINERS):
                if id(value) in self._counted_ids:
                    continue
                self._counted_ids.add(id(value))
            size += value_size
            if isinstance(value, dict | frozendict):
                stack += value.values()  # Short keys are usually literals, which all the steps share.
                stack += (key for key in value if sys.getsizeof(key) > _MAX_UNTRACKED_BYTES)
            elif isinstance(value, _CONTAINERS):
                stack += value
        self._add_bytes(size)

    def _add_bytes(self, size: int) -> None:
        self._size += size
        if self._size > MAX_HELD_BYTES:
            raise InvalidPayload(
                f"the arguments of all the jobs take more than {MAX_HELD_BYTES} bytes of memory; store the data"
                " elsewhere and pass its ID, or enqueue fewer jobs at a time"
            )
