"""`pgqueue schedules`: how schedules stand, and what they are told."""

from __future__ import annotations

import json
from io import StringIO
from typing import Any

import pytest
from django.core.management import call_command
from django.core.management.base import CommandError

from django_pgqueue import Cron, task
from django_pgqueue.models import Event, Job, Schedule
from django_pgqueue.tasks import schedules

pytestmark = pytest.mark.django_db(transaction=True)


@task
def clean() -> None: ...


@task(unique_key="only")
def only() -> None: ...


@pytest.fixture
def weekly(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the code have this schedule and no other."""
    monkeypatch.setattr(schedules, "_DECLARED", {})
    schedules.note_declared(clean, (Cron("0 4 * * SUN", name="weekly"),))


def run(*words: str) -> str:
    out = StringIO()
    call_command("pgqueue", "schedules", *words, stdout=out)
    return out.getvalue()


def add(name: str = "nightly", **columns: Any) -> Schedule:
    return Schedule.objects.create(
        **{
            "name": name,
            "task": f"{__name__}.clean",
            "rule": "0 3 * * *",
            "time_zone": "Europe/Berlin",
            **columns,
        }
    )


def test_the_list_has_the_rule_in_words_and_the_next_occurrences_on_its_own_clocks() -> None:
    add(last_run_at="2026-07-01T01:00Z", error="the\nreason")
    add("broken", rule="61 * * * *")
    broken, problem, nightly, words, last, occurrences, error = (
        line.strip() for line in run("list").splitlines()
    )
    assert (broken, nightly, words) == (
        "broken: enabled",
        "nightly: enabled",
        "at 03:00 every day, Europe/Berlin time",
    )
    assert "the minute must be 0 to 59" in problem
    assert last == "last run: 2026-07-01 03:00:00+02:00"
    assert occurrences.startswith("next runs: ")
    assert occurrences.count(" 03:00:00+0") == 5
    assert error == r"error: the\nreason"


def test_programs_get_the_list_as_json() -> None:
    add()
    add("other", enabled=False)
    (found,) = json.loads(run("list", "nightly", "--json"))
    assert (found["name"], found["enabled"], found["rule"], len(found["occurrences"])) == (
        "nightly",
        True,
        "0 3 * * *",
        5,
    )
    assert "arguments" not in found
    assert len(json.loads(run("list", "--json"))) == 2


def test_a_schedule_is_disabled_enabled_and_run() -> None:
    add()
    assert run("disable", "nightly").splitlines()[0] == "nightly: disabled"
    assert run("run", "nightly", "--by", "anna") == f"job {Job.objects.get().pk} is enqueued\n"
    assert Event.objects.get().actor == "anna"
    assert "last job: " in run("list", "nightly")
    assert run("enable", "nightly").splitlines()[0] == "nightly: enabled"
    add("only", task=f"{__name__}.only")
    run("run", "only")
    assert "holds its unique key already" in run("run", "only")


def test_the_end_of_a_name_is_enough_where_it_is_one_schedules() -> None:
    """Those of the code have the path of their task."""
    add("shop.tasks.clean_up")
    assert run("list", "clean_up").startswith("shop.tasks.clean_up: enabled")
    assert run("run", "tasks.clean_up").endswith("is enqueued\n")
    add("blog.tasks.clean_up")
    with pytest.raises(CommandError, match="there is no schedule 'clean_up'"):
        run("run", "clean_up")
    add("clean_up")
    assert run("disable", "clean_up").startswith("clean_up: disabled")


def test_the_schedules_of_the_code_are_written(weekly: None) -> None:
    assert "There are no schedules" in run("list")
    assert "weekly" in run("sync")
    assert Schedule.objects.get(name="weekly").rule == "0 4 * * SUN"
    assert run("sync") == "nothing has changed\n"


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        (["list", "unheard"], 2, "there is no schedule 'unheard': .* lists them"),
        (["run", "nul\x00"], 2, "there is no schedule"),
        (["run", ""], 2, "there is no schedule"),
        (["run", "gone"], 1, "'gone' can make no job"),
    ],
)
def test_what_cannot_be_done_is_one_line(words: list[str], code: int, said: str) -> None:
    add()
    add("gone", task=f"{__name__}.gone")
    with pytest.raises(CommandError, match=said) as caught:
        run(*words)
    assert caught.value.returncode == code
    assert not Job.objects.exists()


def test_a_schedule_of_the_code_with_the_name_of_another_is_refused(weekly: None) -> None:
    add("weekly")
    with pytest.raises(CommandError, match="have the names of others") as caught:
        run("sync")
    assert caught.value.returncode == 1
