"""Commands, system checks and operation results are in English, even if LANGUAGE_CODE is not.

These tests replace the German catalog with one that translates every message into full-width letters.
"""

from __future__ import annotations

import json
import re
from contextlib import suppress
from datetime import timedelta
from io import StringIO
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db.models.functions import Now
from django.utils import translation
from django.utils.translation import trans_real

from django_pgqueue import operations, task
from django_pgqueue.checks import (
    DatabaseServerConfig,
    _check_server_settings,
    check_production_settings,
    check_queue_configuration,
)
from django_pgqueue.management.subcommands import SUBCOMMANDS
from django_pgqueue.models import Failure, Job, Rejection, Schedule, Worker
from django_pgqueue.monitoring import overview
from django_pgqueue.monitoring.health import OldestDatabaseSnapshot
from tests.management.test_pgqueue import get_parsers
from tests.support.languages import FullwidthTranslations
from tests.support.tools import new_job, new_jobs

FULL_WIDTH_LETTER = re.compile("[Ａ-ｚ]")


@pytest.fixture(autouse=True)
def german_project(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make German the default language of all threads."""
    settings.LANGUAGE_CODE = "de"
    monkeypatch.setitem(trans_real._translations, "de", FullwidthTranslations())
    assert FULL_WIDTH_LETTER.search(translation.gettext("ready"))


def assert_english(text: str) -> None:
    assert text
    assert not FULL_WIDTH_LETTER.search(text), text


@pytest.mark.parametrize("name", SUBCOMMANDS)
def test_command_help_is_not_translated(name: str) -> None:
    for parser in get_parsers(name):
        assert_english(parser.format_help())


@pytest.fixture
def sample_rows(transactional_db: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Create rows of every kind that the commands display."""
    mails, anna, task = "mails", "anna", "shop.tasks.send"
    for name, minutes_ago in (("alive", 0), ("gone", 9)):
        Worker.objects.create(
            id=name,
            host="",
            pid=1,
            concurrency=4,
            queues=["*"],
            excluded=[mails],
            seen_at=Now() - timedelta(minutes=minutes_ago),
            drain_requested_at=Now(),
        )
    hour_ago = Now() - timedelta(hours=1)
    new_jobs(3, queue=mails, task=task, enqueued_at=hour_ago, run_after=hour_ago)
    new_job(queue="news", task=task, state="scheduled", run_after=Now() + timedelta(days=300))
    new_job(queue="news", task=task, state="blocked", limit_key="key", limit_concurrency=1)
    new_job(task=task, state="running", lease_until=Now(), cancel_requested_at=Now(), generation=1)
    operations.pause_queue("letters", until=timedelta(hours=1), by=anna)
    operations.set_limit("other", concurrency=2, by=anna)
    failed = Job.objects.get(pk=new_job(task=task, state="failed"))
    Failure.objects.bulk_create(
        Failure(job=failed, generation=1, kind="error", task=task, exception_class="Gone") for _ in range(70)
    )
    Rejection.objects.create(
        job_id=987,
        generation=1,
        current_generation=2,
        worker="gone",
        action="complete",
        verdict="superseded",
    )
    for name, overrides in (
        ("nightly", {"enabled": False}),
        ("broken", {"rule": "61 * * * *", "error": "!"}),
    ):
        fields = {"task": task, "rule": "0 3 * * *", "time_zone": "UTC", "last_run_at": Now(), **overrides}
        Schedule.objects.create(name=name, **fields)
    snapshot = OldestDatabaseSnapshot(
        holder="session", name="42", since=None, transactions=7, all_sessions_visible=False
    )
    monkeypatch.setattr(overview, "_fetch_oldest_snapshot", lambda using: snapshot)


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    "args",
    [
        "pgqueue status --timeout 60",
        "pgqueue health --timeout 60",
        "pgqueue jobs list",
        "pgqueue jobs cancel --all --dry-run",
        "pgqueue jobs cancel --all",
        "pgqueue limits list",
        "pgqueue queues list",
        "pgqueue schedules list",
        "pgqueue workers list",
        "pgqueue workers drain alive",
        "pgqueue schedules sync",
        "pgqueue prune --dry-run",
        "pgqueue prune",
    ],
)
def test_command_output_is_not_translated(args: str, sample_rows: None) -> None:
    out = StringIO()
    with suppress(CommandError, SystemExit):
        call_command(*args.split(), stdout=out)
    assert_english(out.getvalue())


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    "args",
    [
        "pgqueue jobs cancel",
        "pgqueue jobs cancel 1 --state 1",
        "pgqueue jobs list 1x",
        "pgqueue jobs list --limit 0",
        "pgqueue jobs list --older-than 1y",
        "pgqueue jobs list --where 1",
        "pgqueue jobs explain 987",
        "pgqueue jobs move 1",
        "pgqueue jobs move 1 --to-queue 1",
        "pgqueue queues limit default 0",
        "pgqueue limits set 1",
        "pgqueue limits clear 1",
        "pgqueue schedules list 1",
        "pgqueue schedules run 1",
        "pgqueue status --timeout 0",
        "pgqueue tasks --database 1",
        "runworker --backend 1",
        "runworker --pool 1",
        "runworker --queue-name ,",
        "runworker --health-port 1x",
        "runworker --exclude-queues *",
    ],
)
def test_command_errors_are_not_translated(args: str, db: None) -> None:
    with pytest.raises(CommandError) as excinfo:
        call_command(*args.split(), stdout=StringIO())
    assert_english(str(excinfo.value))


def test_job_history_output_is_not_translated(sample_rows: None) -> None:
    out = StringIO()
    call_command("pgqueue", "jobs", "explain", str(Job.objects.get(state="failed").pk), stdout=out)
    assert_english(out.getvalue())


def test_json_output_is_not_translated(sample_rows: None) -> None:
    def run_json(*args: str) -> Any:
        out = StringIO()
        with suppress(CommandError):
            call_command(*args, "--json", stdout=out)
        return json.loads(out.getvalue())

    assert run_json("pgqueue", "status", "--timeout", "60")["problems"][0]["hint"].startswith(
        "start a worker: "
    )
    assert [item["description"] for item in run_json("pgqueue", "schedules", "list")] == [
        "",
        "at 03:00 every day, UTC time",
    ]
    assert run_json("pgqueue", "jobs", "explain", str(Job.objects.get(state="failed").pk))["summary"][
        0
    ].isascii()


def test_health_command_status_prefix_is_not_translated(sample_rows: None) -> None:
    out = StringIO()
    with pytest.raises(SystemExit) as excinfo:
        call_command("pgqueue", "health", "--timeout", "60", stdout=out)
    assert (excinfo.value.code, out.getvalue()[:10]) == (2, "CRITICAL: ")


def test_system_check_messages_are_not_translated(settings: Any) -> None:
    backend = {"BACKEND": "django_pgqueue.backend.PgQueueBackend", "QUEUES": ["1"]}
    options = {"LEASE": timedelta(seconds=1), "KEEP_DONE": {"2": timedelta(0)}}
    settings.TASKS = {"default": {**backend, "OPTIONS": options}, "other": backend}
    settings.DEBUG = True
    server = DatabaseServerConfig(
        settings={"fsync": "off", "statement_timeout": "1"},
        role="1",
        is_superuser=True,
        is_remote=False,
        is_read_only=True,
        tables_without_autovacuum=["1"],
    )
    messages = [
        *check_queue_configuration(),
        *check_production_settings(),
        *_check_server_settings("1", server),
    ]
    ids = sorted(message.id.partition(".")[2] for message in messages)
    assert ids == ["E003", "W011", "W012", "W015", "W016", "W017", "W018", "W019", "W020"]
    for message in messages:
        assert_english(f"{message.msg} {message.hint}")


def test_retry_and_cancel_messages_are_not_translated(db: None) -> None:
    assert str(operations.retry(new_job())) == "the job is ready"
    assert str(operations.cancel(Job.objects.all())) == "1 job changed (1 cancelled)"


@task
def get_active_language() -> str:
    return translation.get_language()


def test_worker_runs_jobs_in_the_project_language(transactional_db: None) -> None:
    result = get_active_language.enqueue()
    call_command("runworker", "--batch", verbosity=0)
    result.refresh()
    assert result.return_value == "de"
