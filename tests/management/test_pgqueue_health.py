"""Tests for the output and exit status of `pgqueue health`."""

import re
import shlex
from contextlib import redirect_stdout
from dataclasses import asdict
from datetime import timedelta
from io import StringIO
from typing import Any

import pytest
from django.core.management import execute_from_command_line
from django.db import connections
from django.db.models.functions import Now
from django.test import override_settings

from django_pgqueue import operations
from django_pgqueue.conf import Thresholds
from django_pgqueue.management.subcommands.health import Command
from django_pgqueue.models import Job, Worker
from django_pgqueue.monitoring.health import PROBLEM_TITLES
from tests.project.docs.blocks import ROOT
from tests.support.commands import run_health
from tests.support.concurrency import session
from tests.support.jobs import new_job

pytestmark = pytest.mark.django_db(transaction=True)
MONITORING_PAGE = (ROOT / "docs/howto/monitoring.md").read_text()


def create_due_job(queue: str, **age: int) -> None:
    due_at = Now() - timedelta(**age)
    Job.objects.filter(pk=new_job(queue=queue)).update(enqueued_at=due_at, run_after=due_at)


def create_worker(*queues: str) -> None:
    Worker.objects.create(id="w", host="h", pid=1, concurrency=4, queues=[*queues])


def test_empty_queue_without_workers_is_healthy() -> None:
    assert run_health() == (0, "OK: 0 jobs due, 0 running, 0 workers")
    new_job(state="scheduled", run_after=Now() + timedelta(days=365))
    assert run_health()[0] == 0


def test_one_due_job_is_counted_in_the_singular() -> None:
    create_worker("default")
    new_job()
    assert run_health() == (0, "OK: 1 job due, 0 running, 1 worker")


def test_most_severe_problem_sets_message_and_exit_status() -> None:
    create_worker("default", "receipts")
    create_due_job("default", minutes=2)
    code, line = run_health()
    assert code == 1
    assert line.startswith("WARNING: Queue default: behind, the oldest job has been due for 2 min ")
    create_due_job("reports", minutes=3)
    code, line = run_health()
    assert (code, line[:52]) == (2, "CRITICAL: Queue reports: unserved, no running worker")
    assert line.endswith("(and 1 more: manage.py pgqueue status)")


def test_command_options_control_which_problems_fail_the_health_check() -> None:
    create_worker("default", "receipts")
    create_due_job("default", minutes=2)
    assert run_health("--queue-name", "receipts,reports")[0] == 0
    assert run_health("--queue-name", "default")[0] == 1
    code, line = run_health("--critical-only")
    assert (code, line[:9]) == (0, "WARNING: ")
    assert run_health("--behind-after", "600")[0] == 0
    assert run_health("--stuck-after", "60")[0] == 2


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["--queue-name", "emials"], "Queue 'emials' is not configured in TASKS and has no jobs."),
        (["--behind-after", "soon"], "--behind-after must be a number of seconds"),
        (["--database", "gone"], "There is no alias 'gone' in DATABASES"),
    ],
)
def test_invalid_option_value_exits_with_unknown_status(args: list[str], message: str) -> None:
    code, line = run_health(*args)
    assert code == 3
    assert line.startswith(f"UNKNOWN: {message}")


def test_any_queue_name_is_valid_if_queues_setting_is_empty() -> None:
    backend = {"BACKEND": "django_pgqueue.backend.PgQueueBackend", "QUEUES": []}
    with override_settings(TASKS={"default": backend}):
        assert run_health("--queue-name", "emails")[0] == 0


def test_unrecognized_option_exits_with_unknown_status() -> None:
    out = StringIO()
    with pytest.raises(SystemExit) as excinfo, redirect_stdout(out):
        execute_from_command_line(["manage.py", "pgqueue", "health", "--invalid"])
    assert (excinfo.value.code, out.getvalue()) == (3, "UNKNOWN: unrecognized arguments: --invalid\n")


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ({"NAME": "postgres"}, "run manage.py migrate"),
        ({"NAME": "nowhere"}, "Database error: "),
        ({"HOST": "127.0.0.1", "PORT": "1"}, "Database error: "),
    ],
    ids=["no tables", "no database", "no server"],
)
def test_database_error_exits_with_unknown_status(
    overrides: dict[str, Any], message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in overrides.items():
        monkeypatch.setitem(connections.settings["other"], name, value)
    code, line = run_health("--database", "other")
    assert code == 3
    assert message in line


def test_query_timeout_exits_with_unknown_status() -> None:
    with session() as holder:
        holder.execute("LOCK TABLE django_pgqueue_job")
        code, line = run_health(timeout="0.3")
    assert code == 3
    assert "timeout" in line or "did not respond within 0.3 s" in line


def test_documented_probes_detect_unhealthy_queue() -> None:
    (documented,) = re.findall(r"^python manage\.py pgqueue health(.*)$", MONITORING_PAGE, re.MULTILINE)
    probes = [shlex.split(documented), ["--critical-only"], ["--behind-after", "120", "--stuck-after", "600"]]
    create_worker("*")
    assert [run_health(*args)[0] for args in probes] == [0, 0, 0]
    Worker.objects.all().delete()
    create_due_job("default", minutes=11)
    assert [run_health(*args)[0] for args in probes] == [2, 2, 2]


def test_documented_thresholds_match_defaults() -> None:
    out = StringIO()
    Command(stdout=out).create_parser("manage.py", "pgqueue health").print_help(out)
    defaults = dict(
        re.findall(r"(--[\w-]+) (?:SECONDS|N)\s(?:.(?!--))*?\(default:\s+(\d+)\)", out.getvalue(), re.S)
    )
    assert defaults == {
        "--timeout": "5",
        "--behind-after": "60",
        "--stuck-after": "300",
    }
    reference = (ROOT / "docs/reference/checks.md").read_text()
    units: dict[str, Any] = {
        "second": timedelta(seconds=1),
        "minute": timedelta(minutes=1),
        "hour": timedelta(hours=1),
        "time": 1,
    }
    documented = re.findall(r"(\d+)\s+(\w+?)s?\s+\(`(\w+)`\)", reference)
    assert {name: int(number) * units[unit] for number, unit, name in documented} == asdict(Thresholds())
    assert set(re.findall(r"^- `(\w+)`:", reference, re.MULTILINE)) == set(PROBLEM_TITLES)


def test_only_worker_is_reported_as_draining_until_it_is_dead() -> None:
    create_worker("default")
    Worker.objects.update(draining=True)
    create_due_job("default", seconds=1)
    assert run_health() == (1, "WARNING: Every worker is draining, and there are jobs in: default")
    assert operations.overview().queues[0].reason.startswith("every worker is draining; 1 job")
    Worker.objects.update(seen_at=Now() - timedelta(days=1))
    assert run_health() == (1, "WARNING: No worker is alive, and there are jobs in: default")
