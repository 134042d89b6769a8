"""Tests for the limits at which a process is recycled."""

import pytest

from django_pgqueue.worker.pools.spawn import ProcessRecycleLimits, get_process_memory_mb


def test_get_memory_mb_reports_current_usage() -> None:
    before = get_process_memory_mb()
    held = bytearray(b"x" * (64 << 20))
    grown = get_process_memory_mb() - before
    assert len(held) == 64 << 20
    assert 40 < grown < 200


@pytest.mark.parametrize(
    ("memory", "tasks", "reason"),
    [
        (101, 3, "memory use of 101 MB exceeds --max-memory 100 (jobs so far: 3)"),
        (100, 3, None),
        (50, 7, "--max-tasks-per-child 7 was reached"),
        (101, 0, None),  # A replacement would use as much memory.
    ],
)
def test_process_is_recycled_at_memory_or_task_limit(memory: int, tasks: int, reason: str | None) -> None:
    assert ProcessRecycleLimits(memory=100, tasks=7).get_recycle_reason(memory=memory, tasks=tasks) == reason
    assert ProcessRecycleLimits().get_recycle_reason(memory=memory, tasks=tasks) is None
