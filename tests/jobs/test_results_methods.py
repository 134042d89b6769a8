"""Tests for `JobResult.cancel()`, `JobResult.wait()` and their async variants."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from datetime import timedelta
from typing import Any
from unittest.mock import Mock

import pytest
from asgiref.sync import async_to_sync
from django.core.exceptions import SynchronousOnlyOperation
from django.db import connection, connections, transaction
from django.tasks import TaskResultStatus, task_backends
from django.tasks.exceptions import TaskResultDoesNotExist

from django_pgqueue.compat import TaskResult
from django_pgqueue.jobs import claim
from django_pgqueue.jobs.results import JobResult
from django_pgqueue.models import Event, Job
from testproject import consumer
from tests.support.concurrency import DatabaseThread
from tests.support.jobs import claim_one
from tests.worker.batches import run_worker, succeed

with_db = pytest.mark.django_db
with_transactional_db = pytest.mark.django_db(transaction=True)


@with_transactional_db
def test_cancel_reports_whether_job_was_cancelled_or_only_requested() -> None:
    result = succeed.enqueue()
    assert isinstance(result, JobResult)
    claim_one()
    assert str(result.cancel(by="anna")) == "cancellation requested"
    assert Event.objects.get().actor == "anna"
    assert str(succeed.get_result(succeed.enqueue().id).cancel()) == "cancelled"


@with_transactional_db
def test_waiting_for_finished_job_refreshes_and_returns_the_same_result_object() -> None:
    result = succeed.enqueue(7)
    run_worker()
    assert result.wait(timeout=0) is result
    assert (result.return_value, result.status) == (7, TaskResultStatus.SUCCESSFUL)


@with_transactional_db
def test_wait_returns_when_job_fails() -> None:
    result = succeed.enqueue()
    lease = claim_one()
    waiting = DatabaseThread(lambda: result.wait(timeout=timedelta(seconds=60)))
    consumer.fail(lease, ValueError("no"))
    assert waiting.result().errors[0].exception_class is ValueError


@with_transactional_db
def test_wait_timeout_message_includes_state_and_hint() -> None:
    result = succeed.enqueue()
    with pytest.raises(
        TimeoutError, match=r"still ready after 0\.05 s\. Check that a worker is running for queue 'default'"
    ):
        result.wait(timeout=0.05)
    claim_one()
    with pytest.raises(TimeoutError, match=f"job {result.id} is still running after 0 s$"):
        result.wait(timedelta(0))


@with_transactional_db
@pytest.mark.parametrize("seconds", [0.15, 0.4, 1.5, 4.5, 60])
def test_wait_is_late_by_at_most_a_tenth_or_a_second(seconds: float, monkeypatch: pytest.MonkeyPatch) -> None:
    result = succeed.enqueue()
    pauses: list[float] = []

    def sleep(pause: float) -> None:
        pauses.append(pause)
        if sum(pauses) >= seconds:
            result.cancel()

    monkeypatch.setattr("django_pgqueue.jobs.polling.seconds_since_boot", lambda: sum(pauses))
    monkeypatch.setattr("django_pgqueue.jobs.results.time", Mock(sleep=sleep))
    result.wait()
    assert sum(pauses) - seconds <= min(seconds / 10, 1)
    assert len(pauses) < 60 + seconds


@with_transactional_db
def test_wait_on_deleted_job_raises() -> None:
    result = succeed.enqueue()
    Job.objects.all().delete()
    with pytest.raises(TaskResultDoesNotExist):
        result.wait()


@with_transactional_db
def test_wait_on_uncommitted_job_raises() -> None:
    with transaction.atomic():
        result = succeed.enqueue()
        with transaction.atomic(), pytest.raises(RuntimeError, match="workers cannot see it yet"):
            result.wait()
        with transaction.atomic():
            nested = succeed.enqueue()
        with pytest.raises(
            RuntimeError, match=f"job {nested.id}: it was enqueued or changed in this transaction"
        ):
            nested.wait(timeout=5)
    with transaction.atomic(), pytest.raises(TimeoutError):  # The job is committed by now.
        result.wait(timeout=0)
    with transaction.atomic():
        succeed.enqueue()  # Assigns a new transaction ID.
        with pytest.raises(TimeoutError):
            result.wait(timeout=0)


@with_transactional_db
def test_wait_in_repeatable_read_transaction_raises() -> None:
    result = succeed.enqueue()
    with transaction.atomic():
        with connection.cursor() as cursor:
            cursor.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        with pytest.raises(RuntimeError, match="does not use READ COMMITTED"):
            result.wait(timeout=5)


@with_db
def test_waiting_for_result_inside_test_case_raises_helpful_error() -> None:
    result = succeed.enqueue()
    with pytest.raises(RuntimeError, match=r"django_pgqueue\.testing\.run_jobs\(\)"):
        result.wait(timeout=5)
    consumer.complete(claim.claim(worker="A")[0], 3)
    assert result.wait(timeout=5).return_value == 3


@with_transactional_db
@pytest.mark.parametrize("timeout", ["5", True, float("nan")])
def test_invalid_wait_timeout_raises_type_error(timeout: object) -> None:
    with pytest.raises(TypeError, match="timeout must be a timedelta, a number of seconds or None"):
        succeed.enqueue().wait(timeout=timeout)


@with_transactional_db
def test_result_can_be_awaited_and_cancelled_from_async_code() -> None:
    result = succeed.enqueue()

    async def use() -> tuple[str, str]:
        with pytest.raises(TimeoutError):
            await result.await_(timeout=0.01)
        reply = await result.acancel(by="anna")
        return str(reply), (await result.await_(timeout=60)).status

    assert async_to_sync(use)() == ("cancelled", TaskResultStatus.FAILED)


@with_db
def test_sync_methods_on_event_loop_suggest_async_variants() -> None:
    result = succeed.enqueue()

    async def use() -> None:
        with pytest.raises(SynchronousOnlyOperation, match=r"await result\.await_\(\)"):
            result.wait()
        with pytest.raises(SynchronousOnlyOperation, match=r"await result\.acancel\(\)"):
            result.cancel()

    async_to_sync(use)()


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("alias", ["removed", "replaced"])
def test_job_can_be_cancelled_after_its_backend_is_removed_from_settings(alias: str, settings) -> None:
    dummy = TaskResult.__module__.removesuffix(".base") + ".backends.dummy.DummyBackend"
    settings.TASKS = {**settings.TASKS, "replaced": {"BACKEND": dummy}}
    job = Job.objects.create(task="shop.gone", backend=alias)
    result = task_backends["default"].get_result(str(job.pk))
    assert result.backend == alias
    assert result.cancel()
    job.refresh_from_db()
    assert job.state == "cancelled"


@pytest.fixture
def pooled_connection(transactional_db: None) -> Iterator[Any]:
    """Give this thread a connection from a pool, and yield it."""
    original, pooled = connections["default"], connections["default"].copy()
    pooled.settings_dict["CONN_MAX_AGE"] = 0
    pooled.settings_dict["OPTIONS"]["pool"] = {"min_size": 1, "max_size": 1}
    connections["default"] = pooled
    yield pooled
    connections["default"] = original
    pooled.close()
    pooled.close_pool()


@pytest.mark.parametrize("is_async", [False, True])
def test_returned_connection_stays_in_the_pool_between_polls(pooled_connection, is_async: bool) -> None:
    result = succeed.enqueue()
    wait = async_to_sync(result.await_) if is_async else result.wait
    pooled_connection.close()
    with pytest.raises(TimeoutError):
        wait(timeout=0.05)
    assert pooled_connection.connection is None

    def finish_job() -> None:
        with pooled_connection.pool.connection(timeout=10) as other:
            other.execute("UPDATE django_pgqueue_job SET state = 'cancelled', finished_at = now()")

    with ThreadPoolExecutor() as executor:
        executor.submit(finish_job)
        wait(timeout=10)
    assert result.cancelled


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("state", ["setting", "transaction", "iterator", "advisory lock"])
def test_waiting_keeps_the_callers_pooled_connection(pooled_connection, state: str, is_async: bool) -> None:
    result, _ = succeed.enqueue(), succeed.enqueue()
    with ExitStack() as stack:
        if state == "setting":
            pooled_connection.cursor().execute("SET shop.tenant = 'acme'")
        elif state == "transaction":
            stack.enter_context(transaction.atomic())
        elif state == "iterator":
            next(stack.enter_context(closing(Job.objects.iterator(chunk_size=1))))
        else:
            pooled_connection.cursor().execute("SELECT pg_advisory_lock(1)")
        checkouts = pooled_connection.pool.get_stats()["requests_num"]
        with pytest.raises(TimeoutError):
            (async_to_sync(result.await_) if is_async else result.wait)(timeout=0.05)
        assert pooled_connection.pool.get_stats()["requests_num"] == checkouts
