"""Commands, system checks and operation results are in English, even if LANGUAGE_CODE is not.

These tests replace the German catalog with one that translates every message into full-width letters.
"""

from __future__ import annotations

import json
import re
from argparse import ArgumentParser, _SubParsersAction
from contextlib import suppress
from datetime import timedelta
from io import StringIO
from typing import Any

import pytest
from django.core.management import CommandError, call_command, find_commands, load_command_class
from django.db.models.functions import Now
from django.utils import translation
from django.utils.translation import trans_real

from django_pgqueue import operations, task
from django_pgqueue.checks import Deployed, _check_settings, check_deployment, check_queue
from django_pgqueue.models import Failure, Job, Rejection, Schedule, Worker
from django_pgqueue.monitoring import overview
from django_pgqueue.monitoring.audit import INVARIANTS
from django_pgqueue.monitoring.health import Snapshot
from tests.support.languages import PACKAGE, Wide
from tests.support.tools import new_job, new_jobs

COMMANDS = sorted(find_commands(str(PACKAGE / "management")))
WIDE = re.compile("[Ａ-ｚ]")


@pytest.fixture(autouse=True)
def german_project(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make German the default language of all threads."""
    settings.LANGUAGE_CODE = "de"
    monkeypatch.setitem(trans_real._translations, "de", Wide())
    assert WIDE.search(translation.gettext("ready"))


def assert_english(text: str) -> None:
    assert text
    assert not WIDE.search(text), text


def parsers(parser: ArgumentParser) -> dict[str, ArgumentParser]:
    """Return the parser of a command under no word, and those of its words."""
    found = {"": parser}
    for action in parser._actions:
        if isinstance(action, _SubParsersAction):
            found |= action.choices
    return found


@pytest.mark.parametrize("name", COMMANDS)
def test_help_is_english(name: str) -> None:
    command = load_command_class("django_pgqueue", name)
    for parser in parsers(command.create_parser("manage.py", name)).values():
        assert_english(parser.format_help())


@pytest.fixture
def night(transactional_db: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Write rows of all that the commands list."""
    mails, anna, task = "mails", "anna", "shop.tasks.send"
    for name, ago in (("alive", 0), ("gone", 9)):
        Worker.objects.create(
            id=name,
            host="",
            pid=1,
            concurrency=4,
            queues=["*"],
            excluded=[mails],
            seen_at=Now() - timedelta(minutes=ago),
            drain_requested_at=Now(),
        )
    late = Now() - timedelta(hours=1)
    new_jobs(3, queue=mails, task=task, enqueued_at=late, run_after=late)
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
    for name, more in (("nightly", {"enabled": False}), ("broken", {"rule": "61 * * * *", "error": "!"})):
        given = {"task": task, "rule": "0 3 * * *", "time_zone": "UTC", "last_run_at": Now(), **more}
        Schedule.objects.create(name=name, **given)
    held = Snapshot(holder="session", name="42", since=None, transactions=7, is_all_seen=False)
    monkeypatch.setattr(overview, "_snapshot", lambda using: held)


@pytest.mark.parametrize(
    "words",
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
        "pgqueue audit",
    ],
)
def test_output_is_english(words: str, night: None) -> None:
    out = StringIO()
    with suppress(CommandError, SystemExit):
        call_command(*words.split(), stdout=out)
    assert_english(out.getvalue())


@pytest.mark.parametrize(
    "words",
    [
        "pgqueue jobs cancel",
        "pgqueue jobs cancel 1 --state 1",
        "pgqueue jobs list 1x",
        "pgqueue jobs list --limit 0",
        "pgqueue jobs list --older-than 1y",
        "pgqueue jobs list --header 1",
        "pgqueue jobs explain 987",
        "pgqueue jobs move 1",
        "pgqueue jobs move 1 --to-queue 1",
        "pgqueue queues limit default 0",
        "pgqueue limits set 1",
        "pgqueue limits clear 1",
        "pgqueue schedules list 1",
        "pgqueue schedules run 1",
        "pgqueue status --timeout 0",
        "pgqueue audit --database 1",
        "runworker --backend 1",
        "runworker --pool 1",
        "runworker --queue-name ,",
        "runworker --health-port 1x",
        "runworker --exclude-queues *",
    ],
)
def test_errors_are_english(words: str, db: None) -> None:
    with pytest.raises(CommandError) as caught:
        call_command(*words.split(), stdout=StringIO())
    assert_english(str(caught.value))


def test_job_history_is_english(night: None) -> None:
    out = StringIO()
    call_command("pgqueue", "jobs", "explain", str(Job.objects.get(state="failed").pk), stdout=out)
    assert_english(out.getvalue())


def test_json_is_the_same_in_every_language(night: None) -> None:
    def said(*words: str) -> Any:
        out = StringIO()
        with suppress(CommandError):
            call_command(*words, "--json", stdout=out)
        return json.loads(out.getvalue())

    assert said("pgqueue", "status", "--timeout", "60")["problems"][0]["cure"].startswith("start a worker: ")
    assert [each["text"] for each in said("pgqueue", "audit")["invariants"]] == [
        each.text for each in INVARIANTS
    ]
    assert [each["words"] for each in said("pgqueue", "schedules", "list")] == [
        "",
        "at 03:00 every day, UTC time",
    ]
    assert said("pgqueue", "jobs", "explain", str(Job.objects.get(state="failed").pk))["summary"][0].isascii()


def test_the_line_for_monitoring_begins_with_its_word_in_every_language(night: None) -> None:
    out = StringIO()
    with pytest.raises(SystemExit) as end:
        call_command("pgqueue", "health", "--timeout", "60", stdout=out)
    assert (end.value.code, out.getvalue()[:10]) == (2, "CRITICAL: ")


def test_checks_are_english(settings: Any) -> None:
    ours = {"BACKEND": "django_pgqueue.backend.PgQueueBackend", "QUEUES": ["1"]}
    options = {"LEASE": timedelta(seconds=1), "KEEP_DONE": {"2": timedelta(0)}}
    settings.TASKS = {"default": {**ours, "OPTIONS": options}, "other": ours}
    settings.DEBUG = True
    server = Deployed(
        settings={"fsync": "off", "statement_timeout": "1"},
        role="1",
        is_superuser=True,
        is_remote=False,
        is_read_only=True,
        unvacuumed=["1"],
    )
    found = [*check_queue(), *check_deployment(), *_check_settings("1", server)]
    ids = sorted(message.id.partition(".")[2] for message in found)
    assert ids == ["E003", "W011", "W012", "W015", "W016", "W017", "W018", "W019", "W020"]
    for message in found:
        assert_english(f"{message.msg} {message.hint}")


def test_operation_results_are_english(db: None) -> None:
    assert str(operations.retry(new_job())) == "the job is ready"
    assert str(operations.cancel_many(Job.objects.all())) == "1 job changed (1 cancelled)"


@task
def get_active_language() -> str:
    return translation.get_language()


def test_worker_runs_jobs_in_the_project_language(transactional_db: None) -> None:
    result = get_active_language.enqueue()
    call_command("runworker", "--batch", verbosity=0)
    result.refresh()
    assert result.return_value == "de"
