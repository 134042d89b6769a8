"""Tests that the demo succeeds only if all its checks pass, and always stops its workers."""

import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from datetime import timedelta
from pathlib import Path
from urllib.request import urlopen

import psycopg
import pytest
from django.contrib.auth.hashers import check_password

from testproject import MANAGE
from testproject.demo.orders import reset_demo_user
from testproject.lab.waiting import until

pytestmark = pytest.mark.nightly

TIMEOUT_SECONDS = 60


@pytest.fixture
def manage(scratch: str, tmp_path: Path) -> Iterator[Callable[..., subprocess.Popen]]:
    """Yield a function that starts a management command on a temporary database, and kill it at teardown."""
    with ExitStack() as children:

        def start(*arguments: str) -> subprocess.Popen:
            process = subprocess.Popen(
                [sys.executable, str(MANAGE), *arguments],
                env={
                    **os.environ,
                    "PGQUEUE_DATABASE_URL": scratch,
                    "SHOP_FILES": str(tmp_path),
                    "PYTHONUNBUFFERED": "1",
                },
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                preexec_fn=restore_sigint_handler,
            )
            children.enter_context(process)
            children.callback(process.kill)
            return process

        yield start


def restore_sigint_handler() -> None:
    """Restore the default SIGINT handler, because a shell's background processes inherit an ignored signal."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)


def wait_for_exit(process: subprocess.Popen) -> tuple[int, str]:
    with process:
        output, _ = process.communicate(timeout=TIMEOUT_SECONDS)
        return process.returncode, output


def find_pids_by_database(url: str) -> list[int]:
    """Return the IDs of all processes that have this database URL in their environment."""
    found = []
    for environment in Path("/proc").glob("[0-9]*/environ"):
        with suppress(OSError):  # The process may have exited.
            if f"PGQUEUE_DATABASE_URL={url}".encode() in environment.read_bytes().split(b"\0"):
                found.append(int(environment.parent.name))
    return found


def wait_until_no_process_is_left(url: str) -> None:
    until(
        lambda: not find_pids_by_database(url),
        lambda: f"these processes exit: {find_pids_by_database(url)}",
        within=timedelta(seconds=10),
    )


def assert_demo_cleaned_up(url: str) -> None:
    """Assert that no worker process and no table of the unfenced queue remains."""
    wait_until_no_process_is_left(url)
    with psycopg.connect(url) as session:
        assert session.execute("SELECT relname FROM pg_class WHERE relname LIKE 'unfenced%'").fetchall() == []


def parse_summary_table(output: str) -> dict[str, list[str]]:
    """Return the rows of the demo's summary table, keyed by their first cell."""
    rows = [line.split("│")[1:-1] for line in output.splitlines() if line.startswith("│")]
    return {name.strip(): [cell.strip() for cell in cells] for name, *cells in rows}


def test_demo_passes_twice_on_the_same_database(scratch, manage):
    for _ in range(2):
        code, output = wait_for_exit(manage("demo", "--orders", "4"))
        assert code == 0, output
        assert "accepted; receipts for Ada: 2" in output
        assert "rejected: the fencing token is now 2; receipts for Ada: 1" in output
        assert "PASS  without fencing, the customer received two emails" in output
        assert "PASS  every customer received exactly one email" in output
        assert "PASS  only the stale completion of generation 1 was rejected, as superseded" in output
        assert "FAIL" not in output
        assert "\x1b" not in output
        assert parse_summary_table(output) == {
            "attempts": ["2", "2"],
            "rejected completions": ["0", "1"],
            "receipts": ["2", "1"],
            "emails": ["2", "1 (1 duplicate dropped)"],
        }
        assert "Receipts without fencing: 2 · with fencing: 1\n" in output
        with psycopg.connect(scratch) as session:
            (encoded,) = session.execute("SELECT password FROM auth_user WHERE username = 'demo'").fetchone()
        assert check_password(re.search(r"user demo, password (\w{16})", output)[1], encoded)
        assert_demo_cleaned_up(scratch)


def test_demo_fails_if_it_cannot_reproduce_the_duplicate_receipt(scratch, manage):
    """A unique index prevents the duplicate receipt that the demo expects without fencing."""
    with psycopg.connect(scratch) as session:
        session.execute(
            "CREATE FUNCTION allow_one() RETURNS event_trigger LANGUAGE plpgsql AS "
            "'BEGIN IF to_regclass(''unfenced_receipt'') IS NOT NULL "
            "THEN CREATE UNIQUE INDEX IF NOT EXISTS one_receipt ON unfenced_receipt (order_id); END IF; END'"
        )
        session.execute(
            "CREATE EVENT TRIGGER allow_one ON ddl_command_end WHEN TAG IN ('CREATE TABLE') "
            "EXECUTE FUNCTION allow_one()"
        )
    code, output = wait_for_exit(manage("demo", "--orders", "2"))
    assert code == 1
    assert "The demo failed: worker plain-" in output
    assert 'duplicate key value violates unique constraint "one_receipt"' in output
    assert_demo_cleaned_up(scratch)


def test_workers_exit_when_demo_is_killed(scratch, manage):
    """One of the four workers is suspended with SIGSTOP when the demo is killed."""
    process = manage("demo", "--orders", "2")
    assert any("its lease has expired" in line for line in process.stdout)
    assert len(find_pids_by_database(scratch)) > 4
    process.kill()
    assert wait_for_exit(process)[0] == -signal.SIGKILL
    wait_until_no_process_is_left(scratch)


def test_unrelated_user_named_demo_is_unchanged(django_user_model):
    user = django_user_model.objects.create_user("demo", "someone@example.org")
    assert reset_demo_user() is None
    assert django_user_model.objects.values_list("password", "is_superuser").get() == (user.password, False)


def get_slowdown_of_resize_image(manage: Callable[..., subprocess.Popen]) -> float:
    """Return the highest factor in that task's row of `pgqueue tasks`."""
    output = wait_for_exit(manage("pgqueue", "tasks"))[1]
    row = next(line for line in output.splitlines() if "resize_image" in line)
    return max(map(float, re.findall(r"([\d.]+)x", row)), default=0)


def test_demo_server_runs_until_interrupted(scratch, manage):
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    process = manage("demo", "--serve", "--orders=2", f"--port={port}")
    output = ""
    while "Press Ctrl-C" not in output:
        line = process.stdout.readline()
        assert line, output
        output += line
    with urlopen(re.search(r"http://\S+", output)[0]) as response:
        assert response.url.endswith("/admin/login/?next=/admin/django_pgqueue/")
    with psycopg.connect(scratch, autocommit=True) as session:
        query = "SELECT DISTINCT state FROM django_pgqueue_job WHERE task LIKE '%.workload.%'"
        until(
            lambda: (
                {state for (state,) in session.execute(query)} >= {"done", "failed", "blocked", "scheduled"}
            ),
            "the workload has jobs in several states",
            within=timedelta(seconds=TIMEOUT_SECONDS),
        )
        until(
            lambda: get_slowdown_of_resize_image(manage) > 15,
            "a task is slower",
            within=timedelta(seconds=60),
        )
        process.send_signal(signal.SIGINT)
        assert wait_for_exit(process) == (0, "")
        for table in ("django_pgqueue_worker", "django_pgqueue_schedule"):
            assert session.execute(f"SELECT count(*) FROM {table}").fetchone() == (0,)
    wait_until_no_process_is_left(scratch)
