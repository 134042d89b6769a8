"""Fixtures that reset the test tasks' in-memory log between tests."""

from collections.abc import Iterator

import pytest


@pytest.fixture(autouse=True)
def clear_task_log() -> Iterator[None]:
    yield
    from . import tasks  # imports models

    tasks.log.clear()
