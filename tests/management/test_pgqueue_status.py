"""`pgqueue status`: the questions of a bad night, answered on one screen."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from dataclasses import fields, replace
from datetime import datetime, timedelta
from io import StringIO
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import connections
from django.db.models.functions import Now
from django.test import override_settings
from django.utils import translation

from django_pgqueue import operations
from django_pgqueue.management.subcommands import status as status_module
from django_pgqueue.management.subcommands.status import parts, plain
from django_pgqueue.models import Failure, Job, JobStats, Rejection, Worker
from django_pgqueue.monitoring.health import Snapshot
from django_pgqueue.monitoring.overview import Overview
from django_pgqueue.monitoring.stats import BUCKETS, bucket
from tests.support.tools import new_job, new_jobs

pytestmark = pytest.mark.django_db(transaction=True)
MINUTE = timedelta(minutes=1)


def status(*words: str) -> str:
    out = StringIO()
    call_command("pgqueue", "status", *words, "--timeout", "60", stdout=out)
    return out.getvalue()


def cells(text: str, *start: str) -> list[str]:
    """Return the words of the only line that begins with these."""
    (found,) = [line.split() for line in text.splitlines() if line.split()[: len(start)] == [*start]]
    return found[len(start) :]


@pytest.fixture
def incident() -> None:
    """A queue that nobody serves, one that is paused, 70 failures of one kind, a dead worker, a job that ran twice."""
    new_jobs(3, queue="reports")
    Job.objects.update(enqueued_at=Now() - 41 * MINUTE, run_after=Now() - 41 * MINUTE)
    new_jobs(2, queue="letters")
    operations.pause_queue("letters", by="anna")
    new_job(queue="news", state="scheduled", run_after=Now() + timedelta(days=300))
    failed = Job.objects.get(pk=new_job(queue="receipts", state="failed"))
    Failure.objects.bulk_create(
        Failure(
            job=failed, generation=1, kind="error", task="shop.tasks.send", exception_class="smtplib.Gone"
        )
        for _ in range(70)
    )
    times = [0] * BUCKETS
    times[bucket(0.05)] = 100
    JobStats.objects.create(
        minute=Now(),
        queue="receipts",
        task="t",
        claimed=100,
        done=30,
        failed=70,
        wait_histogram=times,
        run_histogram=times,
    )
    for name, ago in (("alive-1", timedelta(0)), ("gone-1", 9 * MINUTE)):
        Worker.objects.create(
            id=name, host="h", pid=1, concurrency=4, queues=["receipts", "letters"], seen_at=Now() - ago
        )
    Rejection.objects.create(
        job_id=failed.pk,
        generation=1,
        current_generation=2,
        action="complete",
        verdict="superseded",
        worker="gone-1",
    )


@pytest.mark.parametrize("columns", [80, 200])
def test_the_screen_answers_what_is_asked_at_night(
    incident: None, columns: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", str(columns))
    text = status()
    assert max(map(len, text.splitlines())) <= columns
    first, worst, *_ = text.splitlines()
    assert first.endswith("3 problems")
    assert worst.startswith("critical  Queue reports: nobody serves it, no worker that is alive has")
    assert cells(text, "paused", "Queue", "letters:")[:2] == ["by", "anna,"]
    assert cells(text, "WORKERS") == ["1", "alive,", "1", "dead"]
    assert cells(text, "alive-1")[:2] == ["alive", "0/4"]
    assert cells(text, "shop.tasks.send")[0] == "70"
    assert cells(text, "OLDEST", "SNAPSHOT")
    assert "RAN TWICE" in text and "gone-1: generation 1 lost it to generation 2" in " ".join(text.split())
    assert cells(text, "QUIET", "QUEUES") == ["default"]
    if columns == 200:
        assert cells(text, "reports")[:9] == ["nobody", "serves", "it", "3", "0", "0", "0", "0", "41"]
        receipts = "idle 0 0 0 0 0 6.0 70% 38 ms, 49 ms 38 ms, 49 ms alive-1"
        assert cells(text, "receipts") == receipts.split()
        assert cells(text, "news")[:5] == ["idle", "0", "0", "0", "1"]


def test_an_empty_queue_is_a_short_screen() -> None:
    text = status()
    assert text.splitlines()[0].endswith("nothing is wrong")
    assert cells(text, "WORKERS") == ["none"]


def test_json_has_every_field_of_the_overview_by_its_name(incident: None) -> None:
    found = json.loads(status("--json"))
    assert list(found) == [field.name for field in fields(Overview)]
    assert datetime.fromisoformat(found["at"]).tzinfo is not None
    queues = {queue["name"]: queue for queue in found["queues"]}
    assert queues["reports"]["standing"] == "unserved"
    assert 41 * 60 <= queues["reports"]["status"]["waits"] < 42 * 60
    assert queues["receipts"]["hour"]["failure_rate"] == 0.7
    assert queues["letters"]["status"]["is_paused"] is True
    assert found["thresholds"]["behind_after"] == 60
    assert found["problems"][0]["level"] == "critical"


def test_numbers_are_not_localized(incident: None) -> None:
    times = [0] * BUCKETS
    times[bucket(2.0)] = 100
    JobStats.objects.create(
        minute=Now(), queue="news", task="t", claimed=100, wait_histogram=times, run_histogram=[]
    )
    with translation.override("de"):
        text = status()
    assert "1.8 s, 2.4 s" in text and " 6.0 " in text  # German has commas there


@override_settings(USE_TZ=False)
def test_a_project_without_time_zones_sees_the_same(incident: None) -> None:
    assert "3 problems" in status()
    assert datetime.fromisoformat(json.loads(status("--json"))["at"]).tzinfo is None


def test_what_a_role_may_not_see_is_unknown_and_not_none() -> None:
    found = operations.overview()
    unseen = Snapshot(holder="", name="", since=None, transactions=0, is_all_seen=False)
    assert "SNAPSHOT  unknown: needs pg_read_all_stats" in plain(parts(replace(found, snapshot=unseen)), 80)
    own = replace(unseen, holder="session", name="42 shop psql", since=found.at - MINUTE, transactions=7)
    text = plain(parts(replace(found, snapshot=own)), 200)
    assert "session 42 shop psql, for 1 min 0 s, 7 transactions; of others unknown" in text


@pytest.fixture
def between() -> Iterator[Callable[..., None]]:
    """Give a function that takes what shall happen in each pause of --watch; Ctrl-C comes after the last."""
    steps: list[Any] = []

    class Pause:
        def wait(self, seconds: float) -> None:
            if not steps:
                raise KeyboardInterrupt
            steps.pop(0)()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(status_module, "Event", Pause)
        yield lambda *given: steps.extend(given)
    assert not steps


def test_watch_goes_on_while_the_database_is_away_until_ctrl_c(
    between: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    between(lambda: monkeypatch.setitem(connections.settings["default"], "PORT", "1"), monkeypatch.undo)
    shown = status("--watch").split("nothing is wrong")
    assert len(shown) == 4  # the last answer stays while there is no other
    assert ["NO ANSWER  the database says: " in text for text in shown] == [False, True, False, False]


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--watch", "--json"], "leave out --watch"),
        (["--interval", "0"], "--interval must be a number of seconds"),
        (["--failures", "0"], "--failures must be between 1"),
    ],
)
def test_wrong_usage_is_one_line_and_exit_code_2(words: list[str], said: str) -> None:
    with pytest.raises(CommandError, match=said) as caught:
        status(*words)
    assert caught.value.returncode == 2
