"""Tests for the pytest plugin's fixtures."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from django_pgqueue import testing
from django_pgqueue.testing.plugin import (  # noqa: F401 - also where the package is not installed
    _arun_jobs,
    _assert_enqueued,
    _assert_not_enqueued,
    _enqueued,
    _fire_schedule,
    _run_jobs,
)
from tests.testing.tasks import order
from tests.testing.test_transactions import orders

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("kind", ["db", "transactional_db"])
def test_fixtures_provide_testing_helpers(
    request: pytest.FixtureRequest,
    kind: str,
    run_jobs: Callable[..., Any],
    enqueued: Callable[..., Any],
    assert_enqueued: Callable[..., Any],
    assert_not_enqueued: Callable[..., Any],
) -> None:
    request.getfixturevalue(kind)
    order.enqueue("fixture")
    assert_enqueued(order, "fixture")
    assert len(enqueued()) == 1
    assert run_jobs().done
    assert_not_enqueued(order)
    assert orders() == ["fixture"]


def test_fixture_provides_fire_schedule(fire_schedule: Callable[..., Any]) -> None:
    assert fire_schedule is testing.fire_schedule


def test_plugin_does_not_import_django() -> None:
    """pytest loads the module in every project of an environment."""
    code = "import sys, django_pgqueue.testing.plugin; sys.exit('django' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], cwd=ROOT, timeout=100).returncode == 0
