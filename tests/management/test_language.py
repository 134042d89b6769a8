"""What commands say to people can be translated, all of it; what people type and programs read stays as it is.

Everything translated comes back in wide letters, and so does what these tests name: other letters are not translated.
"""

from __future__ import annotations

import json
import re
from argparse import ArgumentParser, _SubParsersAction
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from io import StringIO
from typing import Any

import pytest
from django.core.management import BaseCommand, CommandError, call_command, find_commands, load_command_class
from django.db.models.functions import Now
from django.utils import translation
from django.utils.translation import trans_real

from django_pgqueue import operations
from django_pgqueue.checks import Deployed, _check_settings, check_deployment, check_queue
from django_pgqueue.constants import State
from django_pgqueue.models import Failure, Job, Rejection, Schedule, Worker
from django_pgqueue.monitoring import overview
from django_pgqueue.monitoring.audit import INVARIANTS
from django_pgqueue.monitoring.health import Snapshot
from tests.support.languages import PACKAGE, Wide, wide
from tests.support.tools import new_job, new_jobs

COMMANDS = sorted(find_commands(str(PACKAGE / "management")))
FLAG = re.compile(r"(?<![\w-])--?[a-z][\w-]*")
WORD = re.compile(r"[A-Za-z](?:[\w.-]*\w)?")
WIDE = re.compile("[ａ-ｚ]")
# What people give to flags, and read again in a list.
STATES = set(State.values)
QUEUES = {"default", "receipts", "reports"}  # of the settings


@pytest.fixture
def wide_letters(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Let everything be translated into wide letters, in every thread that speaks German."""
    monkeypatch.setitem(trans_real._translations, "de", Wide())
    with translation.override("de"):
        yield


def untranslated(text: str) -> set[str]:
    """Return the words in other letters, but flags."""
    return set(WORD.findall(FLAG.sub("", text)))


def parsers(parser: ArgumentParser) -> dict[str, ArgumentParser]:
    """Return the parser of a command under no word, and those of its words."""
    found = {"": parser}
    for action in parser._actions:
        if isinstance(action, _SubParsersAction):
            found |= action.choices
    return found


def helped(parser: ArgumentParser) -> set[str]:
    """Return the lines of a parser's help, but for the usage, which is made of names."""
    parser.usage = ""
    return {" ".join(line.split()) for line in parser.format_help().splitlines()}


@pytest.mark.parametrize("name", COMMANDS)
def test_all_help_is_translated_but_names(
    name: str, wide_letters: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "10000")  # a line for each option
    bare = BaseCommand().create_parser("manage.py", name)
    bare.add_argument("positional")
    said_by_django = helped(bare)
    own = parsers(load_command_class("django_pgqueue", name).create_parser("manage.py", name))
    for parser in own.values():
        lines = helped(parser) - said_by_django
        assert any(WIDE.search(line) for line in lines)
        names = {word for line in lines for word in untranslated(line) if not word.isupper()}
        assert names <= {*own, *STATES, "threads", "processes", "none"}


@pytest.fixture
def night(transactional_db: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Write rows of all that the commands list, named in wide letters."""
    mails, anna, task = wide("mails"), wide("anna"), wide("shop.tasks.send")
    for name, ago in (("alive", 0), ("gone", 9)):
        Worker.objects.create(
            id=wide(name),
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
    new_job(queue=wide("news"), task=task, state="scheduled", run_after=Now() + timedelta(days=300))
    new_job(queue=wide("news"), task=task, state="blocked", limit_key=wide("key"), limit_concurrency=1)
    new_job(task=task, state="running", lease_until=Now(), cancel_requested_at=Now(), generation=1)
    operations.pause(wide("letters"), until=timedelta(hours=1), by=anna)
    operations.set_limit(wide("other"), concurrency=2, by=anna)
    failed = Job.objects.get(pk=new_job(task=task, state="failed"))
    Failure.objects.bulk_create(
        Failure(job=failed, generation=1, kind="error", task=task, exception_class=wide("Gone"))
        for _ in range(70)
    )
    Rejection.objects.create(
        job_id=987,
        generation=1,
        current_generation=2,
        worker=wide("gone"),
        action="complete",
        verdict="superseded",
    )
    for name, more in (("nightly", {"enabled": False}), ("broken", {"rule": "61 * * * *", "error": "!"})):
        given = {"task": task, "rule": "0 3 * * *", "time_zone": "UTC", "last_slot": Now(), **more}
        Schedule.objects.create(name=wide(name), **given)
    held = Snapshot(holder="session", name="42", since=None, transactions=7, is_all_seen=False)
    monkeypatch.setattr(overview, "_snapshot", lambda using: held)


@pytest.mark.parametrize(
    ("words", "known"),
    [
        ("pgqueue_status --timeout 60", {"manage.py", "runworker"}),
        ("pgqueue_health --timeout 60", {"CRITICAL"}),
        ("pgqueue_jobs list", STATES),
        ("pgqueue_jobs cancel --all --dry-run", {"cancel", *STATES}),
        ("pgqueue_jobs cancel --all", set()),
        ("pgqueue_limits list", set()),
        ("pgqueue_queues list", set()),
        ("pgqueue_schedules", {"UTC"}),
        ("pgqueue_workers list", set()),
        ("pgqueue_prune --dry-run", STATES),
        ("pgqueue_prune", set()),
        ("pgqueue_audit", set()),
    ],
)
def test_all_output_is_translated_but_what_has_a_name(
    words: str, known: set[str], night: None, wide_letters: None
) -> None:
    out = StringIO()
    with suppress(CommandError, SystemExit):
        call_command(*words.split(), stdout=out)
    assert WIDE.search(out.getvalue())
    assert untranslated(out.getvalue()) <= known | QUEUES


@pytest.mark.parametrize(
    ("words", "known"),
    [
        ("pgqueue_jobs cancel", STATES),
        ("pgqueue_jobs cancel 1 --state 1", STATES),
        ("pgqueue_jobs list 1x", {"x"}),
        ("pgqueue_jobs list --limit 0", set()),
        ("pgqueue_jobs list --older-than 1y", {"y"}),
        ("pgqueue_jobs list --header 1", set()),
        ("pgqueue_jobs explain 987", set()),
        ("pgqueue_jobs move 1", set()),
        ("pgqueue_jobs move 1 --to-queue 1", QUEUES),
        ("pgqueue_queues limit default 0", {"N"}),
        ("pgqueue_limits set 1", set()),
        ("pgqueue_limits clear 1", set()),
        ("pgqueue_schedules 1", set()),
        ("pgqueue_schedules 1 --sync", set()),
        ("pgqueue_status --timeout 0", set()),
        ("pgqueue_audit --database 1", {"default", "other"}),
        ("runworker --backend 1", {"default"}),
        ("runworker --pool 1", set()),
        ("runworker --queue-name ,", set()),
        ("runworker --health-port 1x", {"x"}),
        ("runworker --exclude-queues *", set()),
    ],
)
def test_errors_are_translated(words: str, known: set[str], db: None, wide_letters: None) -> None:
    with pytest.raises(CommandError) as caught:
        call_command(*words.split(), stdout=StringIO())
    assert WIDE.search(str(caught.value))
    assert untranslated(str(caught.value)) <= known


def test_what_happened_to_a_job_is_translated(night: None, wide_letters: None) -> None:
    out = StringIO()
    call_command("pgqueue_jobs", "explain", str(Job.objects.get(state="failed").pk), stdout=out)
    assert WIDE.search(out.getvalue())
    assert untranslated(out.getvalue()) <= {"failed", "UTC"}


def test_json_is_the_same_in_every_language(night: None, wide_letters: None) -> None:
    def said(*words: str) -> Any:
        out = StringIO()
        with suppress(CommandError):
            call_command(*words, "--json", stdout=out)
        return json.loads(out.getvalue())

    assert said("pgqueue_status", "--timeout", "60")["problems"][0]["cure"].startswith("start a worker: ")
    assert [each["text"] for each in said("pgqueue_audit")["invariants"]] == [
        each.text for each in INVARIANTS
    ]
    assert [each["words"] for each in said("pgqueue_schedules")] == ["", "at 03:00 every day, UTC time"]
    assert said("pgqueue_jobs", "explain", str(Job.objects.get(state="failed").pk))["summary"][0].isascii()


def test_the_line_for_monitoring_begins_with_its_word_in_every_language(
    night: None, wide_letters: None
) -> None:
    out = StringIO()
    with pytest.raises(SystemExit) as end:
        call_command("pgqueue_health", "--timeout", "60", stdout=out)
    assert (end.value.code, out.getvalue()[:10]) == (2, "CRITICAL: ")


def test_checks_are_translated(wide_letters: None, settings: Any) -> None:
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
    names = {"default", "other", "fsync", "statement_timeout", "default_transaction_read_only", "ms", "s"}
    for message in found:
        assert WIDE.search(message.msg) and WIDE.search(message.hint)
        words = untranslated(f"{message.msg} {message.hint}")
        assert {word for word in words if not word.isupper()} <= names  # SQL is in capitals
