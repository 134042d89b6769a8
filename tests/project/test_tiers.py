"""How `tests/conftest.py` chooses the tests of a run."""

import subprocess
import sys

import pytest

from testproject import MANAGE


def run_collection(*arguments: str) -> str:
    command = [sys.executable, "-m", "pytest", "-n0", "-q", "--collect-only", *arguments]
    return subprocess.run(command, cwd=MANAGE.parent, capture_output=True, text=True).stdout


def collect(*arguments: str) -> set[str]:
    return {line for line in run_collection(*arguments).splitlines() if "::" in line}


@pytest.mark.slow
def test_keyword_searches_more_than_the_default_tier() -> None:
    path = "tests/test_stored_text.py"
    default_tier = collect("-o", f"testpaths={path}")
    assert default_tier < collect("-o", f"testpaths={path}", "-k", "stored") == collect(path)


@pytest.mark.slow
def test_only_the_default_tier_says_that_it_omits_fast_tests() -> None:
    path = "tests/test_stored_text.py"
    assert "`pytest tests` runs them all" in run_collection("-o", f"testpaths={path}")
    assert "`pytest tests` runs them all" not in run_collection(path)


@pytest.mark.slow
def test_marker_selects_the_same_tests_with_and_without_a_path() -> None:
    path = "tests/test_stored_text.py"
    assert collect("-o", f"testpaths={path}", "-m", "not slow") == collect(path, "-m", "not slow") != set()


@pytest.mark.slow
def test_upgrade_tests_run_only_by_name_because_they_need_the_history() -> None:
    path = "tests/upgrade"
    assert collect(path) == collect(path, "-m", "slow or not slow") == set()
    assert collect(path, "-m", "upgrade") == collect(path, "-m", "") != set()
