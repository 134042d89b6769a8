"""`run_jobs()`, inside a test's transaction and outside."""

from datetime import timedelta
from itertools import count
from typing import Any

import pytest
from django.db import connection, transaction
from django.test import TestCase, TransactionTestCase
from django.utils import timezone

from django_pgqueue import operations, task
from django_pgqueue.constants import State
from django_pgqueue.models import Failure, Job, Rejection
from django_pgqueue.signals import job_failed
from django_pgqueue.testing import Outcome, arun_jobs, run_jobs
from testproject.shop.models import Order
from tests.support.jobs import new_job
from tests.testing import tasks
from tests.testing.tasks import order_numbers

HOUR = timedelta(hours=1)


def states() -> list[str]:
    return list(Job.objects.order_by("pk").values_list("state", flat=True))


class RunJobsTestsMixin:
    """Tests that run both with and without a test transaction."""

    def test_due_jobs_run_once_in_priority_order(self) -> None:
        for number, priority in {"low": -1, "high": 5, "middle": 0}.items():
            tasks.order.using(priority=priority).enqueue(number)
        tasks.enqueue_order.enqueue("later")
        attempts = run_jobs()
        assert order_numbers() == ["high", "middle", "low"]
        assert [attempt.value for attempt in attempts.done[:3]] == ["ordered high", "ordered middle", None]
        assert tasks.log == ["high", "middle", "low"]  # by callbacks of on_commit
        assert str(run_jobs()) == "1 done\n  done      tests.testing.tasks.order('later') -> 'ordered later'"
        assert states() == [State.DONE] * 5

    def test_failed_job_is_retried_after_backoff(self) -> None:
        result = tasks.fail_n_times.enqueue(2)
        (attempt,) = run_jobs().retried
        assert (attempt.delay, str(attempt.error)) == (timedelta(minutes=10), "attempt 1")
        assert "1 job(s) waiting. The next is due in 0:09:5" in str(run_jobs())
        assert len(run_jobs(at=timedelta(minutes=9))) == 0
        assert len(run_jobs(at=timedelta(minutes=10)).retried) == 1
        assert len(run_jobs(at=timezone.now() + HOUR).done) == 1
        result.refresh()
        assert (result.attempts, len(result.errors)) == (3, 2)

    def test_until_idle_option_also_runs_retries_and_follow_up_jobs(self) -> None:
        tasks.enqueue_order.enqueue("followed")
        tasks.fail_n_times.enqueue(9)
        tasks.snooze.enqueue(24)
        tasks.order.using(run_after=HOUR).enqueue("not yet")
        attempts = run_jobs(until_idle=True)
        assert (len(attempts.done), len(attempts.retried), len(attempts.failed), len(attempts.snoozed)) == (
            3,
            2,
            1,
            1,
        )
        assert order_numbers() == ["followed"]
        assert sorted(states()) == ["done", "done", "done", "failed", "scheduled"]

    def test_simulated_time_applies_to_postponed_and_follow_up_jobs(self) -> None:
        tasks.poll.enqueue(minutes=10)
        assert len(run_jobs(until_idle=True, at=HOUR)) == 7  # now, and six times
        tasks.order_later.enqueue("chained", hours=2)
        run_jobs(until_idle=True, at=1.5 * HOUR)
        assert order_numbers() == []
        run_jobs(until_idle=True, at=HOUR)
        assert order_numbers() == ["chained"]

    def test_task_error_is_recorded_and_raised_only_with_raise_errors(self) -> None:
        failure_kinds: list[Any] = []
        job_failed.connect(receiver := lambda **params: failure_kinds.append(params["kind"]))
        tasks.fail_permanently.enqueue()
        assert "DoNotRetry: no use" in str(run_jobs())
        tasks.fail_n_times.enqueue(1)
        with pytest.raises(ValueError, match="attempt 1") as caught:
            run_jobs(raise_errors=True)
        assert "retried   tests.testing.tasks.fail_n_times(1)" in caught.value.__notes__[0]
        tasks.exit_process.enqueue(3)
        assert [type(attempt.error) for attempt in run_jobs()] == [SystemExit]
        assert (failure_kinds, Failure.objects.count()) == (["error"], 3)
        job_failed.disconnect(receiver)

    def test_transactional_task_is_atomic(self) -> None:
        tasks.atomic_order.enqueue("all")
        tasks.atomic_order.enqueue("nothing", error=True)
        tasks.duplicate.enqueue("all")
        attempts = run_jobs()
        assert ([a.value for a in attempts.done], len(attempts.retried)) == (["all"], 2)
        assert order_numbers() == ["all"]

    def test_run_jobs_helper_supports_transactions_in_async_tasks(self) -> None:
        tasks.fenced_order_async.enqueue("a")
        tasks.atomic_order_async.enqueue("b")
        tasks.atomic_order_async.enqueue("nothing", error=True)
        attempts = run_jobs()
        assert ([attempt.value for attempt in attempts.done], len(attempts.retried)) == (["a", "b"], 1)
        assert order_numbers() == ["a kept", "a done", "b"]

    def test_record_of_rejected_write_survives_rollback(self) -> None:
        tasks.write_after_losing_lease.enqueue()
        attempts = run_jobs()
        assert (len(attempts), len(attempts.rejected), order_numbers()) == (1, 1, [])
        assert Rejection.objects.get().action == "fence"

    def test_job_commits_and_rolls_back_on_second_database(self) -> None:
        tasks.order_in_other_database.enqueue("there")
        assert run_jobs().done
        assert [order.number for order in Order.objects.using("other").all()] == ["there"]

    def test_running_job_holds_unique_key(self) -> None:
        job = tasks.reenqueue_itself.using(unique_key="one").enqueue(1)
        assert len(run_jobs(until_idle=True).done) == 1
        assert tasks.log == [job.id]

    def test_context_check_detects_cancellation(self) -> None:
        tasks.cancel_itself.enqueue("Ada")
        tasks.cancel_itself_async.enqueue("Ada")
        assert len(run_jobs().cancelled) == 2
        assert (states(), tasks.log) == (["cancelled"] * 2, [])

    def test_job_exceeding_timeout_is_recorded_as_timeout(self) -> None:
        tasks.slow.enqueue()
        (attempt,) = run_jobs().retried
        assert type(attempt.error).__name__ == "JobTimeout"
        assert Failure.objects.get().kind == "timeout"

    def test_assert_num_queries_counts_only_task_queries(self) -> None:
        tasks.order.enqueue("counted")
        tasks.nothing.enqueue()
        with self.assertNumQueries(3):  # type: ignore[attr-defined]
            run_jobs()


class RunJobsInTransactionTests(RunJobsTestsMixin, TestCase):
    """Run jobs in a TestCase, where savepoints emulate commits."""

    databases = {"default", "other"}

    @classmethod
    def setUpTestData(cls) -> None:
        tasks.nothing.enqueue()
        run_jobs()

    def setUp(self) -> None:
        Job.objects.all().delete()

    async def test_async_test_must_use_arun_jobs(self) -> None:
        await tasks.order_async.aenqueue("async")
        await tasks.order.aenqueue("sync")
        with pytest.raises(RuntimeError, match="await arun_jobs"):
            run_jobs()
        assert len((await arun_jobs()).done) == 2

    def test_run_jobs_works_inside_subtests_and_atomic_blocks(self) -> None:
        for number in ("a", "b"):
            with self.subTest(number), transaction.atomic():
                tasks.order.enqueue(number)
                assert len(run_jobs().done) == 1
        with pytest.raises(ZeroDivisionError), transaction.atomic():
            tasks.order.enqueue("c")
            run_jobs()
            _ = 1 / 0
        assert (order_numbers(), states()) == (["a", "b"], ["done", "done"])

    def test_job_enqueued_on_commit_runs_only_if_test_executes_commit_callbacks(self) -> None:
        transaction.on_commit(lambda: tasks.order.enqueue("never"))
        assert "captureOnCommitCallbacks(execute=True)" in str(run_jobs())
        with self.captureOnCommitCallbacks(execute=True):
            transaction.on_commit(lambda: tasks.order.enqueue("captured"))
        run_jobs()
        assert order_numbers() == ["captured"]


class RunJobsInAutocommitTests(RunJobsTestsMixin, TransactionTestCase):
    """Run jobs in a TransactionTestCase, with real commits."""

    databases = {"default", "other"}


@pytest.mark.django_db
def test_run_jobs_uses_two_queries_per_job() -> None:
    counts = []
    for size in (3, 13):
        tasks.nothing.enqueue_many([()] * size)
        sent: list[str] = []

        def record_query(execute: Any, sql: str, *more: Any, sent: list[str] = sent) -> Any:
            sent.append(sql)
            return execute(sql, *more)

        with connection.execute_wrapper(record_query):
            assert len(run_jobs().done) == size
        counts.append(len(sent))
    assert counts[1] - counts[0] == 2 * 10


@pytest.mark.django_db
def test_job_with_unknown_task_is_returned_to_the_queue() -> None:
    new_job(task="tests.testing.tasks.renamed")
    (attempt,) = run_jobs(until_idle=True)
    assert (attempt.outcome, attempt.number) == ("released", 1)
    assert "tests.testing.tasks.renamed()" in str(attempt) and "renamed" in attempt.note


@pytest.mark.django_db
def test_run_jobs_raises_for_invalid_arguments_and_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ValueError, match="lists the queue 'reciepts'. Available queues: .*'receipts'"):
        run_jobs(queue="reciepts")
    with pytest.raises(TypeError, match="timedelta from now or a datetime, got 5"):
        run_jobs(at=5)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="past"):
        run_jobs(at=-HOUR)
    tasks.poll.enqueue(minutes=1)
    monkeypatch.setattr("django_pgqueue.testing.runner.seconds_since_boot", count(step=0.05).__next__)
    with pytest.raises(TimeoutError, match=r"attempts: \d+ of tests.testing.tasks.poll"):
        run_jobs(until_idle=True, timeout=timedelta(seconds=0.2))


@pytest.mark.django_db(databases=["default", "other"])
def test_using_argument_of_run_jobs_selects_the_database() -> None:
    Job.objects.using("other").create(task=tasks.nothing.module_path)
    assert len(run_jobs()) == 0
    assert len(run_jobs(using="other").done) == 1


@pytest.mark.django_db
def test_with_outcome_refuses_unknown_outcome() -> None:
    tasks.fail_permanently.enqueue()
    attempts = run_jobs()
    with pytest.raises(ValueError, match="'FAILED'. Choices are: done, failed"):
        attempts.with_outcome("FAILED")
    assert attempts.with_outcome("failed") == attempts.with_outcome(Outcome.FAILED) == [attempts[0]]


@task(takes_context=True)
def raise_after_complete(context, in_callback):
    with context.complete():
        if in_callback:
            transaction.on_commit(lambda: 1 / 0)
    raise LookupError


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("path", "args", "error", "state"),
    [
        (raise_after_complete.module_path, [False], LookupError, "done"),
        (raise_after_complete.module_path, [True], ZeroDivisionError, "done"),
        (raise_after_complete.module_path, [], TypeError, "scheduled"),
        ("tests.testing.tasks.missing", [], ImportError, "scheduled"),
    ],
)
def test_error_that_does_not_fail_the_job_is_raised_on_request(path, args, error, state) -> None:
    new_job(task=path, payload={"args": args, "kwargs": {}})
    (attempt,) = run_jobs()
    assert isinstance(attempt.error, error)
    assert str(attempt).count(error.__name__) == 1
    Job.objects.all().delete()
    new_job(task=path, payload={"args": args, "kwargs": {}})
    with pytest.raises(error):
        run_jobs(raise_errors=True)
    assert states() == [state]


@task(takes_context=True)
def cancel_itself(context):
    operations.cancel(context.job_id)
    context.check()


@pytest.mark.django_db
def test_snooze_and_cancellation_are_not_raised_as_errors() -> None:
    tasks.snooze.enqueue(1)
    cancel_itself.enqueue()
    assert [attempt.outcome for attempt in run_jobs(raise_errors=True)] == ["snoozed", "cancelled"]
