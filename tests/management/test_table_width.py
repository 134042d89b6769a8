"""Tests that the list commands print IDs and names in full, so that they can be copied."""

from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import call_command
from django.utils import timezone

from django_pgqueue import operations
from django_pgqueue.models import Worker
from tests.support.tools import new_job

pytestmark = pytest.mark.django_db
TASK = f"{'package.' * 20}send_mail"


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("jobs list", TASK),
        ("jobs list --payload", "x" * 500),
        ("jobs cancel --all --dry-run", str(2**63 - 1)),
        ("queues list", f"{'q' * 100}  paused"),
        ("limits list", "k" * 200),
    ],
    ids=lambda value: value[:20],
)
def test_list_prints_long_names_in_full(command: str, expected: str) -> None:
    names = {"task": TASK, "queue": "q" * 100}
    new_job(id=2**63 - 1, state="scheduled", run_after=timezone.now() + timedelta(days=1), **names)
    new_job(state="blocked", limit_key="k" * 200, payload={"args": ["x" * 500], "kwargs": {}}, **names)
    operations.pause_queue(names["queue"], until=timedelta(hours=1), by="an-operator")
    out = StringIO()
    call_command("pgqueue", *command.split(), stdout=out)
    assert expected in out.getvalue()


def test_worker_list_has_one_line_per_worker_in_a_pipe(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("COLUMNS", raising=False)
    out = StringIO()
    monkeypatch.setattr("sys.__stdout__", out)
    Worker.objects.create(id="w" * 60, host="h", pid=1, concurrency=4, queues=["emails"])
    call_command("pgqueue", "workers", "list", stdout=out)
    _heading, _header, row = out.getvalue().splitlines()
    assert row.startswith("w" * 60) and row.endswith("emails")
