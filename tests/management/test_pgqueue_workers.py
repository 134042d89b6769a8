"""`pgqueue workers`: which are there, and how they are asked to drain."""

from __future__ import annotations

import json
from io import StringIO

import pytest
from django.core.management import call_command
from django.core.management.base import CommandError

from django_pgqueue.models import Worker

pytestmark = pytest.mark.django_db(transaction=True)


def run(*words: str) -> str:
    out = StringIO()
    call_command("pgqueue", "workers", *words, stdout=out)
    return out.getvalue()


def test_workers_are_listed_and_asked_to_drain_and_an_unknown_one_is_exit_code_1() -> None:
    for name in ("box:1", "box:2"):
        Worker.objects.create(id=name, host="box", pid=1, concurrency=4, queues=["*"], excluded=["slow"])
    assert "box:1: asked to drain: no new jobs from the next heartbeat on" in run(
        "drain", "box:1", "--by", "anna"
    )
    assert Worker.objects.get(pk="box:1").drain_requested_by == "anna"
    first, second = sorted(run("list").splitlines()[1:], reverse=True)
    assert first.startswith("alive, asked to drain") and second.split()[:4] == ["alive", "0", "of", "4"]
    assert "* but slow" in first
    assert {each["id"] for each in json.loads(run("list", "--json"))} == {"box:1", "box:2"}
    with pytest.raises(CommandError, match="there is no worker 'gone'") as caught:
        run("drain", "gone", "box:2")
    assert caught.value.returncode == 1
    assert Worker.objects.filter(drain_requested_at=None).count() == 0
