"""Tests for the pytest plugin, and for the helpers under pytest-django."""

import os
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


FREEZING_TESTS = """
import datetime, sys
import freezegun

def test_frozen():
    with freezegun.freeze_time("2001-01-01"):
        assert datetime.date.today().year == 2001

def test_later():
    assert datetime.date.today().year > 2001
    loaded = {name for name in sys.modules if name.startswith("django_pgqueue")}
    assert loaded == {"django_pgqueue", "django_pgqueue.testing", "django_pgqueue.testing.plugin"}
"""


@pytest.mark.slow
@pytest.mark.parametrize("flags", [["--ds=other_settings"], []], ids=["other apps", "no settings"])
def test_freezegun_works_in_a_project_that_does_not_use_the_queue(tmp_path: Path, flags: list[str]) -> None:
    (tmp_path / "other_settings.py").write_text("INSTALLED_APPS = ['django.contrib.contenttypes']")
    (tmp_path / "test_clock.py").write_text(FREEZING_TESTS)
    env = {name: value for name, value in os.environ.items() if not name.startswith(("DJANGO", "PYTEST"))}
    command = [sys.executable, "-m", "pytest", *flags]
    process = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=100)
    assert "2 passed" in process.stdout, process.stdout
