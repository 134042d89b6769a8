"""docs/start.md, as a newcomer pastes it."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import psycopg
import pytest

PAGE = (Path(__file__).parents[3] / "docs/start.md").read_text()
INSTALL, *STEPS = re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL)
SERVER = '"NAME": "postgres", "USER": "postgres", "HOST": BASE_DIR / "pgdata"'


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Callable[[str], str]]:
    """Give a function that runs a script in the new project's folder, and returns what it said."""
    started: list[subprocess.Popen[str]] = []

    def run(script: str) -> str:
        programs = Path(sys.executable).parent  # has what the first step installs
        env = {name: value for name, value in os.environ.items() if not name.startswith(("DJANGO", "PYTEST"))}
        child = subprocess.Popen(
            ["bash", "-e"],
            cwd=tmp_path,
            env={**env, "PATH": f"{programs}:{env['PATH']}"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        started.append(child)
        said, _ = child.communicate(script)
        assert child.returncode == 0, said
        return said

    yield run
    for child in started:
        with suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_newcomer_gets_from_nothing_to_a_proven_task(shell: Callable[[str], str], scratch: str) -> None:
    """Run every step but the installation word for word, on another server."""
    assert "pip install" in INSTALL and SERVER in STEPS[0]
    with psycopg.connect(scratch, autocommit=True) as session:
        info = session.info
        server = {"NAME": info.dbname, "USER": info.user, "HOST": info.host, "PORT": info.port}
        project, first_job, admin, crash, tests, stop, tomorrow = STEPS
        shell(project.replace(SERVER, str(server)[1:-1]))

        assert "Hello, Ada!" in shell(first_job)

        # Its server would outlive the step, and its port may be taken.
        assert "Superuser created" in shell(admin[: admin.index("python manage.py runserver")])

        assert "1 receipt" in shell(crash)
        last = "SELECT state, attempts FROM django_pgqueue_job ORDER BY id DESC LIMIT 1"
        assert session.execute(last).fetchone() == ("done", 2)

        assert "OK" in shell(tests)

        # The server of the page was not started here: the same commands stop it and start it again.
        assert "$PG/pg_ctl -D pgdata stop" in stop
        _, find_programs, start, _, stay = tomorrow.splitlines()
        assert find_programs in INSTALL and start in INSTALL
        assert "Worker " in shell(stay.replace("runworker", "runworker --batch"))
