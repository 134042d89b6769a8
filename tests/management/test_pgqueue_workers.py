"""Tests for `pgqueue workers`."""

from __future__ import annotations

import json
from io import StringIO

import pytest
from django.core.management import call_command
from django.core.management.base import CommandError

from django_pgqueue.models import Worker

pytestmark = pytest.mark.django_db(transaction=True)


def run_command(*args: str) -> str:
    out = StringIO()
    call_command("pgqueue", "workers", *args, stdout=out)
    return out.getvalue()


def test_drain_marks_known_workers_and_reports_unknown_ids() -> None:
    for name in ("box:1", "box:2"):
        Worker.objects.create(id=name, host="box", pid=1, concurrency=4, queues=["*"], excluded=["slow"])
    assert "box:1: drain requested. At its next heartbeat, the worker will stop claiming jobs" in run_command(
        "drain", "box:1", "--by", "anna"
    )
    assert Worker.objects.get(pk="box:1").drain_requested_by == "anna"
    text = " ".join(run_command("list").split())
    assert "box:1 drain requested 0 running" in text and "box:2 alive 0 running" in text
    assert "* except slow" in text
    assert {item["id"] for item in json.loads(run_command("list", "--json"))} == {"box:1", "box:2"}
    with pytest.raises(CommandError, match="There is no worker 'gone'") as excinfo:
        run_command("drain", "gone", "box:2")
    assert excinfo.value.returncode == 1
    assert Worker.objects.filter(drain_requested_at=None).count() == 0


@pytest.mark.essential
def test_list_shows_jobs_memory_pool_and_version_in_100_columns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "100")
    Worker.objects.create(
        id="a-host-of-twenty-char-1234567-0a1b2c3d", host="box", pid=1, concurrency=8, running=8, prefetched=6,
        pool="processes", version="1.2.3", memory_mb=1900, child_memory_mb=450, max_memory_mb=500,
    )  # fmt: skip
    status = StringIO()
    call_command("pgqueue", "status", stdout=status)
    for output in (run_command("list"), status.getvalue()):
        assert max(map(len, output.splitlines())) <= 100
        for text in (
            "8 running, 6 prefetched",
            "1,900 MB, largest child 450 of 500 MB (high)",
            "8 processes",
            "1.2.3",
        ):
            assert text in output
