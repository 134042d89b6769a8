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
def test_keyword_searches_more_than_the_default_tier() -> None:
    path = "tests/test_stored_text.py"
    default_tier = collect("-o", f"testpaths={path}")
    assert default_tier < collect("-o", f"testpaths={path}", "-k", "stored") == collect(path)
