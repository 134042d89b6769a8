"""Tests for `pgqueue queues`."""

import re
from io import StringIO

import pytest
from django.core.management import call_command
from django.core.management.base import CommandError
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_pgqueue import operations
from django_pgqueue.models import Queue
from tests.support.jobs import new_job, new_jobs

pytestmark = pytest.mark.django_db(transaction=True)


def run_command(*args: str) -> str:
    out = StringIO()
    call_command("pgqueue", "queues", *args, stdout=out)
    return out.getvalue()


def test_queue_can_be_paused_and_resumed() -> None:
    new_jobs(2, queue="emails")
    new_job(queue="reports", state="scheduled")
    output = run_command("pause", "emails", "reports", "--until", "2h", "--by", "anna").splitlines()
    assert [line.split()[:5] for line in output[1:] if "paused" in line] == [
        ["2", "0", "0", "0", "emails"],
        ["0", "0", "1", "0", "reports"],
    ]
    assert (
        len(
            re.findall(
                r"paused: by anna, .*? ago, for another (?:2 h 0|1 h 59) min",
                " ".join(" ".join(output).split()),
            )
        )
        == 2
    )
    assert "paused" not in run_command("resume", "reports")
    assert [queue.is_paused for queue in operations.queue_status(["emails", "reports"])] == [True, False]


@pytest.mark.parametrize("args", ["pause emails emials", "resume emials"])
def test_unknown_queue_requires_force(args: str) -> None:
    new_job(queue="emails")
    with pytest.raises(
        CommandError, match=r"'emials' is not configured.*Did you mean 'emails'.*--force"
    ) as excinfo:
        run_command(*args.split())
    assert excinfo.value.returncode == 2 and not Queue.objects.exists()
    run_command(*args.split(), "--force")
    assert Queue.objects.filter(name="emials").exists()


def test_queue_that_was_paused_with_force_can_be_resumed_without_it() -> None:
    run_command("pause", "future", "--force")
    assert "paused" not in run_command("resume", "future")


@pytest.mark.parametrize(
    ("until", "message"),
    [
        ("2020-01-31", "must be in the future"),
        ("20200131 10:30", "must be in the future"),
        ("2020W054", "must be in the future"),
        ("0s", "must be in the future"),
        ("30", "30 has no unit"),
        ("2100-01-31 10.30", "the time as HH:MM"),
        ("31.01.2100", "the date as YYYY-MM-DD"),
        ("18:00", "the date as YYYY-MM-DD"),
        ("2100-02-31", "must be a valid date and time"),
    ],
)
def test_invalid_or_past_end_keeps_the_pause(until, message):
    operations.pause_queue("default")
    with pytest.raises(CommandError, match=message):
        run_command("pause", "default", "--until", until)
    (status,) = operations.queue_status(["default"])
    assert (status.is_paused, status.resume_at) == (True, None)


def test_resume_warns_about_global_pause() -> None:
    assert run_command("pause", "*").splitlines()[1].split()[:2] == ["*", "paused:"]
    assert "Queue 'default' is still paused because all queues are paused." in run_command(
        "resume", "default"
    )
    assert operations.queue_status(["default"])[0].is_paused


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["pause", "mail*"], "no wildcards"),
        (["pause", "emails", "--until", "soon"], "--until must be a duration"),
        (["pause", "emails", "--until", "2030-02-31T08:00"], "--until must be a valid date and time"),
    ],
)
def test_invalid_argument_is_usage_error(args: list[str], message: str) -> None:
    with pytest.raises(CommandError, match=message.replace("*", r"\*")) as excinfo:
        run_command(*args)
    assert excinfo.value.returncode == 2


def test_forced_pause_is_saved_before_any_job_is_read() -> None:
    with CaptureQueriesContext(connection) as queries:
        call_command("pgqueue", "queues", "pause", "default", "--force", stdout=StringIO())
    statements = [query["sql"] for query in queries]
    saved_at = next(i for i, sql in enumerate(statements) if "INSERT INTO" in sql and "pgqueue_queue" in sql)
    assert not any("django_pgqueue_job" in sql for sql in statements[:saved_at])


def test_pause_without_a_time_says_that_it_has_replaced_one() -> None:
    assert "was paused until" not in run_command("pause", "default", "--until", "2h")
    assert "Queue 'default' was paused until" in run_command("pause", "default")
    assert "was paused until" not in run_command("pause", "default")
