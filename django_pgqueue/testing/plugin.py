"""A pytest plugin that provides the `django_pgqueue.testing` helpers as fixtures.

pytest loads the plugin wherever this package is installed, even without Django settings, so the fixtures
import the helpers lazily.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any

import pytest


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    """Make the queue follow a mocked clock before any fixture can enqueue a job, if the project uses the queue."""
    if "django_pgqueue.models" in sys.modules:
        import_module(".frozen_time", __package__)


@pytest.fixture(name="run_jobs")
def _run_jobs() -> Callable[..., Any]:
    """Provide `run_jobs()`, which runs due jobs on the test's connection and returns their attempts."""
    from . import run_jobs

    return run_jobs


@pytest.fixture(name="arun_jobs")
def _arun_jobs() -> Callable[..., Any]:
    """Provide `arun_jobs()`, the asynchronous version of `run_jobs()`."""
    from . import arun_jobs

    return arun_jobs


@pytest.fixture(name="fire_schedule")
def _fire_schedule() -> Callable[..., Any]:
    """Provide `fire_schedule()`, which enqueues the job for one occurrence of a schedule."""
    from . import fire_schedule

    return fire_schedule


@pytest.fixture(name="enqueued")
def _enqueued() -> Callable[..., Any]:
    """Provide `enqueued()`, which lists the jobs that are waiting to run."""
    from . import enqueued

    return enqueued


@pytest.fixture(name="assert_enqueued")
def _assert_enqueued() -> Callable[..., Any]:
    """Provide `assert_enqueued()`, which fails unless a matching job is waiting to run."""
    from . import assert_enqueued

    return assert_enqueued


@pytest.fixture(name="assert_not_enqueued")
def _assert_not_enqueued() -> Callable[..., Any]:
    """Provide `assert_not_enqueued()`, which fails if a matching job is waiting to run."""
    from . import assert_not_enqueued

    return assert_not_enqueued


@pytest.fixture(name="assert_idempotent")
def _assert_idempotent() -> Callable[..., Any]:
    """Provide `assert_idempotent()`, which checks that a task is safe to interrupt and run again."""
    from . import assert_idempotent

    return assert_idempotent
