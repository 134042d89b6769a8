"""Slots and their jobs: one each, whatever worker, clock or other schedule comes in between."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from threading import Event
from typing import Any

import pytest
from django.db import connection
from django.utils.module_loading import import_string

from django_pgqueue import JobContext, task
from django_pgqueue.compat import task_enqueued
from django_pgqueue.models import Job, Schedule
from django_pgqueue.policies.schedules import MAX_DUE_SCHEDULES, Scheduler
from django_pgqueue.serialization import MAX_HEADERS_BYTES
from tests.support.tools import session
from tests.worker.batches import run_worker

pytestmark = pytest.mark.django_db(transaction=True)
HOUR, DAY = timedelta(hours=1), timedelta(days=1)


@task
def nightly(what: str = "all") -> str:
    return what


@task(takes_context=True)
def occurrence_of(context: JobContext) -> str:
    assert context.scheduled_for is not None
    return context.scheduled_for.isoformat()


@task(unique_key="only")
def only() -> None: ...


@task(limit="narrow", concurrency=1)
def narrow() -> None: ...


NIGHTLY = nightly.module_path
laden = nightly.using(headers={"text": "x" * (MAX_HEADERS_BYTES - 50)})


def add(name: str = "s", **columns: Any) -> Schedule:
    return Schedule.objects.create(**{"name": name, "task": NIGHTLY, "rule": "every minute", **columns})


def fire(**given: Any) -> int:
    return Scheduler(using="default", **given).run_once()


def now() -> datetime:
    with connection.cursor() as cursor:
        cursor.execute("SELECT extract(epoch FROM clock_timestamp())::float")
        return datetime.fromtimestamp(cursor.fetchone()[0], UTC)


def occurrences() -> list[datetime]:
    headers = Job.objects.order_by("pk").values_list("headers", flat=True)
    return [datetime.fromisoformat(each["scheduled_for"]) for each in headers]


@contextmanager
def clock_moved(by: timedelta) -> Iterator[None]:
    """Let the server's clock differ for what this connection asks it."""
    with connection.cursor() as cursor:
        cursor.execute("CREATE SCHEMA moved")
        cursor.execute(
            "CREATE FUNCTION moved.statement_timestamp() RETURNS timestamptz STABLE LANGUAGE sql AS"
            f" $$ SELECT pg_catalog.statement_timestamp() + interval '{by.total_seconds()} seconds' $$"
        )
        cursor.execute("SET search_path = moved, pg_catalog, public")
        try:
            yield
        finally:
            cursor.execute("RESET search_path")
            cursor.execute("DROP SCHEMA moved CASCADE")


def test_a_new_schedule_fires_nothing_early_and_then_its_occurrence() -> None:
    schedule = add(rule="0 3 * * *", task=occurrence_of.module_path)
    assert fire() == 1
    schedule.refresh_from_db()
    assert schedule.next_run_at > now()
    assert not Job.objects.exists()
    occurrence = schedule.next_run_at - DAY
    Schedule.objects.update(next_run_at=occurrence)
    assert fire() == 1
    job = Job.objects.get()
    assert job.headers == {"schedule": "s", "scheduled_for": occurrence.isoformat()}
    schedule.refresh_from_db()
    assert (schedule.last_run_at, schedule.last_job_id) == (occurrence, job.pk)
    run_worker()
    assert Job.objects.get().result == occurrence.isoformat()


@pytest.mark.parametrize(("catch_up", "jobs"), [("none", 0), ("one", 1), ("all", 1000)])
def test_after_a_day_without_workers_catch_up_says_what_becomes_of_the_occurrences(
    catch_up: str, jobs: int
) -> None:
    """An occurrence a minute for a day is 1,441 of them: the last thousand at most. Report 83."""
    first = now() - DAY - timedelta(seconds=90)
    schedule = add(
        next_run_at=first, catch_up=catch_up, rule="every 2 minutes" if catch_up == "none" else "every minute"
    )
    assert fire() == 1
    schedule.refresh_from_db()
    found = occurrences()
    assert len(found) == jobs
    assert found == sorted({*found})
    assert all(
        (occurrence - first) % timedelta(minutes=1) == timedelta(0)
        for occurrence in [*found, schedule.next_run_at]
    )
    assert now() < schedule.next_run_at < now() + timedelta(minutes=2)
    assert fire() == 0


def test_an_occurrence_of_just_now_is_not_missed() -> None:
    """A worker that is restarted at three must not leave out the night."""
    occurrence = now() - timedelta(seconds=30)
    add(next_run_at=occurrence, catch_up="none")
    fire()
    assert occurrences() == [occurrence]


@pytest.mark.parametrize("hours", [1, -1])
def test_a_clock_that_jumps_an_hour_and_back_gives_no_occurrence_two_jobs(hours: int) -> None:
    """Forth, what it skips is caught up with; back, the hour that comes again fires nothing."""
    occurrence = now() - timedelta(seconds=10)
    add(rule="every 15 minutes", next_run_at=occurrence, catch_up="all")
    if hours < 0:
        fire()
    with clock_moved(hours * HOUR):
        fire()
        fire()
    fire()
    assert occurrences() == [
        occurrence + number * timedelta(minutes=15) for number in range(5 if hours > 0 else 1)
    ]
    assert Schedule.objects.get().next_run_at == occurrences()[-1] + timedelta(minutes=15)


def test_overlap_skip_leaves_occurrences_out_while_the_last_job_lives(
    caplog: pytest.LogCaptureFixture,
) -> None:
    schedule = add(overlap="skip", catch_up="all", next_run_at=now() - HOUR)
    fire()
    assert len(occurrences()) == 1  # of the hour that was missed too: the second would overlap the first
    Schedule.objects.update(next_run_at=now())
    with caplog.at_level(logging.INFO, "django_pgqueue"):
        assert fire() == 1
    assert len(occurrences()) == 1
    assert "the previous job has not finished" in caplog.text
    schedule.refresh_from_db()
    assert schedule.next_run_at > now()
    run_worker()
    Schedule.objects.update(next_run_at=now())
    fire()
    assert len(occurrences()) == 2


def test_an_occurrence_whose_job_is_a_duplicate_has_had_its_turn() -> None:
    """Report 86."""
    there = only.enqueue()
    schedule = add(task=only.module_path, next_run_at=now())
    assert fire() == 1
    schedule.refresh_from_db()
    assert schedule.next_run_at > now()
    assert [str(job.pk) for job in Job.objects.all()] == [there.id]
    assert schedule.last_job_id == int(there.id)


def test_an_occurrence_whose_job_is_blocked_has_had_its_turn() -> None:
    """It waits for room under its limit, and the next occurrence gets a job of its own."""
    schedule = add(task=narrow.module_path)
    moments = [now() - timedelta(seconds=2), now() - timedelta(seconds=1)]
    for occurrence in moments:
        Schedule.objects.update(next_run_at=occurrence)
        assert fire() == 1
        schedule.refresh_from_db()
        assert (schedule.last_run_at, schedule.next_run_at > now()) == (occurrence, True)
    assert [job.state for job in Job.objects.all()] == ["blocked", "blocked"]
    assert occurrences() == moments


def test_five_hundred_that_are_due_at_once_fire_in_a_few_turns() -> None:
    """Report 87."""
    occurrence = now()
    Schedule.objects.bulk_create(
        Schedule(name=f"s{number}", task=NIGHTLY, rule="every minute", next_run_at=occurrence)
        for number in range(500)
    )
    firing = Scheduler(using="default")
    assert [firing.run_once() for _ in range(6)] == [MAX_DUE_SCHEDULES] * 5 + [0]
    assert occurrences() == [occurrence] * 500
    assert firing.get_next_delay() is None


def test_after_a_long_outage_a_turn_makes_so_many_jobs_and_leaves_the_rest_to_the_next() -> None:
    """Else a hundred thousand jobs are made in one transaction, while the worker's other upkeep waits."""
    Schedule.objects.bulk_create(
        Schedule(name=name, task=NIGHTLY, rule=rule, catch_up="all", next_run_at=now() - 2 * DAY)
        for name, rule in {"a": "every minute", "b": "every hour", "c": "every minute"}.items()
    )
    firing, made = Scheduler(using="default"), []
    while firing.run_once():
        made.append(Job.objects.count())
    assert made == [1000, 2049]


@pytest.mark.parametrize(
    ("columns", "why"),
    [
        ({"rule": "0 3 31 2 *"}, "exist in the given month"),
        ({"time_zone": "Europe/Nowhere"}, "not a known time zone"),
    ],
)
def test_a_broken_schedule_disables_itself_alone_and_says_why(
    columns: dict[str, Any], why: str, caplog: pytest.LogCaptureFixture
) -> None:
    occurrence = now()
    broken = add("broken", next_run_at=occurrence, **columns)
    add("whole", next_run_at=occurrence)
    assert fire() == 1
    broken.refresh_from_db()
    assert not broken.enabled
    assert why in broken.error
    assert "Schedule broken was disabled" in caplog.text
    assert occurrences() == [occurrence]


def test_a_task_that_is_gone_is_left_to_other_workers_and_given_up_after_the_grace() -> None:
    """In a rolling deploy old and new workers know different tasks: whoever knows one fires its occurrences."""
    occurrence = now()
    schedule = add(task="tests.worker.batches.gone", next_run_at=occurrence)
    add("whole", next_run_at=occurrence)
    old = Scheduler(using="default")
    assert old.run_once() == 1
    assert old.run_once() == 0
    schedule.refresh_from_db()
    assert schedule.enabled
    assert "the schedule's task could not be imported" in schedule.error
    module = sys.modules["tests.worker.batches"]
    module.gone = nightly  # type: ignore[attr-defined]
    try:
        assert fire() == 1
    finally:
        del module.gone  # type: ignore[attr-defined]
    schedule.refresh_from_db()
    assert (schedule.error, schedule.last_run_at) == ("", occurrence)
    Schedule.objects.filter(name="s").update(next_run_at=now())
    assert fire(grace=timedelta(0)) == 0
    schedule.refresh_from_db()
    assert not schedule.enabled


def test_a_task_that_takes_other_arguments_here_is_left_to_other_workers_too() -> None:
    """As in a rolling deploy that gives a task an argument, and its schedule a value for it."""
    schedule = add(next_run_at=now(), arguments={"args": [], "kwargs": {"hwat": 1}})
    assert fire() == 0
    schedule.refresh_from_db()
    assert schedule.enabled
    assert "hwat" in schedule.error
    assert fire(grace=timedelta(0)) == 0
    schedule.refresh_from_db()
    assert not schedule.enabled


def test_one_that_is_enabled_again_has_its_whole_grace_also_from_a_worker_that_had_given_it_up() -> None:
    """The deploy that brings the task back enables the schedule while workers of the version before still run."""
    schedule = add(task="testproject.shop.tasks.gone", next_run_at=now())
    old = Scheduler(using="default", grace=timedelta(seconds=0.2))
    for _ in range(2):
        old.run_once()
        old._skip_until.clear()
        Event().wait(0.3)
    schedule.refresh_from_db()
    assert not schedule.enabled
    Schedule.objects.update(enabled=True, error="", next_run_at=now())
    old.run_once()
    schedule.refresh_from_db()
    assert schedule.enabled


def test_a_module_that_ends_the_process_ends_no_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    """As a script does without `if __name__ == "__main__"`."""
    occurrence = now()
    add("leaving", task="testproject.shop.leaving.main", next_run_at=occurrence)
    add("whole", next_run_at=occurrence)
    monkeypatch.setattr("django_pgqueue.tasks.registry.import_string", _import_or_leave)
    assert fire() == 1
    assert occurrences() == [occurrence]
    assert "SystemExit" in Schedule.objects.get(name="leaving").error


def _import_or_leave(path: str) -> Any:
    if "leaving" in path:
        sys.exit(2)
    return import_string(path)


def test_a_hundred_that_can_make_no_job_leave_the_turn_to_those_behind_them() -> None:
    """A worker with --batch stops after a turn without a job."""
    occurrence = now()
    Schedule.objects.bulk_create(
        Schedule(name=f"s{number}", task=f"{NIGHTLY}_gone", rule="every minute", next_run_at=occurrence)
        for number in range(MAX_DUE_SCHEDULES)
    )
    add("whole", next_run_at=now())
    assert fire() == 1


def test_headers_that_have_no_room_for_the_occurrence_are_a_reason_and_no_end_of_the_worker() -> None:
    schedule = add(task=f"{__name__}.laden", next_run_at=now())
    assert fire() == 0
    schedule.refresh_from_db()
    assert "headers take" in schedule.error


def test_a_job_that_is_deleted_before_anybody_is_told_of_it_ends_no_worker() -> None:
    """It may have run meanwhile, and be kept for no time."""
    Schedule.objects.bulk_create(
        Schedule(name=name, task=NIGHTLY, rule="every minute", next_run_at=now()) for name in ("a", "b")
    )
    told = []

    def delete(task_result: Any, **kwargs: Any) -> None:
        told.append(task_result.id)
        Job.objects.all().delete()

    task_enqueued.connect(delete)
    try:
        assert fire() == 2
    finally:
        task_enqueued.disconnect(delete)
    assert len(told) == 1


def test_a_schedule_whose_row_or_unique_key_somebody_holds_keeps_no_other_waiting() -> None:
    occurrence = now()
    held, keyed = (
        add("held", next_run_at=occurrence),
        add("keyed", task=only.module_path, next_run_at=occurrence),
    )
    add("free", next_run_at=occurrence)
    with session() as other:
        other.execute("SELECT 1 FROM django_pgqueue_schedule WHERE id = %s FOR UPDATE", [held.pk])
        other.execute(
            "INSERT INTO django_pgqueue_job (task, unique_key) VALUES (%s, 'only')", [only.module_path]
        )
        assert fire() == 1
        assert list(Job.objects.values_list("headers__schedule", flat=True)) == ["free"]
        other.rollback()
    assert fire() == 2
    assert Schedule.objects.filter(pk__in=[held.pk, keyed.pk], last_run_at=occurrence).count() == 2


def test_a_schedule_that_is_changed_while_its_job_is_made_fires_as_it_is_now(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    schedule = add(next_run_at=now())
    firing = Scheduler(using="default")
    due = Scheduler._fetch_due_schedules

    def change_after_reading(self: Scheduler) -> Any:
        seen = due(self)
        Schedule.objects.update(enabled=False)
        return seen

    monkeypatch.setattr(Scheduler, "_fetch_due_schedules", change_after_reading)
    assert firing.run_once() == 0
    schedule.refresh_from_db()
    assert not Job.objects.exists()
    assert not schedule.enabled


def test_without_time_zone_support_the_repeated_hour_has_its_occurrences_once_each(settings: Any) -> None:
    settings.USE_TZ = False
    settings.TIME_ZONE = "Europe/Berlin"
    first = datetime(2026, 10, 25, 0, 0, tzinfo=UTC)  # 02:00 summer time; an hour later it is 02:00 again
    add(rule="*/30 * * * *", catch_up="all", task=occurrence_of.module_path)
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE django_pgqueue_schedule SET next_run_at = %s::timestamptz", [first.isoformat()]
        )
    with clock_moved(first + 2 * HOUR - now()):
        fire()
    assert occurrences() == [first + number * timedelta(minutes=30) for number in range(5)]


@pytest.mark.slow
def test_a_schedule_that_others_fire_is_not_disabled_by_a_worker_that_never_knows_its_task() -> None:
    """Such as one of another project on the same database, which is sometimes the first to see an occurrence."""
    gone = "testproject.shop.tasks.gone"
    add(task=gone, next_run_at=now())
    ignorant = Scheduler(using="default", grace=timedelta(seconds=1))
    ignorant.run_once()
    Schedule.objects.update(task=NIGHTLY)
    assert fire() == 1  # by a worker that knows it
    Event().wait(1.1)
    Schedule.objects.update(task=gone, next_run_at=now())
    for is_enabled in (True, False):  # nobody fires the second occurrence
        ignorant._skip_until.clear()
        ignorant.run_once()
        assert Schedule.objects.get().enabled == is_enabled
        Event().wait(1.1)
