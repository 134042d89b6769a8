"""Tests for `pgqueue queues`."""

from __future__ import annotations

import json
from io import StringIO

import pytest
from django.core.management import call_command
from django.core.management.base import CommandError

from django_pgqueue import operations
from tests.support.tools import new_job, new_jobs

pytestmark = pytest.mark.django_db(transaction=True)


def run_command(*args: str) -> str:
    out = StringIO()
    call_command("pgqueue", "queues", *args, stdout=out)
    return out.getvalue()


def test_queue_can_be_paused_resumed_and_limited() -> None:
    new_jobs(2, queue="emails")
    new_job(queue="reports", state="scheduled")
    output = run_command("pause", "emails", "reports", "--until", "2h", "--by", "anna").splitlines()
    assert [line.split()[:5] for line in output[1:]] == [
        ["2", "0", "0", "0", "emails"],
        ["0", "0", "1", "0", "reports"],
    ]
    assert all("paused by anna since" in line and "until" in line for line in output[1:])
    assert "paused" not in run_command("resume", "reports")
    assert run_command("limit", "reports", "3").splitlines()[1].split() == [
        "0",
        "0",
        "1",
        "0",
        "3",
        "reports",
    ]
    data = {item["name"]: item for item in json.loads(run_command("list", "--json"))}
    assert (data["emails"]["is_paused"], data["emails"]["ready"]) == (True, 2)
    assert (data["reports"]["is_paused"], data["reports"]["concurrency"]) == (False, 3)
    assert run_command("limit", "reports", "none").splitlines()[1].split() == ["0", "0", "1", "0", "reports"]


def test_unknown_queue_and_global_pause_print_warnings() -> None:
    assert "Queue 'emials' is not configured in TASKS and has no jobs." in run_command("pause", "emials")
    run_command("pause", "*")
    assert "Queue 'default' is still paused because all queues are paused." in run_command(
        "resume", "default"
    )
    assert operations.queue_status(["default"])[0].is_paused


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["pause", "mail*"], "no wildcards"),
        (["pause", "emails", "--until", "soon"], "--until must be a duration"),
        (["limit", "emails", "0"], "N must be between 1 and"),
        (["limit", "*", "2"], "for one queue"),
    ],
)
def test_invalid_argument_is_usage_error(args: list[str], message: str) -> None:
    with pytest.raises(CommandError, match=message.replace("*", r"\*")) as excinfo:
        run_command(*args)
    assert excinfo.value.returncode == 2
