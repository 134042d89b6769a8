"""What docs/production.md says holds for real workers: its commands, its connections, its one event in Sentry."""

from __future__ import annotations

import gzip
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.management.test_worker_options import parse_worker_flags
from tests.support.stage import Stage

PAGE = (Path(__file__).parents[3] / "docs/production.md").read_text()
BLOCKS = {match[1]: match[2] for match in re.finditer(r"```(\w+)\n(.*?)```", PAGE, re.DOTALL)}
UNIT = BLOCKS["ini"]
COMPOSE, DEPLOYMENT = map(yaml.safe_load, re.findall(r"```yaml\n(.*?)```", PAGE, re.DOTALL))
POD = DEPLOYMENT["spec"]["template"]["spec"]


def unit(name: str) -> str:
    """Return a setting of the systemd unit."""
    (found,) = re.findall(rf"^{name}=(.*)$", UNIT, re.MULTILINE)
    return str(found)


COMMANDS = {
    "systemd": shlex.split(unit("ExecStart")),
    "container": json.loads(re.findall(r"^CMD (.*)$", BLOCKS["dockerfile"], re.MULTILINE)[0]),
    "Kubernetes": POD["containers"][0]["command"],
}
# How long each waits for a worker to stop.
PATIENCE = {
    "systemd": int(unit("TimeoutStopSec")),
    "container": min(
        int(re.findall(r"--stop-timeout (\d+)", PAGE)[0]),
        int(COMPOSE["services"]["worker"]["stop_grace_period"].removesuffix("s")),
    ),
    "Kubernetes": POD["terminationGracePeriodSeconds"],
}


@pytest.mark.parametrize("where", COMMANDS)
def test_a_command_of_the_page_is_a_workers_and_has_time_to_stop(where: str) -> None:
    program, manage, command, *flags = COMMANDS[where]
    assert (Path(program).name, manage, command) == ("python", "manage.py", "runworker")
    longest = parse_worker_flags(*flags).shutdown_timeout.total_seconds()
    assert PATIENCE[where] >= longest + 10


# What each sets besides the command.
ENVIRONMENTS = {
    "systemd": dict([unit("Environment").split("=")]),
    "docker run": dict(re.findall(r"--env (\w+)=(\S+)", PAGE)),
    "Compose": COMPOSE["services"]["worker"]["environment"],
    "Kubernetes": {each["name"]: each.get("value") for each in POD["containers"][0]["env"]},
}


@pytest.mark.parametrize("where", ENVIRONMENTS)
def test_a_worker_of_the_page_logs_in_as_its_role(where: str, monkeypatch: pytest.MonkeyPatch) -> None:
    (settings,) = re.findall(r"```python\n(# settings.py, below DATABASES\n.*?)```", PAGE, re.DOTALL)
    monkeypatch.setenv("DATABASE_USER", ENVIRONMENTS[where]["DATABASE_USER"])
    monkeypatch.setenv("DATABASE_PASSWORD", "secret")
    databases: dict[str, dict[str, str]] = {"default": {}}
    exec(settings, {"DATABASES": databases})
    assert databases == {"default": {"USER": "shop_worker", "PASSWORD": "secret"}}


def verified(unit: str, folder: Path) -> tuple[int, list[str]]:
    """Return systemd's exit code for a unit, and what it says of it."""
    file = folder / "worker@.service"
    file.write_text(unit.replace(COMMANDS["systemd"][0], sys.executable))
    done = subprocess.run(["systemd-analyze", "verify", file], capture_output=True, text=True)
    return done.returncode, [line for line in done.stderr.splitlines() if "worker@" in line]


@pytest.mark.skipif(
    shutil.which("systemd-analyze") is None and "CI" not in os.environ,  # there its absence is an error
    reason="needs systemd",
)
def test_systemd_has_nothing_to_say_about_the_unit(tmp_path: Path) -> None:
    assert verified(UNIT, tmp_path) == (0, [])
    _, (said,) = verified(UNIT.replace("Restart=always", "Restart=sometimes"), tmp_path)
    assert "sometimes" in said


ROWS = re.findall(r"^\| `--pool (\w+)` \| (.+?) \| ([\w +*,()]+) \|$", PAGE, re.MULTILINE)
SESSIONS = "pg_stat_activity WHERE datname = current_database() AND backend_type = 'client backend'"


@pytest.mark.slow
@pytest.mark.parametrize(("pool", "option", "most"), ROWS)
def test_a_worker_has_as_many_connections_as_the_page_says(
    stage: Stage, pool: str, option: str, most: str
) -> None:
    """Counted by the server, for the sessions that wait in a pool have no name."""
    slots = 5
    options = {} if option == "none" else {"pool": json.loads(option.strip("`").lower())}
    before = stage.sql(f"SELECT array_agg(pid) AS pids FROM {SESSIONS}")[0]["pids"]

    def count() -> int:
        return int(stage.sql(f"SELECT count(*) AS n FROM {SESSIONS} AND pid <> ALL (%s)", before)[0]["n"])

    flags = ("--pool", pool, "--concurrency", str(slots), "--lease", "30")
    stage.worker(*flags, settings={"database": {"CONN_MAX_AGE": 0}, "options": options})
    stage.wait(lambda: count() == 3, "its own are there")
    for job in [stage.enqueue("ask", "end") for _ in range(slots)]:
        stage.wait_note("asked", job)
    limit = eval(most, {"N": slots, "max": max})
    least = limit - 1 if "True" in option and pool == "threads" else limit  # one is for receivers of signals
    stage.wait(lambda: count() >= least, lambda: f"{least} connections, not {count()}")
    stage.stays(lambda: count() <= limit, 2, f"no more than {limit}")
    stage.open("end")


class Sentry(ThreadingHTTPServer):
    """Takes what `sentry_sdk` sends."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Envelopes)
        self.events: list[dict[str, Any]] = []
        threading.Thread(target=self.serve_forever, name="sentry").start()

    @property
    def dsn(self) -> str:
        """The address of a project."""
        return f"http://key@127.0.0.1:{self.server_port}/1"


class _Envelopes(BaseHTTPRequestHandler):
    server: Sentry

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.headers["Content-Encoding"] == "gzip":
            body = gzip.decompress(body)
        _, *lines = body.splitlines()
        for header, payload in zip(lines[::2], lines[1::2], strict=False):
            if json.loads(header)["type"] == "event":
                self.server.events.append(json.loads(payload))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"{}")

    def log_message(self, *args: object) -> None:
        """Say nothing."""


@pytest.fixture
def sentry() -> Iterator[Sentry]:
    with Sentry() as server:
        yield server
        server.shutdown()


@pytest.mark.parametrize(
    ("pool", "level", "expected"),
    [
        ("threads", "ERROR", ["error"]),
        pytest.param("processes", "ERROR", ["error"], marks=pytest.mark.slow),
        pytest.param("threads", "WARNING", ["warning", "error"], marks=pytest.mark.slow),
    ],
)
def test_sentry_has_one_event_for_a_job_that_has_failed(
    stage: Stage, sentry: Sentry, tmp_path: Path, pool: str, level: str, expected: list[str]
) -> None:
    """By the settings of the page, and by what it says of another level: the job fails twice."""
    settings = BLOCKS["python"].replace("event_level=logging.ERROR", f"event_level=logging.{level}")
    settings += "\nlogging.basicConfig()\n"  # Gives Django's logger a handler on every version.
    (tmp_path / "watched.py").write_text(f"from tests.integration.processes.settings import *\n\n{settings}")
    job = stage.enqueue("tests.worker.tasks.fail_with_backoff", max_attempts=2)
    worker = stage.worker(
        *("--pool", pool, "--concurrency", "1", "--max-tasks", "2"),
        wait=False,
        settings={"tasks": {"TASK_MODULES": ["tests.worker.tasks"]}},
        env={
            "DJANGO_SETTINGS_MODULE": "watched",
            "PYTHONPATH": str(tmp_path),
            "SENTRY_DSN": sentry.dsn,
        },
    )
    assert worker.wait() == 0, worker.output
    assert stage.brief(job) == ("failed", 2, 2)
    assert "state=FAILED" in worker.output
    assert [event["level"] for event in sentry.events] == expected
    last = sentry.events[-1]["exception"]["values"][-1]
    assert (last["type"], last["value"]) == ("Deliberate", "always")
    assert last["stacktrace"]["frames"][-1]["function"] == "fail"
