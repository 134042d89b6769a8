"""Tests for the pytest plugin, and for the helpers under pytest-django."""

import subprocess
import sys
from pathlib import Path

import pytest

from django_pgqueue.testing import assert_enqueued, assert_not_enqueued, enqueued, run_jobs
from tests.testing.tasks import order, order_numbers

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("kind", ["db", "transactional_db"])
def test_helpers_work_with_each_database_fixture(request: pytest.FixtureRequest, kind: str) -> None:
    request.getfixturevalue(kind)
    order.enqueue("fixture")
    assert_enqueued(order, "fixture")
    assert len(enqueued()) == 1
    assert run_jobs().done
    assert_not_enqueued(order)
    assert order_numbers() == ["fixture"]


def test_plugin_does_not_import_django() -> None:
    """pytest loads the module in every project of an environment."""
    code = "import sys, django_pgqueue.testing.plugin; sys.exit('django' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], cwd=ROOT, timeout=100).returncode == 0
