"""`pgqueue queues`: how queues stand, and what they are told."""

from __future__ import annotations

import json
from io import StringIO

import pytest
from django.core.management import call_command
from django.core.management.base import CommandError

from django_pgqueue import operations
from tests.support.tools import new_job, new_jobs

pytestmark = pytest.mark.django_db(transaction=True)


def run(*words: str) -> str:
    out = StringIO()
    call_command("pgqueue", "queues", *words, stdout=out)
    return out.getvalue()


def test_queues_are_paused_resumed_and_limited() -> None:
    new_jobs(2, queue="emails")
    new_job(queue="reports", state="scheduled")
    said = run("pause", "emails", "reports", "--until", "2h", "--by", "anna").splitlines()
    assert [line.split()[:5] for line in said[1:]] == [
        ["2", "0", "0", "0", "emails"],
        ["0", "0", "1", "0", "reports"],
    ]
    assert all("paused by anna since" in line and "until" in line for line in said[1:])
    assert "paused" not in run("resume", "reports")
    assert run("limit", "reports", "3").splitlines()[1].split() == ["0", "0", "1", "0", "3", "reports"]
    found = {each["name"]: each for each in json.loads(run("list", "--json"))}
    assert (found["emails"]["is_paused"], found["emails"]["ready"]) == (True, 2)
    assert (found["reports"]["is_paused"], found["reports"]["concurrency"]) == (False, 3)
    assert run("limit", "reports", "none").splitlines()[1].split() == ["0", "0", "1", "0", "reports"]


def test_a_name_that_nothing_uses_and_a_pause_of_every_queue_are_pointed_out() -> None:
    assert "emials: no backend in TASKS lists this queue, and it has no jobs" in run("pause", "emials")
    run("pause", "*")
    assert "default: still paused with every queue" in run("resume", "default")
    assert operations.queue_status(["default"])[0].is_paused


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["pause", "mail*"], "no wildcards"),
        (["pause", "emails", "--until", "soon"], "--until must be a time"),
        (["limit", "emails", "0"], "N must be between 1 and"),
        (["limit", "*", "2"], "for one queue"),
    ],
)
def test_wrong_usage_is_one_line_and_exit_code_2(words: list[str], said: str) -> None:
    with pytest.raises(CommandError, match=said.replace("*", r"\*")) as caught:
        run(*words)
    assert caught.value.returncode == 2
