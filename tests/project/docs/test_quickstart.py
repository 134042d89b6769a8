"""Follow docs/tutorial/quickstart.md in a new project, as a reader would."""

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psycopg
import pytest

from .blocks import ROOT

pytestmark = pytest.mark.compat

PAGE = (ROOT / "docs/tutorial/quickstart.md").read_text()
# The blocks that have no skip comment.
BLOCKS = re.findall(r"(?<!-->\n)```(python|sh)\n(.*?)```", PAGE, re.DOTALL)
DATABASE_SETTING = '"NAME": "mysite"'


def run_shell(script: str, folder: Path, expected_status: int) -> str:
    """Run a script without the test project's settings and return its output."""
    env = {name: value for name, value in os.environ.items() if not name.startswith(("DJANGO", "PYTEST"))}
    with subprocess.Popen(
        ["bash", "-e"],
        cwd=folder,
        env={**env, "PATH": f"{Path(sys.executable).parent}:{env['PATH']}"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            output, _ = process.communicate(script)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    assert process.returncode == expected_status, output
    return output


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_quickstart_works_in_new_project(tmp_path: Path, scratch: str) -> None:
    assert DATABASE_SETTING in PAGE
    outputs = []
    with psycopg.connect(scratch, autocommit=True) as connection:
        info = connection.info
        database = {"NAME": info.dbname, "USER": info.user, "HOST": info.host, "PORT": info.port}
        for language, code in BLOCKS:
            if language == "sh":
                outputs.append(run_shell(code, tmp_path, 128 + signal.SIGKILL if "crash=True" in code else 0))
            else:
                with (tmp_path / code.splitlines()[0].removeprefix("# ")).open("a") as file:
                    file.write(code.replace(DATABASE_SETTING, str(database)[1:-1]))
        jobs = connection.execute(
            "SELECT task, state, attempts FROM django_pgqueue_job ORDER BY id"
        ).fetchall()

    assert jobs == [
        ("shop.tasks.greet", "done", 1),
        ("shop.tasks.fetch_rates", "done", 3),
        ("shop.tasks.create_receipt", "done", 2),
    ]
    _project, _migrate, first_job, retry, _crash, recovery, tests, health = outputs
    assert "Hello, Ada!" in first_job
    assert "Succeeded on attempt 3" in retry
    assert "Receipts: 1" in recovery
    assert "Ran 2 tests" in tests
    assert "create_receipt" in health
