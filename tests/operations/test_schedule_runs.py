"""Tests for a schedule's run history, manual runs and backfills."""

from collections.abc import Callable
from datetime import datetime, timedelta
from io import StringIO
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import connection
from django.db.models.functions import Now

from django_pgqueue import JobContext, operations, task
from django_pgqueue.conf import Options
from django_pgqueue.maintenance.prune import JobPruner, get_retention_rules
from django_pgqueue.models import Job, Schedule, ScheduleRun
from django_pgqueue.policies.schedules import MAX_RUNS, MAX_SKIPPED_RUNS
from testproject.lab.queue_invariants import find_violations
from tests.support.schedules import (
    MARCH,
    create_schedule,
    finish_long_ago,
    now,
    occurrence_of,
    only,
    run_scheduler,
)
from tests.worker.batches import run_worker

pytestmark = pytest.mark.django_db(transaction=True)
SECOND = timedelta(seconds=1)


@task(takes_context=True, unique_key="latest", on_duplicate="replace")
def latest(context: JobContext) -> None: ...


def make_due(minutes: int = 0) -> None:
    Schedule.objects.update(next_run_at=Now() - timedelta(minutes=minutes))
    assert run_scheduler() == 1


def get_results(name: str = "s") -> list[tuple[str, timedelta | None]]:
    return [(run.result, run.duration) for run in operations.schedule_runs(name)]


def run_command(*args: str) -> str:
    call_command("pgqueue", *args, stdout=(output := StringIO()))
    return output.getvalue()


DELETIONS: dict[str, Callable[[], object]] = {
    "worker": lambda: JobPruner(using="default", rules=get_retention_rules(Options())).run_once(),
    "prune command": lambda: run_command("prune"),
    "operations": lambda: operations.delete(Job.objects.all()),
    "model": lambda: [job.delete() for job in Job.objects.all()],
    "queryset": lambda: Job.objects.filter(failures=None).delete(),
}


@pytest.mark.parametrize("path", DELETIONS)
def test_results_of_catch_up_runs_outlive_their_jobs(path: str) -> None:
    create_schedule(catch_up="all")
    make_due(minutes=2)
    first, second, third = Job.objects.order_by("pk")
    finish_long_ago(third.pk, "failed", 3)
    finish_long_ago(first.pk, "done", 1)
    finish_long_ago(second.pk, "cancelled", 2)  # While it waited for a retry.
    expected = [("failed", 3 * SECOND), ("cancelled", None), ("done", SECOND)]
    assert get_results() == expected
    DELETIONS[path]()
    assert not Job.objects.exists()
    assert get_results() == expected
    (status,) = operations.schedule_status()
    assert (status.last_job_state, status.has_last_job) == ("failed", False)


def test_retried_run_keeps_its_time_and_shows_its_new_result() -> None:
    create_schedule(task=occurrence_of.module_path)
    make_due()
    job = Job.objects.get()
    finish_long_ago(job.pk, "failed", 500)
    assert operations.retry(job)
    assert get_results() == [("ready", None)]
    run_worker()
    job.refresh_from_db()
    job.delete()
    (run,) = operations.schedule_runs("s")
    assert (run.result, run.scheduled_for.isoformat()) == ("done", job.result)
    assert run.duration == job.finished_at - job.last_attempted_at


def test_unfinished_job_is_deleted_and_vanished_job_is_unknown() -> None:
    create_schedule()
    operations.delete(operations.run_schedule("s"))
    finish_long_ago(operations.run_schedule("s").id, "done", 1)
    with connection.cursor() as cursor:
        cursor.execute("DELETE FROM django_pgqueue_job")
    assert get_results() == [("unknown", None), ("deleted", None)]


def test_history_is_bounded_and_skipped_runs_do_not_displace_others() -> None:
    create_schedule("other", enabled=False)
    operations.run_schedule("other")
    create_schedule(catch_up="all")
    make_due(minutes=100)
    Schedule.objects.update(overlap="skip")
    for _ in range(MAX_SKIPPED_RUNS + 2):
        make_due()
    runs = operations.schedule_runs("s")
    assert [run.result for run in runs] == ["skipped"] * MAX_SKIPPED_RUNS + ["ready"] * MAX_RUNS
    assert runs[MAX_SKIPPED_RUNS].job_id == Job.objects.latest("pk").pk
    assert ScheduleRun.objects.count() == len(runs) + 1


def test_runs_are_renamed_and_deleted_with_their_schedule() -> None:
    create_schedule()
    operations.run_schedule("s")
    Schedule.objects.update(name="new")
    assert get_results("new") == [("ready", None)]
    Schedule.objects.all().delete()
    assert not ScheduleRun.objects.exists()


@pytest.mark.parametrize("use_tz", [True, False])
def test_manual_run_receives_current_or_chosen_time_in_utc(settings: Any, use_tz: bool) -> None:
    settings.USE_TZ, settings.TIME_ZONE = use_tz, "America/Chicago"
    create_schedule(task=occurrence_of.module_path, time_zone="Europe/Berlin")
    before = now()
    for at in (None, MARCH, datetime(2026, 3, 1, 3)):
        operations.run_schedule("s", scheduled_for=at)
    run_worker()
    current, *chosen = Job.objects.order_by("pk").values_list("result", flat=True)
    assert current.endswith("+00:00") and before <= datetime.fromisoformat(current) <= now()
    assert chosen == [MARCH.isoformat()] * 2
    runs = operations.schedule_runs("s")
    assert [run.scheduled_for.isoformat() for run in runs] == [current, *chosen]
    assert all(run.is_manual for run in runs)


def test_backfill_neither_suppresses_nor_duplicates_an_occurrence() -> None:
    at = now().replace(microsecond=0)
    create_schedule(overlap="skip", next_run_at=at)
    operations.run_schedule("s", scheduled_for=at)
    run_scheduler()
    operations.run_schedule("s", scheduled_for=at)
    assert [(run.scheduled_for, run.result) for run in operations.schedule_runs("s")] == [(at, "ready")] * 3
    assert find_violations() == {}


def test_backfill_refuses_a_future_time() -> None:
    create_schedule()
    at = MARCH.replace(year=2200)
    with pytest.raises(ValueError, match="must not be in the future"):
        operations.run_schedule("s", scheduled_for=at)
    with pytest.raises(CommandError, match="must not be in the future"):
        run_command("schedules", "run", "s", "--scheduled-for", at.isoformat())
    assert not Job.objects.exists()


def test_run_that_meets_a_unique_key_is_skipped() -> None:
    create_schedule(task=only.module_path, catch_up="all")
    make_due(minutes=1)
    operations.run_schedule("s")
    assert [result for result, _ in get_results()] == ["skipped", "skipped", "ready"]


def test_only_an_occurrence_replaces_a_waiting_job() -> None:
    create_schedule(task=latest.module_path)
    make_due()
    make_due()
    headers = Job.objects.get().headers
    assert operations.run_schedule("s", scheduled_for=MARCH).existing
    assert Job.objects.get().headers == headers
    assert [result for result, _ in get_results()] == ["ready", "skipped", "skipped"]


def test_backfill_by_command_is_listed_after_its_job_is_pruned() -> None:
    create_schedule(time_zone="Europe/Berlin")
    assert not operations.schedule_runs("s")
    output = run_command("schedules", "run", "s", "--scheduled-for", "2026-03-01T03:00")
    job_id = Job.objects.get().pk
    assert output == f"Enqueued job {job_id}, scheduled for 2026-03-01 03:00:00+01:00.\n"
    finish_long_ago(job_id, "done", 75)
    run_command("prune")
    (run,) = operations.schedule_runs("s")
    assert (run.scheduled_for, run.result, run.duration) == (MARCH, "done", timedelta(seconds=75))
    assert (run.is_manual, run.job_id, run.has_job) == (True, job_id, False)


@pytest.mark.parametrize("text", ["soon", "2026-03-29T02:30", "2026-10-25T02:30", "0001-01-01"])
def test_command_rejects_invalid_or_ambiguous_time(text: str) -> None:
    create_schedule(time_zone="Europe/Berlin")
    with pytest.raises(CommandError, match="--scheduled-for must be"):
        run_command("schedules", "run", "s", "--scheduled-for", text)
    assert not Job.objects.exists()


def test_schedule_list_fits_100_columns() -> None:
    create_schedule(
        "shop." * 40, error="a long reason " * 30, rule="1,2,3,5,8,13,21,34,55 1,3,7,9 1,5,9 1,4,9 *"
    )
    output = run_command("schedules", "list")
    assert max(map(len, output.splitlines())) <= 100
    assert output.count("reason") == 30


@pytest.mark.slow
def test_backfills_do_not_displace_regular_runs() -> None:
    create_schedule()
    make_due()
    for day in range(MAX_RUNS + 1):
        operations.run_schedule("s", scheduled_for=MARCH - timedelta(days=3650 + day))
    assert [run.is_manual for run in operations.schedule_runs("s")] == [False] + [True] * MAX_RUNS
