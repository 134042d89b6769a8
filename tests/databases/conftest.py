"""Fixtures that configure two shards in which jobs get the same IDs."""

from typing import Any

import pytest
from django.db import connections

from .shards import ALIASES, ROUTERS, build_tasks_setting


@pytest.fixture
def shards(settings: Any) -> None:
    """List both databases in the backend's options, and make their next job IDs equal."""
    settings.TASKS = build_tasks_setting()
    settings.DATABASE_ROUTERS = ROUTERS
    cursors = [connections[alias].cursor() for alias in ALIASES]
    sequence = "pg_get_serial_sequence('django_pgqueue_job', 'id')"
    highest = max(cursor.execute(f"SELECT nextval({sequence})").fetchone()[0] for cursor in cursors)
    for cursor in cursors:
        with cursor:
            cursor.execute(f"SELECT setval({sequence}, %s)", [highest])
