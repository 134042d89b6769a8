"""The plugin for pytest: the functions of `django_pgqueue.testing` as fixtures.

Loaded in every project that has this package installed, with Django's settings or without: it imports them when used.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest


@pytest.fixture(name="run_jobs")
def _run_jobs() -> Callable[..., Any]:
    """Runs the jobs that are due on the test's own connection, and returns what became of them."""
    from . import run_jobs

    return run_jobs


@pytest.fixture(name="arun_jobs")
def _arun_jobs() -> Callable[..., Any]:
    """Does as run_jobs in an async test."""
    from . import arun_jobs

    return arun_jobs


@pytest.fixture(name="enqueued")
def _enqueued() -> Callable[..., Any]:
    """Returns the jobs that wait to run, of one task or all."""
    from . import enqueued

    return enqueued


@pytest.fixture(name="assert_enqueued")
def _assert_enqueued() -> Callable[..., Any]:
    """Fails unless a job waits to run a task with these arguments; returns it."""
    from . import assert_enqueued

    return assert_enqueued


@pytest.fixture(name="assert_not_enqueued")
def _assert_not_enqueued() -> Callable[..., Any]:
    """Fails if a job waits to run a task with these arguments."""
    from . import assert_not_enqueued

    return assert_not_enqueued


@pytest.fixture(name="assert_idempotent")
def _assert_idempotent() -> Callable[..., Any]:
    """Fails if a crash, a lost lease or a second run at once changes what a task leaves in the database."""
    from . import assert_idempotent

    return assert_idempotent
