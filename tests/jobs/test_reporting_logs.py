"""The queue logs one record for the outcome of each attempt."""

import logging
from datetime import timedelta

import pytest
from django.core.management import call_command
from django.db import transaction
from django.tasks.signals import task_finished
from django.test import override_settings

from django_pgqueue import Backoff, JobContext, operations, task
from django_pgqueue.constants import State
from django_pgqueue.jobs import claim
from django_pgqueue.jobs.outcomes import AttemptOutcome, OutcomeSaveResult
from django_pgqueue.jobs.reporting import should_log_outcome
from django_pgqueue.models import Job
from tests.support.jobs import claim_one, finalize_and_report, new_job
from tests.worker.batches import run_until_all_finished

pytestmark = pytest.mark.django_db(transaction=True)
SHORT_BACKOFF = Backoff(base=timedelta(milliseconds=10), cap=timedelta(milliseconds=10), jitter=0)


@task(max_attempts=1)
def fail() -> None:
    raise LookupError("no such order\nand a second line")


@task(max_attempts=1)
async def afail() -> None:
    raise LookupError("no such order")


@task(max_attempts=2, backoff=SHORT_BACKOFF)
def fail_twice() -> None:
    raise LookupError("not yet")


@task(max_attempts=1, timeout=timedelta(milliseconds=100), takes_context=True)
def run_too_long(context: JobContext) -> None:
    while True:
        context.check()


@task
def succeed() -> None:
    pass


@task(max_attempts=1, takes_context=True)
def raise_after_finalization(context: JobContext) -> None:
    """Raise after the lease has expired and maintenance has failed the job."""
    with transaction.atomic():  # Stop the heartbeat from renewing the lease in between.
        Job.objects.filter(pk=context.job_id).update(lease_until="2000-01-01T00:00Z")
        assert finalize_and_report() == 1
    context.claimed_job.record_lost_lease()
    raise LookupError("too late")


def run_worker() -> None:
    call_command("runworker", "--batch", verbosity=0)


@pytest.fixture
def logs(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    """Capture every logger except Django's task logger, with a `task_finished` receiver connected."""

    def listen(**kwargs: object) -> None:
        pass

    task_finished.connect(listen)
    with caplog.at_level(logging.CRITICAL, "django.tasks"), caplog.at_level(logging.INFO):
        yield caplog
    task_finished.disconnect(listen)


@pytest.mark.parametrize(
    ("job", "kind", "cause"),
    [
        (fail, "error", "LookupError"),
        (afail, "error", "LookupError"),
        (run_too_long, "timeout", "JobTimeout"),
    ],
    ids=["task", "async task", "timeout"],
)
def test_failed_job_logs_one_error_with_traceback(logs, job, kind: str, cause: str) -> None:
    result = job.enqueue()
    run_worker()
    (record,) = [record for record in logs.records if record.levelno >= logging.ERROR]
    assert record.name == "django_pgqueue"
    assert record.exc_info[0].__name__ == cause
    assert (record.event, record.kind, record.job_id) == ("failed", kind, int(result.id))
    assert (record.task, record.queue, record.attempt) == (job.module_path, "default", 1)
    assert 0 < record.duration < 60
    assert "\n" not in record.getMessage()


def test_retried_attempt_logs_warning_with_delay(logs) -> None:
    fail_twice.enqueue()
    run_until_all_finished()
    first, last = (record for record in logs.records if record.levelno >= logging.WARNING)
    assert (first.levelname, first.event, first.attempt) == ("WARNING", "attempt_failed", 1)
    line = fail_twice.func.__code__.co_firstlineno + 2
    assert first.getMessage().endswith(
        f"attempt 1 of 2 failed: LookupError: not yet; retrying in 0.0 s (raised in {__file__}, line {line})"
    )
    assert (last.levelname, last.event, last.attempt) == ("ERROR", "failed", 2)


def test_successful_job_logs_one_record_with_duration(logs) -> None:
    result = succeed.enqueue()
    run_worker()
    done_records = [
        record for record in logs.records if "done" in record.getMessage() or "SUCC" in record.getMessage()
    ]
    (record,) = done_records
    assert (record.levelname, record.event, record.job_id) == ("INFO", "done", int(result.id))
    assert (record.task, record.attempt) == (succeed.module_path, 1)
    assert 0 <= record.duration < 60


def test_success_is_not_logged_when_info_is_disabled(caplog) -> None:
    new_job()
    done = OutcomeSaveResult(outcome=AttemptOutcome.done(claim_one("A")), state=State.DONE)
    with caplog.at_level(logging.INFO, "django_pgqueue"):
        assert should_log_outcome(done)
        with caplog.at_level(logging.WARNING, "django_pgqueue.jobs"):
            assert not should_log_outcome(done)


def test_django_task_logger_logs_success_once(caplog) -> None:
    with caplog.at_level(logging.INFO, "django.tasks"):
        succeed.enqueue()
        run_worker()
    assert len([record for record in caplog.records if "state=SUCCESSFUL" in record.getMessage()]) == 1


def test_lease_expiry_on_last_attempt_logs_one_error(logs) -> None:
    job = new_job(max_attempts=1)
    claim.claim(worker="A")
    Job.objects.update(lease_until="2020-01-01T00:00:00Z")
    finalize_and_report()
    (record,) = [record for record in logs.records if record.levelno >= logging.WARNING]
    assert (record.levelname, record.event, record.kind) == ("ERROR", "failed", "lease_expired")
    assert (record.job_id, record.worker, record.attempt) == (job, "A", 1)
    assert record.duration >= 0


def test_worker_that_lost_its_lease_does_not_log_job_failure_again(logs) -> None:
    """Another worker has failed the job and logged it while this worker was frozen or disconnected."""
    raise_after_finalization.enqueue()
    run_worker()
    errors = [record for record in logs.records if record.levelno >= logging.ERROR]
    assert [(record.event, record.kind) for record in errors] == [("failed", "lease_expired")]


def test_cancelled_job_logs_warning(logs) -> None:

    new_job(task=f"{__name__}.succeed")
    lease = claim_one("A")
    operations.cancel(lease.job_id)
    Job.objects.update(lease_until="2020-01-01T00:00:00Z")
    finalize_and_report()
    (record,) = [record for record in logs.records if record.levelno >= logging.WARNING]
    assert (record.levelname, record.event) == ("WARNING", "cancelled")


@pytest.mark.parametrize("debug", [False, True])
def test_worker_logs_successes_only_with_debug_or_high_verbosity(debug: bool) -> None:
    from django_pgqueue.management.commands.runworker import get_log_levels

    with override_settings(DEBUG=debug):
        assert get_log_levels(1) == (logging.INFO, logging.INFO if debug else logging.WARNING)
        assert get_log_levels(2) == (logging.INFO, logging.INFO)
        assert get_log_levels(0) == (logging.ERROR, logging.ERROR)


def test_logging_failure_of_expired_job_does_not_import_its_task(caplog, monkeypatch) -> None:
    caplog.set_level(logging.ERROR, "django.tasks")
    imported: list[str] = []
    monkeypatch.setattr("django_pgqueue.tasks.registry.find_task", imported.append)
    job = new_job(task="shop.crashing.task", max_attempts=1)
    claim.claim(worker="A")
    Job.objects.update(lease_until="2020-01-01T00:00:00Z")
    finalize_and_report()
    assert f"Task id={job} path=shop.crashing.task state=FAILED" in caplog.messages
    assert imported == []


@task
def load_missing_job() -> None:
    Job.objects.get(pk=0)


def test_retry_names_projects_line_if_library_raised_exception(logs) -> None:
    load_missing_job.enqueue()
    run_worker()
    (record,) = [record for record in logs.records if record.levelno >= logging.WARNING]
    line = load_missing_job.func.__code__.co_firstlineno + 2
    assert record.getMessage().endswith(f"(raised in {__file__}, line {line})")
    assert not (record.exc_info or record.exc_text)
