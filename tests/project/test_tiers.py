"""How `tests/conftest.py` chooses the tests of a run."""

import subprocess
import sys

import pytest

from testproject import MANAGE


def collect(*arguments: str) -> set[str]:
    command = [sys.executable, "-m", "pytest", "-n0", "-q", "--collect-only", *arguments]
    output = subprocess.run(command, cwd=MANAGE.parent, capture_output=True, text=True).stdout
    return {line for line in output.splitlines() if "::" in line}


@pytest.mark.slow
def test_stages_that_leave_out_the_default_tier_run_exactly_the_other_tests() -> None:
    listed = ("tests/project/testproject", "tests/project/test_package.py")
    paths = (*listed, "tests/project/typing")
    option = ("-o", f"testpaths={' '.join(listed)}")
    default_tier, others = collect(*option), collect(*option, "-m", "not readme", *paths)
    assert default_tier and default_tier.isdisjoint(others)
    assert default_tier | others == collect("-m", "slow or not slow", *paths)


@pytest.mark.slow
def test_upgrade_tests_run_only_by_name_because_they_need_the_history() -> None:
    path = "tests/upgrade"
    assert collect(path) == collect(path, "-m", "slow or not slow") == set()
    assert collect(path, "-m", "upgrade") == collect(path, "-m", "") != set()
