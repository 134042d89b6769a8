"""`run_jobs()`, inside a test's transaction and outside."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest
from django.db import connection, transaction
from django.test import TestCase, TransactionTestCase
from django.utils import timezone

from django_pgqueue.constants import State
from django_pgqueue.models import Failure, Job, Rejection
from django_pgqueue.signals import job_failed
from django_pgqueue.testing import arun_jobs, run_jobs
from testproject.shop.models import Order
from tests.support.tools import new_job
from tests.testing import tasks
from tests.testing.test_transactions import orders

HOUR = timedelta(hours=1)


def states() -> list[str]:
    return list(Job.objects.order_by("pk").values_list("state", flat=True))


class Common:
    """What holds with a test's transaction and without one."""

    def test_each_job_that_is_due_runs_once_best_priority_first(self) -> None:
        for number, priority in {"low": -1, "high": 5, "middle": 0}.items():
            tasks.order.using(priority=priority).enqueue(number)
        tasks.follow.enqueue("later")
        ran = run_jobs()
        assert orders() == ["high", "middle", "low"]
        assert [attempt.value for attempt in ran.done[:3]] == ["ordered high", "ordered middle", None]
        assert tasks.said == ["high", "middle", "low"]  # by callbacks of on_commit
        assert str(run_jobs()) == "1 done\n  done      tests.testing.tasks.order('later') -> 'ordered later'"
        assert states() == [State.DONE] * 5

    def test_a_failed_job_runs_again_as_its_policy_says(self) -> None:
        result = tasks.stumble.enqueue(2)
        (attempt,) = run_jobs().retried
        assert (attempt.delay, str(attempt.error)) == (timedelta(minutes=10), "attempt 1")
        assert "1 job(s) waiting. The next is due in 0:09:5" in str(run_jobs())
        assert len(run_jobs(at=timedelta(minutes=9))) == 0
        assert len(run_jobs(at=timedelta(minutes=10)).retried) == 1
        assert len(run_jobs(at=timezone.now() + HOUR).done) == 1
        result.refresh()
        assert (result.attempts, len(result.errors)) == (3, 2)

    def test_until_idle_runs_what_jobs_enqueue_and_what_is_to_run_again(self) -> None:
        tasks.follow.enqueue("followed")
        tasks.stumble.enqueue(9)
        tasks.snooze.enqueue(24)
        tasks.order.using(run_after=HOUR).enqueue("not yet")
        ran = run_jobs(until_idle=True)
        assert (len(ran.done), len(ran.retried), len(ran.failed), len(ran.snoozed)) == (3, 2, 1, 1)
        assert orders() == ["followed"]
        assert sorted(states()) == ["done", "done", "done", "failed", "scheduled"]

    def test_time_passes_for_what_jobs_leave_behind(self) -> None:
        tasks.poll.enqueue(minutes=10)
        assert len(run_jobs(until_idle=True, at=HOUR)) == 7  # now, and six times
        tasks.later.enqueue("chained", hours=2)
        run_jobs(until_idle=True, at=1.5 * HOUR)
        assert orders() == []
        run_jobs(until_idle=True, at=HOUR)
        assert orders() == ["chained"]

    def test_an_error_is_on_record_and_comes_out_if_asked_for(self) -> None:
        told: list[Any] = []
        job_failed.connect(receiver := lambda **given: told.append(given["kind"]))
        tasks.give_up.enqueue()
        assert "DoNotRetry: no use" in str(run_jobs())
        tasks.stumble.enqueue(1)
        with pytest.raises(ValueError, match="attempt 1") as caught:
            run_jobs(raise_errors=True)
        assert "retried   tests.testing.tasks.stumble(1)" in caught.value.__notes__[0]
        tasks.leave.enqueue(3)
        assert [type(attempt.error) for attempt in run_jobs()] == [SystemExit]
        assert (told, Failure.objects.count()) == (["error"], 3)
        job_failed.disconnect(receiver)

    def test_a_transactional_task_leaves_all_or_nothing(self) -> None:
        tasks.in_one.enqueue("all")
        tasks.in_one.enqueue("nothing", error=True)
        tasks.duplicate.enqueue("all")
        ran = run_jobs()
        assert ([a.value for a in ran.done], len(ran.retried)) == (["all"], 2)
        assert orders() == ["all"]

    def test_async_tasks_have_all_of_their_context(self) -> None:
        tasks.by_itself_async.enqueue("a")
        tasks.in_one_async.enqueue("b")
        tasks.in_one_async.enqueue("nothing", error=True)
        ran = run_jobs()
        assert ([attempt.value for attempt in ran.done], len(ran.retried)) == (["a", "b"], 1)
        assert orders() == ["a kept", "a done", "b"]

    def test_a_refused_write_is_on_record_though_its_transaction_is_gone(self) -> None:
        tasks.lose.enqueue()
        ran = run_jobs()
        assert (len(ran), len(ran.rejected), orders()) == (1, 1, [])
        assert Rejection.objects.get().action == "fence"

    def test_each_database_commits_by_itself(self) -> None:
        tasks.elsewhere.enqueue("there")
        assert run_jobs().done
        assert [order.number for order in Order.objects.using("other").all()] == ["there"]

    def test_a_unique_key_is_the_jobs_for_as_long_as_it_runs(self) -> None:
        job = tasks.again.using(unique_key="one").enqueue(1)
        assert len(run_jobs(until_idle=True).done) == 1
        assert tasks.said == [job.id]

    def test_a_job_learns_of_its_cancellation_when_it_looks(self) -> None:
        tasks.stop_when_told.enqueue("Ada")
        tasks.stop_when_told_async.enqueue("Ada")
        assert len(run_jobs().cancelled) == 2
        assert (states(), tasks.said) == (["cancelled"] * 2, [])

    def test_a_job_over_its_timeout_ends_as_one(self) -> None:
        tasks.slow.enqueue()
        (attempt,) = run_jobs().retried
        assert type(attempt.error).__name__ == "JobTimeout"
        assert Failure.objects.get().kind == "timeout"

    def test_only_the_statements_of_the_jobs_are_counted(self) -> None:
        tasks.order.enqueue("counted")
        tasks.nothing.enqueue()
        with self.assertNumQueries(3):  # type: ignore[attr-defined]
            run_jobs()


class InATestCase(Common, TestCase):
    """On savepoints."""

    databases = {"default", "other"}

    @classmethod
    def setUpTestData(cls) -> None:
        tasks.nothing.enqueue()
        run_jobs()

    def setUp(self) -> None:
        Job.objects.all().delete()

    async def test_async_tests_await_it(self) -> None:
        await tasks.order_async.aenqueue("async")
        await tasks.order.aenqueue("sync")
        with pytest.raises(RuntimeError, match="await arun_jobs"):
            run_jobs()
        assert len((await arun_jobs()).done) == 2

    def test_sub_tests_and_blocks_of_the_test(self) -> None:
        for number in ("a", "b"):
            with self.subTest(number), transaction.atomic():
                tasks.order.enqueue(number)
                assert len(run_jobs().done) == 1
        with pytest.raises(ZeroDivisionError), transaction.atomic():
            tasks.order.enqueue("c")
            run_jobs()
            _ = 1 / 0
        assert (orders(), states()) == (["a", "b"], ["done", "done"])

    def test_jobs_that_are_enqueued_on_commit(self) -> None:
        transaction.on_commit(lambda: tasks.order.enqueue("never"))
        assert "captureOnCommitCallbacks(execute=True)" in str(run_jobs())
        with self.captureOnCommitCallbacks(execute=True):
            transaction.on_commit(lambda: tasks.order.enqueue("captured"))
        run_jobs()
        assert orders() == ["captured"]


class OnItsOwn(Common, TransactionTestCase):
    """Committed."""

    databases = {"default", "other"}


@pytest.mark.django_db
def test_a_job_costs_two_statements_so_that_a_thousand_take_a_fair_time() -> None:
    counts = []
    for size in (3, 13):
        tasks.nothing.enqueue_many([()] * size)
        sent: list[str] = []

        def note(execute: Any, sql: str, *more: Any, sent: list[str] = sent) -> Any:
            sent.append(sql)
            return execute(sql, *more)

        with connection.execute_wrapper(note):
            assert len(run_jobs().done) == size
        counts.append(len(sent))
    assert counts[1] - counts[0] == 2 * 10


@pytest.mark.django_db
def test_a_job_whose_task_is_unknown_is_released_once_and_says_why() -> None:
    new_job(task="tests.testing.tasks.renamed")
    (attempt,) = run_jobs(until_idle=True)
    assert (attempt.outcome, attempt.number) == ("released", 1)
    assert "tests.testing.tasks.renamed()" in str(attempt) and "renamed" in attempt.note


@pytest.mark.django_db
def test_wrong_words_are_named() -> None:
    with pytest.raises(ValueError, match="lists the queue 'reciepts'. Available queues: .*'receipts'"):
        run_jobs(queue="reciepts")
    with pytest.raises(TypeError, match="timedelta from now or a datetime, got 5"):
        run_jobs(at=5)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="past"):
        run_jobs(at=-HOUR)
    tasks.poll.enqueue(minutes=1)
    with pytest.raises(TimeoutError, match=r"attempts: \d+ of tests.testing.tasks.poll"):
        run_jobs(until_idle=True, timeout=timedelta(seconds=0.2))


@pytest.mark.django_db(databases=["default", "other"])
def test_a_queue_in_another_database() -> None:
    Job.objects.using("other").create(task=tasks.nothing.module_path)
    assert len(run_jobs()) == 0
    assert len(run_jobs(using="other").done) == 1
