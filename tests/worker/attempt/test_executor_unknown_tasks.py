"""Tests that jobs of unknown tasks are postponed, and fail only after a grace period."""

import sys
from datetime import timedelta
from io import StringIO
from pathlib import Path
from types import SimpleNamespace

import pytest
from django.core.management import call_command
from django.db import OperationalError, connection
from django.db.models import F
from django.db.models.functions import Now

from django_pgqueue import task
from django_pgqueue.constants import UNFINISHED_STATES, EventKind, State
from django_pgqueue.jobs import claim
from django_pgqueue.jobs.claim import ClaimFilter, ClaimSize
from django_pgqueue.jobs.finish import save_outcomes
from django_pgqueue.jobs.lease import Lease
from django_pgqueue.models import Event, Failure, Job, Worker
from django_pgqueue.operations import retry
from django_pgqueue.worker.attempt import loader
from django_pgqueue.worker.attempt.loader import (
    TaskNotFound,
    UnimportableTaskTracker,
    postpone_job_without_matching_task,
)
from testproject.consumer import complete, fail, release
from tests.monitoring.overview import add_worker
from tests.support.jobs import claim_one, new_job, new_jobs
from tests.worker.batches import run_worker, succeed

pytestmark = pytest.mark.django_db(transaction=True)

THIS_MODULE = __name__
MISSING = f"{THIS_MODULE}.not_written_yet"
HOUR = timedelta(hours=1)
NOT_FOUND = TaskNotFound(ImportError(), "not here")


def warnings(caplog) -> list[str]:
    return [
        record.getMessage() for record in caplog.records if getattr(record, "event", "") == "unknown_task"
    ]


def advance_time(time: timedelta = timedelta(0)) -> None:
    """Move job and event timestamps back by `time`, and make all scheduled jobs ready."""
    Job.objects.update(enqueued_at=F("enqueued_at") - time)
    Event.objects.update(created_at=F("created_at") - time)
    Job.objects.filter(state=State.SCHEDULED).update(state=State.READY, run_after="2000-01-01T00:00Z")


def try_postpone(lease: Lease, grace: timedelta = HOUR) -> bool:
    """Treat the claimed job's task as unknown and return whether the job was postponed."""
    outcome = postpone_job_without_matching_task(NOT_FOUND, lease, grace=grace, using="default")
    if outcome is not None:
        assert save_outcomes([outcome], using="default", wait=True)
        advance_time()
    return outcome is not None


# Through a worker


def test_job_of_unknown_task_is_postponed_without_using_attempt(caplog) -> None:
    paths = ["gone_module.send", "testproject.shop.gone.send", MISSING, f"{THIS_MODULE}.HOUR"]
    jobs = [Job.objects.create(task=path, max_attempts=1) for path in paths]
    for workers in (1, 2):
        run_worker()
        for job in jobs:
            claims = job.generation
            job.refresh_from_db()
            assert job.state in UNFINISHED_STATES and job.attempts == 0 and job.generation > claims
        assert len(warnings(caplog)) == len(paths) * workers  # one for each task and worker
        advance_time()
    events = Event.objects.filter(kind=EventKind.UNKNOWN_TASK).values_list("job_id", flat=True)
    assert sorted(events) == [job.pk for job in jobs]  # one for each job
    assert not Failure.objects.exists()


@pytest.mark.slow
def test_worker_leaves_jobs_it_cannot_import_to_other_workers(monkeypatch, caplog) -> None:
    unknown_jobs = new_jobs(1000, task=MISSING, priority=5, max_attempts=1)
    known = [succeed.enqueue(number) for number in range(5)]
    run_worker()
    for result in known:
        result.refresh()
        assert result.is_finished
    assert len(warnings(caplog)) == 1
    untouched = Job.objects.filter(pk__in=unknown_jobs, generation=0)
    assert untouched.count() > 500

    monkeypatch.setattr(sys.modules[THIS_MODULE], "not_written_yet", succeed, raising=False)
    run_worker()
    assert not untouched.exists()


def test_import_error_is_logged_with_location_and_jobs_are_postponed(
    tmp_path: Path, settings, monkeypatch, caplog
) -> None:
    """Another worker may be able to import the module, with different settings or code."""
    (tmp_path / "raising_jobs.py").write_text(
        "with open(__file__ + '.log', 'a') as log:\n    log.write('x')\n1 / 0\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    options = {"TASK_MODULES": ["raising_jobs"], "UNKNOWN_TASK_GRACE": HOUR}
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": options}}
    jobs = new_jobs(20, task="raising_jobs.send", max_attempts=1)
    run_worker()
    assert Event.objects.filter(job_id=jobs[0]).count() == 1
    assert Job.objects.unfinished().filter(attempts=0).count() == len(jobs)
    (line,) = warnings(caplog)
    assert "ZeroDivisionError: division by zero" in line and "raising_jobs.py, line 3" in line
    assert len((tmp_path / "raising_jobs.py.log").read_text()) < len(jobs)  # not imported for each job

    advance_time(HOUR)
    run_worker()
    failure = Failure.objects.filter(job_id=jobs[0]).get()
    assert failure.exception_class == "builtins.ZeroDivisionError"
    assert Job.objects.get(pk=jobs[0]).state == State.FAILED


@task(max_attempts=1)
def negate(number):
    return -number


@task(max_attempts=1)
async def anegate(number):
    return -number


@task(max_attempts=1, takes_context=True, transactional=True)
def negate_in_transaction(context, number):
    return -number


@pytest.mark.slow
@pytest.mark.parametrize("old_task", [negate, anegate, negate_in_transaction], ids=lambda each: each.name)
def test_job_with_mismatched_arguments_fails_only_after_a_grace_period(old_task, caplog) -> None:
    old_task.enqueue(1)
    job = Job.objects.create(task=old_task.module_path, payload={"args": [2], "kwargs": {"language": "de"}})
    old_task.enqueue("raises TypeError inside the task")
    old_task.enqueue(3)
    run_worker("--concurrency", "1")
    job.refresh_from_db()
    assert job.state in UNFINISHED_STATES and job.attempts == 0
    others = Job.objects.exclude(pk=job.pk).order_by("pk")
    assert [other.state for other in others] == ["done", "failed", "done"]
    assert [getattr(record, "event", "") for record in caplog.records].count("argument_mismatch") == 1

    advance_time(HOUR)
    run_worker()
    job.refresh_from_db()
    failure = job.failures.get()
    assert (job.state, failure.exception_class) == (State.FAILED, "builtins.TypeError")
    assert "'language'" in failure.message


def test_changed_error_is_recorded_and_logged_without_restarting_grace_period(monkeypatch, caplog) -> None:
    job = Job.objects.create(task=MISSING)
    run_worker()
    assert Event.objects.get().note.startswith("ImportError")

    monkeypatch.setattr(sys.modules[THIS_MODULE], "not_written_yet", negate, raising=False)
    for _ in range(2):
        advance_time(timedelta(minutes=7))
        run_worker()
    note = Event.objects.get().note
    (record,) = [record for record in caplog.records if getattr(record, "event", "") == "argument_mismatch"]
    assert note.startswith("TypeError") and record.getMessage().endswith(note)

    advance_time(timedelta(minutes=1))
    run_worker()
    assert job.failures.get().exception_class == "builtins.TypeError"


@pytest.mark.compat
@pytest.mark.parametrize("path", [MISSING, "testproject.shop.gone.send", negate.module_path])
def test_failure_without_matching_task_names_no_location(path: str, caplog) -> None:
    job = Job.objects.create(task=path)
    run_worker()
    advance_time(HOUR)
    run_worker()
    call_command("pgqueue", "jobs", "explain", str(job.pk), stdout=(output := StringIO()))
    for text in (output.getvalue(), "\n".join(caplog.messages)):
        assert job.failures.get().message.splitlines()[0] in text
        assert "raised in" not in text.lower()


# Grace period


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["threads", "processes"])
def test_job_fails_after_15_minutes_with_advice(pool: str) -> None:
    jobs = [Job.objects.create(task=path) for path in (MISSING, negate.module_path)]
    for minutes in (14, 1):
        run_worker("--pool", pool, "--concurrency", "1")
        assert not Failure.objects.exists()
        advance_time(timedelta(minutes=minutes))
    run_worker("--pool", pool, "--concurrency", "1")
    for job in jobs:
        advice = job.failures.get().message.splitlines()[1]
        assert "UNKNOWN_TASK_GRACE" in advice and f"manage.py pgqueue jobs retry {job.pk}" in advice


def test_job_with_unknown_task_fails_only_after_a_grace_period() -> None:
    job_id = new_job()
    assert try_postpone(claim_one())
    advance_time(0.9 * HOUR)
    assert try_postpone(claim_one())
    advance_time(0.2 * HOUR)
    lease = claim_one()
    assert not try_postpone(lease)
    fail(lease, ImportError("gone"))
    assert retry(job_id).changed
    assert try_postpone(claim_one())
    assert Event.objects.filter(job_id=job_id, kind=EventKind.UNKNOWN_TASK).count() == 2


def test_changed_error_leaves_other_events_alone() -> None:
    job_id = new_job()
    for kind in (EventKind.UNKNOWN_TASK, EventKind.SNOOZED, EventKind.UNKNOWN_TASK):
        Event.objects.create(job_id=job_id, generation=0, kind=kind, note="old")
    Event.objects.create(job_id=job_id + 1, generation=0, kind=EventKind.UNKNOWN_TASK, note="old")
    assert try_postpone(claim_one())
    assert [event.note for event in Event.objects.order_by("pk")] == ["old", "old", "not here", "old"]


def test_job_is_postponed_and_fails_even_if_changed_error_cannot_be_saved() -> None:
    def refuse_update(execute, sql, *args):
        if sql.startswith('UPDATE "django_pgqueue_event" SET "note"'):
            raise OperationalError("canceling statement due to lock timeout")
        return execute(sql, *args)

    Event.objects.create(job_id=new_job(), generation=0, kind=EventKind.UNKNOWN_TASK, note="old")
    with connection.execute_wrapper(refuse_update):
        assert try_postpone(claim_one())
        advance_time(HOUR)
        assert not try_postpone(claim_one())
    assert Event.objects.get().note == "old"


@pytest.mark.parametrize("how", ["failed", "snoozed", "released"])
def test_grace_period_for_unknown_task_restarts_after_job_has_run(how: str) -> None:
    new_job()
    assert try_postpone(claim_one())
    advance_time(2 * HOUR)
    lease = claim_one()
    if how == "failed":
        fail(lease, ValueError("it ran"), delay=timedelta(0))
    elif how == "snoozed":
        release(lease, delay=timedelta(0))
    else:
        release(lease, started=True)
    advance_time()
    assert try_postpone(claim_one())


def test_events_of_earlier_job_with_same_id_are_ignored() -> None:
    """Job IDs are reused after TRUNCATE ... RESTART IDENTITY."""
    job_id = new_job()
    event = Event.objects.create(job_id=job_id, generation=1, kind=EventKind.UNKNOWN_TASK)
    Event.objects.filter(pk=event.pk).update(created_at=F("created_at") - 2 * HOUR)
    assert try_postpone(claim_one())


def test_unknown_task_fails_immediately_without_grace_period() -> None:
    new_job()
    assert not try_postpone(claim_one(), grace=timedelta(0))


def test_retry_delay_grows_while_task_stays_unknown(monkeypatch) -> None:
    monkeypatch.setattr(loader, "random", SimpleNamespace(uniform=lambda least, most: least))
    new_job()
    delays = []
    for _ in range(4):
        lease = claim_one()
        outcome = postpone_job_without_matching_task(NOT_FOUND, lease, grace=HOUR, using="default")
        assert outcome is not None and outcome.delay is not None
        delays.append(outcome.delay)
        assert try_postpone(lease)
        advance_time(timedelta(seconds=30))
    assert delays == sorted(delays)
    assert delays[0] < timedelta(seconds=2) < delays[1] < delays[-1] < timedelta(minutes=2)


# Skipping unknown tasks when claiming


def test_worker_skips_unknown_task_for_increasing_periods(monkeypatch, caplog) -> None:
    now = 1000.0
    monkeypatch.setattr(loader, "time", SimpleNamespace(monotonic=lambda: now))
    tasks = UnimportableTaskTracker()
    assert tasks.get_skipped_tasks() == []
    pauses = []
    for _ in range(8):
        tasks.record("shop.new", "why")
        tasks.record("shop.new", "why")
        began = now
        while tasks.get_skipped_tasks():
            now += 0.1
        pauses.append(now - began)
    assert pauses[0] < 2 < pauses[3] and 7 < pauses[-1] < 13  # with jitter
    assert len(warnings(caplog)) == 1


def test_claim_skips_jobs_of_unknown_tasks() -> None:
    new_jobs(3, task="shop.new", priority=9)
    known = new_job(task="shop.old")
    (lease,) = claim.claim(
        worker="A", claim_filter=ClaimFilter(skip_tasks=["shop.new"]), size=ClaimSize(limit=4)
    )
    assert lease.job_id == known
    complete(lease)
    assert len(claim.claim(worker="A", size=ClaimSize(limit=4))) == 3


@pytest.mark.parametrize(("uptime", "restarts_grace"), [(timedelta(0), False), (2 * HOUR, True)])
def test_restart_of_another_worker_does_not_restart_grace_period(
    uptime: timedelta, restarts_grace: bool
) -> None:
    new_job(task=MISSING)
    assert try_postpone(claim_one())
    advance_time(HOUR)
    add_worker("other", started_at=Now() - uptime)
    assert try_postpone(claim_one())
    Worker.objects.update(unknown_tasks=[MISSING])
    assert try_postpone(claim_one()) == restarts_grace
