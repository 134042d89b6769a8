"""Tests for the statements that set aside, bring back and fail the jobs of unknown tasks."""

from dataclasses import replace
from datetime import timedelta
from io import StringIO
from typing import Any

import pytest
from django.core.management import call_command
from django.db.models import F
from django.db.models.functions import Now

from django_pgqueue import operations
from django_pgqueue.maintenance.prune_history import HistoryRecordPruner
from django_pgqueue.maintenance.unknown_tasks import UnknownTaskJobs
from django_pgqueue.models import Event, Failure, Job, Worker
from django_pgqueue.tracebacks import FormattedException
from tests.monitoring.overview import add_worker
from tests.support.concurrency import session
from tests.support.history import load_job_history
from tests.support.jobs import cancel_expired_jobs, new_job, new_jobs, row

pytestmark = pytest.mark.django_db

TASK = "shop.tasks.removed"
GRACE = timedelta(minutes=15)
ERROR = FormattedException(exception_class="builtins.ImportError", message="gone", traceback="gone")
JOBS = UnknownTaskJobs(
    worker="me", queues=None, excluded=(), grace=GRACE, dead_after=timedelta(minutes=1), using="default"
)


def set_aside(jobs: UnknownTaskJobs = JOBS) -> list[int]:
    return sorted(job.job_id for job in jobs.set_aside(TASK, jobs.find_due(TASK), reason="ImportError: gone"))


def fail() -> list[int]:
    ids = JOBS.find_overdue(TASK, waited=GRACE)
    return sorted(job.job_id for job in JOBS.fail(TASK, ids, waited=GRACE, error=ERROR))


def advance_time(time: timedelta = GRACE) -> None:
    Job.objects.update(enqueued_at=F("enqueued_at") - time, run_after=F("run_after") - time)
    Event.objects.update(created_at=F("created_at") - time)


def explain(job: int) -> str:
    call_command("pgqueue", "jobs", "explain", str(job), stdout=(output := StringIO()))
    return output.getvalue()


def test_only_due_jobs_of_task_in_own_queues_are_set_aside() -> None:
    due = [new_job(task=TASK), new_job(task=TASK, state="blocked", limit_key="k", limit_concurrency=1)]
    new_job()
    new_job(task=TASK, queue="other")
    new_job(task=TASK, state="scheduled", run_after=Now() + timedelta(minutes=1))
    new_job(task=TASK, state="ready", run_after=Now() + timedelta(days=1))  # Raw SQL can insert this.
    new_job(task=TASK, queue="paused")
    operations.pause_queue("paused")
    assert set_aside(replace(JOBS, excluded=["other"])) == due
    assert {(row(job).state, row(job).attempts, row(job).generation) for job in due} == {("scheduled", 0, 0)}
    assert JOBS.find_set_aside(TASK) == due


@pytest.mark.parametrize(
    ("other", "may_have_task"),
    [
        ({}, True),
        ({"queues": ["default"]}, True),
        ({"unknown_tasks": ["shop.tasks.other"]}, True),
        ({"unknown_tasks": [TASK]}, False),
        ({"queues": ["other"]}, False),
        ({"excluded": ["default"]}, False),
        ({"draining": True}, False),
        ({"ago": timedelta(minutes=5)}, False),
        ({"ago": timedelta(minutes=5), "lease": timedelta(minutes=20)}, True),
        ({"ago": timedelta(minutes=5), "lease": timedelta(minutes=4)}, False),
    ],
)
def test_jobs_are_left_for_worker_that_may_have_task(other: dict[str, Any], may_have_task: bool) -> None:
    overdue = new_job(task=TASK)
    set_aside()
    advance_time()
    ready = new_job(task=TASK)
    add_worker(**other)
    assert JOBS.find_set_aside(TASK, for_others=True) == ([overdue] if may_have_task else [])
    assert set_aside() == ([] if may_have_task else [ready])
    assert fail() == ([] if may_have_task else [overdue])


def test_worker_that_starts_between_batches_stops_the_failures() -> None:
    new_job(task=TASK)
    set_aside()
    advance_time()
    ids = JOBS.find_overdue(TASK, waited=GRACE)
    add_worker()
    assert ids and JOBS.fail(TASK, ids, waited=GRACE, error=ERROR) == []
    replace(JOBS, worker=Worker.objects.get().pk).save_unknown_tasks([TASK])
    assert fail() == ids


def test_each_job_has_its_own_grace_period() -> None:
    early = new_job(task=TASK)
    set_aside()
    advance_time(GRACE / 2)
    late = new_job(task=TASK)
    set_aside()
    assert fail() == []
    advance_time(GRACE / 2)
    assert fail() == [early]
    advance_time(GRACE / 2)
    assert fail() == [late]


@pytest.mark.parametrize("ends_postponement", [False, True])
def test_grace_period_restarts_only_if_postponement_has_ended(ends_postponement: bool) -> None:
    job = new_job(task=TASK)
    set_aside()
    advance_time()
    JOBS.bring_back(TASK, [job], ends_postponement=ends_postponement)
    assert row(job).state == "ready"
    assert set_aside() == [job]
    assert fail() == ([] if ends_postponement else [job])


def test_job_that_an_operator_has_rescheduled_keeps_its_time() -> None:
    job = new_job(task=TASK)
    set_aside()
    operations.reschedule(job, timedelta(minutes=10))
    assert JOBS.bring_back(TASK, [job], ends_postponement=True) == []
    advance_time()
    assert fail() == []


@pytest.mark.parametrize("change", [{"queue": "reports"}, {"priority": 5}])
def test_moved_job_is_due_again(change: dict[str, Any]) -> None:
    moved = [new_job(task=TASK), new_job(task=TASK, state="blocked", limit_key="k", limit_concurrency=1)]
    set_aside()
    operations.move(moved, **change)
    assert [row(job).state for job in moved] == ["ready", "blocked"]
    assert Job.objects.filter(run_after__lte=Now()).count() == 2


def test_moved_job_keeps_backoff_from_after_it_was_set_aside() -> None:
    job = new_job(task=TASK)
    set_aside()
    Failure.objects.create(job_id=job, generation=1, kind="error", task=TASK)
    operations.move(job, queue="reports")
    assert row(job).state == "scheduled"


@pytest.mark.parametrize("has_expired", [False, True])
def test_cancelled_job_is_due_when_it_is_retried(has_expired: bool) -> None:
    job = new_job(task=TASK)
    set_aside()
    if has_expired:
        Job.objects.update(expires_at=Now())
        cancel_expired_jobs()
    else:
        operations.cancel(job)
    assert operations.retry(job).changed == 1
    assert row(job).state == "ready"


def test_short_retention_keeps_only_events_of_current_postponements() -> None:
    waiting, rescheduled = new_jobs(2, task=TASK)
    set_aside()
    operations.reschedule(rescheduled, GRACE)
    advance_time()
    pruner = HistoryRecordPruner(records=Event, using="default", keep=timedelta(minutes=1))
    assert pruner.run_once() == 2
    assert JOBS.find_set_aside(TASK) == fail() == [waiting]
    assert pruner.run_once() == 1


def test_expired_job_is_left_to_be_cancelled() -> None:
    job = new_job(task=TASK, expires_at=Now() + timedelta(hours=1))
    set_aside()
    advance_time()
    Job.objects.update(expires_at=Now())
    assert fail() == [] and row(job).state == "scheduled"


@pytest.mark.django_db(transaction=True)
def test_locked_job_is_skipped() -> None:
    locked, free = new_jobs(2, task=TASK)
    with session() as other, other.transaction():
        other.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [locked])
        assert set_aside() == [free]


def test_history_shows_set_aside_job_in_order() -> None:
    job = new_job(task=TASK)
    set_aside()
    waiting = explain(job)
    assert "ImportError: gone. The job has been postponed since" in waiting
    assert "later" not in waiting
    advance_time()
    fail()
    failed = explain(job)
    titles = ["No matching task", "Claimed as generation 1", "Generation 1 failed", "Finished as failed"]
    assert sorted(titles, key=failed.index) == titles


def test_setting_aside_does_not_change_outcome_of_earlier_attempt() -> None:
    job = new_job(task=TASK, state="done", generation=1, attempts=1, worker_ids=["w"], finished_at=Now())
    operations.retry(job, include_done=True)
    set_aside()
    assert [attempt.outcome for attempt in load_job_history(job).attempts] == ["done"]
