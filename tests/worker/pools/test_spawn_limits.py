"""When a process is worn."""

from __future__ import annotations

import pytest

from django_pgqueue.worker.pools.spawn import Wear, memory


def test_memory_is_what_this_process_has_now() -> None:
    before = memory()
    held = bytearray(b"x" * (64 << 20))
    grown = memory() - before
    assert len(held) == 64 << 20
    assert 40 < grown < 200


@pytest.mark.parametrize(
    ("memory", "tasks", "why"),
    [
        (101, 3, "101 MB, more than --max-memory 100 (jobs so far: 3)"),
        (100, 3, None),
        (50, 7, "--max-tasks-per-child 7 is reached"),
        (101, 0, None),  # the next one would have no less
    ],
)
def test_a_process_is_worn_by_its_memory_or_its_jobs(memory: int, tasks: int, why: str | None) -> None:
    assert Wear(memory=100, tasks=7).of(memory=memory, tasks=tasks) == why
    assert Wear().of(memory=memory, tasks=tasks) is None
