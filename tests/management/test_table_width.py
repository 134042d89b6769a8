"""Tests that the list commands fit a terminal with 100 columns."""

from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import call_command
from django.utils import timezone

from django_pgqueue import operations
from tests.support.tools import new_job


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("jobs list", "send_mail"),
        ("jobs list --payload", "x" * 90),
        ("jobs cancel --all --dry-run", str(2**63 - 1)),
        ("queues list", "paused"),
        ("limits list", "k" * 40),
    ],
)
def test_list_with_long_names_fits_100_columns(command: str, expected: str) -> None:
    names = {"task": f"{'package.' * 20}send_mail", "queue": "q" * 100}
    new_job(id=2**63 - 1, state="scheduled", run_after=timezone.now() + timedelta(days=1), **names)
    new_job(state="blocked", limit_key="k" * 200, payload={"args": ["x" * 500], "kwargs": {}}, **names)
    operations.pause_queue(names["queue"], until=timedelta(hours=1), by="an-operator")
    out = StringIO()
    call_command("pgqueue", *command.split(), stdout=out)
    assert expected in out.getvalue()
    assert max(map(len, out.getvalue().splitlines())) <= 100
