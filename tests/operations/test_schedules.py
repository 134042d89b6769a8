"""Schedules as people and code look at them, run them, stop them and let them go on."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from django.db import connection
from django.utils import timezone

from django_pgqueue import operations, task
from django_pgqueue.constants import MAX_ACTOR
from django_pgqueue.models import Event, Job, Schedule
from django_pgqueue.policies.schedules import Scheduler
from tests.worker.batches import run_worker

pytestmark = pytest.mark.django_db(transaction=True)


@task
def clean(what: str = "all") -> str:
    return what


@task(unique_key="only")
def only() -> None: ...


HERE = f"{__name__}.clean"


def add(name: str = "nightly", **columns: Any) -> Schedule:
    return Schedule.objects.create(**{"name": name, "task": HERE, "rule": "0 3 * * *", **columns})


def status(name: str = "nightly") -> operations.ScheduleStatus:
    (found,) = operations.schedule_status([name])
    return found


def test_a_schedule_says_its_rule_in_words_and_its_next_occurrences() -> None:
    add(time_zone="Europe/Berlin")
    found = status()
    assert found.description == "at 03:00 every day, Europe/Berlin time"
    assert len(found.occurrences) == 5
    assert {occurrence.astimezone(found.zone).hour for occurrence in found.occurrences} == {3}
    assert found.at < found.occurrences[0] <= found.at + timedelta(hours=25)
    assert not (found.is_from_code or found.is_removed_from_code or found.is_overdue or found.problem)
    assert len(operations.schedule_status(occurrences=2)[0].occurrences) == 2
    assert operations.schedule_status(["unheard"]) == []


def test_an_overdue_schedule_waits_for_its_occurrence_and_keeps_its_cadence() -> None:
    Scheduler(using="default").run_once()
    first = datetime.now(UTC).replace(microsecond=0) - timedelta(minutes=100, seconds=5)
    add(rule="every 10 minutes", next_run_at=first if timezone.now().tzinfo else timezone.make_naive(first))
    found = status()
    assert found.is_overdue
    assert [occurrence - first for occurrence in found.occurrences[:3]] == [
        timedelta(minutes=each) for each in (0, 110, 120)
    ]


def test_a_disabled_schedule_has_no_next_occurrences_and_a_broken_rule_says_why() -> None:
    add(enabled=False)
    assert status().occurrences == ()
    add("broken", rule="61 * * * *", time_zone="Europe/Berlin")
    found = status("broken")
    assert "the minute must be 0 to 59" in found.problem
    assert (found.description, found.occurrences) == ("", ())


def test_a_job_now_leaves_the_occurrences_alone_and_says_who_asked_for_it() -> None:
    schedule = add(arguments={"args": [], "kwargs": {"what": "half"}})
    Scheduler(using="default").run_once()
    before = Schedule.objects.values().get()
    result = operations.run_schedule("nightly", by="anna" * 100)
    job = Job.objects.get()
    assert job.headers == {"schedule": "nightly"}
    assert Schedule.objects.values().get() == {**before, "last_job_id": job.pk}
    event = Event.objects.get()
    assert (event.job_id, event.kind, event.actor[:4]) == (job.pk, "run_now", "anna")
    assert len(event.actor) <= MAX_ACTOR
    assert status().last_job_state == "ready"
    run_worker()
    result.refresh()
    assert result.return_value == "half"
    schedule.refresh_from_db()
    assert status().last_job_state == "done"


def test_a_job_that_holds_the_unique_key_stands_for_one_now() -> None:
    add(task=f"{__name__}.only")
    first, second = operations.run_schedule("nightly"), operations.run_schedule("nightly", "anna")
    assert (first.id, first.existing, second.existing) == (second.id, False, True)
    assert Event.objects.count() == 1


def test_a_job_now_of_a_task_whose_backend_has_another_database_has_a_result_too(
    settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else the caller sees an error, though the job is made, and makes another."""
    own = settings.TASKS["default"]
    far = {**own, "OPTIONS": {**own.get("OPTIONS", {}), "DATABASE": "other"}}
    settings.TASKS = {"default": own, "far": far}
    monkeypatch.setitem(globals(), "distant", clean.using(backend="far"))
    add(task=f"{__name__}.distant")
    result = operations.run_schedule("nightly")
    assert result.id == str(Job.objects.get().pk)


@pytest.mark.parametrize(
    ("columns", "said"),
    [
        ({"task": f"{__name__}.gone"}, "cannot enqueue a job: .*gone"),
        ({"arguments": {"kwargs": {"which": 1}}}, "got an unexpected keyword argument 'which'"),
        ({"queue": "unheard"}, "Queue 'unheard' is not valid"),
    ],
)
def test_a_schedule_that_can_make_no_job_says_why(columns: dict[str, Any], said: str) -> None:
    add(**columns)
    with pytest.raises(ValueError, match=said):
        operations.run_schedule("nightly")
    assert not Job.objects.exists()


def test_a_schedule_that_is_enabled_again_fires_nothing_early() -> None:
    """Report 83."""
    add()
    Scheduler(using="default").run_once()
    assert not operations.disable_schedule("nightly").schedule.enabled
    Schedule.objects.update(next_run_at="2026-01-01T03:00Z", error="the reason")
    found = operations.enable_schedule("nightly")
    assert (found.schedule.enabled, found.schedule.next_run_at, found.schedule.error) == (True, None, "")
    Scheduler(using="default").run_once()
    assert not Job.objects.exists()


def test_an_occurrence_that_is_due_is_not_lost_by_enabling_what_is_enabled() -> None:
    add(next_run_at="2026-01-01T03:00Z")
    assert operations.enable_schedule("nightly").is_overdue


@pytest.mark.parametrize("name", ["unheard", "nul\x00", "", None])
def test_a_name_that_no_schedule_has_is_refused(name: Any) -> None:
    for tell in (operations.run_schedule, operations.enable_schedule, operations.disable_schedule):
        with pytest.raises(ValueError, match="There is no schedule"):
            tell(name)


def test_times_are_the_same_instants_without_time_zones(settings: Any) -> None:
    """Report 89. The clocks of New York show 01:30 twice on that day."""
    second = datetime(2026, 11, 1, 6, 30, tzinfo=UTC)
    add(rule="every day", next_run_at=second, last_run_at=second - timedelta(hours=1), enabled=True)
    settings.TIME_ZONE, settings.USE_TZ = "America/New_York", False
    connection.close()
    found = status()
    assert (found.occurrences[0], found.last_run_at) == (second, second - timedelta(hours=1))
    connection.close()
