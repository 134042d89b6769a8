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
    first, second = sorted(run_command("list").splitlines()[1:], reverse=True)
    assert first.startswith("alive, drain requested") and second.split()[:4] == ["alive", "0", "of", "4"]
    assert "* except slow" in first
    assert {item["id"] for item in json.loads(run_command("list", "--json"))} == {"box:1", "box:2"}
    with pytest.raises(CommandError, match="There is no worker 'gone'") as excinfo:
        run_command("drain", "gone", "box:2")
    assert excinfo.value.returncode == 1
    assert Worker.objects.filter(drain_requested_at=None).count() == 0
