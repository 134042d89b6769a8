"""Tests that the commands print IDs and names in full, so that they can be copied."""

from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import call_command
from django.utils import timezone

from django_pgqueue import operations
from django_pgqueue.models import Worker
from tests.support.jobs import new_job
from tests.support.known_tasks import define_task

pytestmark = pytest.mark.django_db
TASK = f"{'package.' * 20}send_mail"


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("jobs list", TASK),
        ("jobs list --payload", "x" * 500),
        ("jobs cancel --all --dry-run", str(2**63 - 1)),
        (f"queues pause {'q' * 100}", f"{'q' * 100}  paused"),
    ],
    ids=lambda value: value[:20],
)
def test_list_prints_long_names_in_full(command: str, expected: str, monkeypatch: pytest.MonkeyPatch) -> None:
    define_task(monkeypatch, TASK)
    names = {"task": TASK, "queue": "q" * 100}
    new_job(id=2**63 - 1, state="scheduled", run_after=timezone.now() + timedelta(days=1), **names)
    new_job(state="blocked", limit_key="k", payload={"args": ["x" * 500], "kwargs": {}}, **names)
    operations.pause_queue(names["queue"], until=timedelta(hours=1), by="an-operator")
    out = StringIO()
    call_command("pgqueue", *command.split(), stdout=out)
    assert expected in out.getvalue()


@pytest.mark.django_db(transaction=True)
def test_status_has_one_line_per_worker_in_a_pipe(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("COLUMNS", raising=False)
    out = StringIO()
    monkeypatch.setattr("sys.__stdout__", out)
    Worker.objects.create(id="w" * 60, host="h", pid=1, concurrency=4, queues=["emails"])
    call_command("pgqueue", "status", "--timeout=60", stdout=out)
    (row,) = (line for line in out.getvalue().splitlines() if line.startswith("w" * 60))
    assert row.endswith("emails")


@pytest.mark.django_db(transaction=True)
def test_status_shows_the_details_of_a_worker_in_100_columns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "100")
    Worker.objects.create(
        id="a-host-of-twenty-char-1234567-0a1b2c3d", host="box", pid=1, concurrency=8, running=8, prefetched=6,
        pool="processes", version="1.2.3", memory_mb=1900, child_memory_mb=450, max_memory_mb=500,
        queues=["*"], excluded=["slow"], drain_requested_at=timezone.now(),
    )  # fmt: skip
    call_command("pgqueue", "status", "--timeout=60", stdout=(out := StringIO()))
    assert max(map(len, out.getvalue().splitlines())) <= 100
    for text in (
        "drain requested",
        "8 running, 6 prefetched",
        "1,900 MB, largest child 450 of 500 MB (high)",
        "8 processes",
        "1.2.3",
        "* except slow",
    ):
        assert text in out.getvalue()
