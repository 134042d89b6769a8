"""Tests for unique keys, which allow at most one unfinished job per key."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest
from django.db import connection, connections, transaction
from django.tasks import TaskResultStatus
from django.tasks.exceptions import InvalidTask
from django.tasks.signals import task_enqueued

from django_pgqueue import Limit, operations, task
from django_pgqueue.constants import Verdict
from django_pgqueue.jobs.claim import claim
from django_pgqueue.models import Effect, Event, Job
from testproject.consumer import complete, fail, release
from testproject.shop.models import Order

WORKER = "worker-1"


@task
def noop(*args: object, **kwargs: object) -> None:
    """Accept any arguments and do nothing."""


def new_order(number: str) -> Order:
    return Order.objects.create(number=number, customer="Ada", email="ada@example.com", amount="12.50")


@pytest.mark.django_db(transaction=True)
def test_enqueueing_duplicate_does_not_break_the_callers_transaction() -> None:
    first = noop.using(unique_key="k", run_after=timedelta(hours=1)).enqueue("first")
    with transaction.atomic():
        new_order("A")
        second = noop.using(unique_key="k").enqueue("second")
        new_order("B")
    assert second.id == first.id
    assert second.args == ["first"]
    assert second.status == TaskResultStatus.READY
    assert Order.objects.count() == 2
    assert Job.objects.count() == 1


@pytest.mark.django_db
def test_duplicate_in_same_transaction_returns_existing_job() -> None:
    assert noop.using(unique_key="k").enqueue().id == noop.using(unique_key="k").enqueue().id
    assert Job.objects.count() == 1


@pytest.mark.django_db
def test_duplicate_does_not_send_task_enqueued() -> None:
    received: list[str] = []

    def receiver(task_result, **kwargs) -> None:
        received.append(task_result.id)

    task_enqueued.connect(receiver)
    try:
        first = noop.using(unique_key="k").enqueue()
        noop.using(unique_key="k").enqueue()
    finally:
        task_enqueued.disconnect(receiver)
    assert received == [first.id]


@pytest.mark.django_db
def test_unique_key_is_held_until_job_finishes() -> None:
    unique = noop.using(unique_key="k")
    first = unique.enqueue()
    (lease,) = claim(worker=WORKER)
    assert unique.enqueue().id == first.id
    assert unique.enqueue().status == TaskResultStatus.RUNNING
    assert complete(lease) == Verdict.ACCEPTED
    second = unique.enqueue()
    assert second.id != first.id
    assert Job.objects.count() == 2


@pytest.mark.django_db
def test_none_unique_key_disables_deduplication() -> None:
    for _ in range(3):
        noop.enqueue()
        other_task.using(unique_key=None).enqueue()
    assert Job.objects.filter(unique_key=None).count() == 6


@task(unique_key="one")
def other_task(*args: object, **kwargs: object) -> None:
    """A second no-op task, with a fixed unique key."""


@pytest.mark.django_db
def test_unique_key_is_scoped_by_task_not_queue() -> None:
    first = noop.using(unique_key="one").enqueue()
    assert not other_task.enqueue().existing
    again = noop.using(unique_key="one", queue_name="receipts").enqueue()
    assert (again.id, again.existing, first.existing) == (first.id, True, False)


@pytest.mark.django_db
def test_unique_until_start_option_allows_duplicate_once_job_is_claimed() -> None:
    """The key stays free even if the job is later released or retried."""
    index = noop.using(unique_key="k", unique_until="start")
    first = index.enqueue(1)
    assert index.enqueue(2).id == first.id
    (lease,) = claim(worker=WORKER)
    second = index.enqueue(3)
    assert not second.existing and index.enqueue(4).id == second.id
    assert release(lease) == Verdict.ACCEPTED
    assert index.enqueue(5).id == second.id
    (lease,) = claim(worker=WORKER)
    assert fail(lease, ValueError(), delay=None) == Verdict.ACCEPTED
    assert operations.retry(first), "the retry must not conflict with the newer job"
    assert Job.objects.filter(state="ready").count() == 2


@pytest.mark.django_db
def test_running_unique_job_prevents_duplicate_with_different_uniqueness_option() -> None:
    first = noop.using(unique_key="k").enqueue()
    claim(worker=WORKER)
    assert noop.using(unique_key="k", unique_until="start").enqueue().id == first.id


@pytest.mark.django_db
def test_replace_overwrites_arguments_and_options_of_waiting_job() -> None:
    replacing = noop.using(unique_key="k", on_duplicate="replace")
    first = replacing.using(run_after=timedelta(hours=1), headers={"tenant": 1}).enqueue("old")
    options = {"queue_name": "receipts", "priority": 9, "max_attempts": 2, "expires": timedelta(hours=3)}
    second = replacing.using(
        run_after=timedelta(hours=2), limit=Limit("l", concurrency=1), **options
    ).enqueue("new")
    assert (second.id, second.existing, second.args) == (first.id, True, ["new"])
    job = Job.objects.get()
    assert (job.queue, job.priority, job.max_attempts, job.headers) == ("receipts", 9, 2, None)
    assert job.run_after - job.enqueued_at == timedelta(hours=2)
    assert job.expires_at - job.enqueued_at == timedelta(hours=3)
    assert (job.limit_key, job.limit_concurrency) == ("l", 1)
    replacing.enqueue("now")
    assert Job.objects.get().state == "ready"
    assert list(Event.objects.values_list("job_id", "kind")) == [(job.pk, "replaced")] * 2


@pytest.mark.django_db
def test_replacing_a_job_resets_its_attempts_and_saved_results() -> None:
    """Results saved by the first attempt are only valid for the old arguments."""
    replacing = noop.using(unique_key="k", on_duplicate="replace", max_attempts=2)
    first = noop.using(unique_key="k", max_attempts=2).enqueue("old")
    (lease,) = claim(worker=WORKER)
    Effect.objects.create(job_id=lease.job_id, key="mail", generation=1, result="sent to old")
    fail(lease, ValueError(), delay=timedelta(0))
    before = Job.objects.get().enqueued_at
    until_start = replacing.using(unique_until="start", max_attempts=1)
    assert until_start.enqueue("new").id == first.id
    job = Job.objects.get()
    assert (job.attempts, job.max_attempts, job.generation) == (0, 1, 1)
    assert job.enqueued_at > before, "enqueued_at must change to give a new idempotency key"
    assert not Effect.objects.exists()
    assert until_start.enqueue("newest").id == first.id, (
        "the replaced job must keep its key until it finishes"
    )


@pytest.mark.django_db
def test_enqueue_in_replace_mode_returns_running_job_unchanged() -> None:
    first = noop.using(unique_key="k").enqueue("old")
    claim(worker=WORKER)
    result = noop.using(unique_key="k", on_duplicate="replace").enqueue("new")
    assert (result.id, result.existing, result.args) == (first.id, True, ["old"])
    assert not Event.objects.exists()


@pytest.mark.django_db
def test_task_result_preserves_uniqueness_options() -> None:
    task = noop.using(unique_key="k", unique_until="start", headers={"tenant": 42})
    result = task.enqueue()
    result.refresh()
    assert result.task == noop.get_result(result.id).task == task
    assert result.existing is False


@pytest.mark.parametrize(
    "change",
    [{"unique_until": "started"}, {"on_duplicate": "update"}, {"unique_key": ""}, {"unique_key": 5}],
    ids=str,
)
def test_invalid_uniqueness_option_error_names_option_and_value(change: dict[str, Any]) -> None:
    ((name, value),) = change.items()
    with pytest.raises(InvalidTask, match=f"{name} must be .*{value!r}"):
        noop.using(**change)


@pytest.mark.django_db
def test_retry_with_unique_key_conflict_reports_conflicting_job() -> None:
    old = noop.using(unique_key="k").enqueue()
    assert old.cancel()
    holder = noop.using(unique_key="k").enqueue()
    reply = operations.retry(old)
    assert (bool(reply), reply.holder) == (False, int(holder.id))
    assert str(reply) == f"another unfinished job has the same unique key: job {holder.id}"


def run_in_threads(number: int, work: Callable[[int], object]) -> list[object]:
    """Run `work` in threads that start together and close their connections."""
    start = threading.Barrier(number)

    def run(index: int) -> object:
        try:
            start.wait(10)
            return work(index)
        finally:
            connections.close_all()

    with ThreadPoolExecutor(number) as pool:
        return list(pool.map(run, range(number)))


@pytest.mark.django_db(transaction=True)
def test_concurrent_enqueues_with_same_key_create_one_job() -> None:
    for iteration in range(5):
        ids = run_in_threads(
            8, lambda index, iteration=iteration: noop.using(unique_key=f"k{iteration}").enqueue(index).id
        )
        assert len(set(ids)) == 1
    assert Job.objects.count() == 5


@pytest.mark.django_db(transaction=True)
def test_concurrent_duplicate_enqueues_succeed_when_some_roll_back() -> None:
    def work(index: int) -> str | None:
        try:
            with transaction.atomic():
                result = noop.using(unique_key="k").enqueue(index)
                if index < 4:
                    raise ZeroDivisionError
        except ZeroDivisionError:
            return None
        return result.id

    ids = [found for found in run_in_threads(8, work) if found is not None]
    job = Job.objects.get()
    assert set(ids) == {str(job.pk)}
    assert job.payload["args"][0] >= 4


@pytest.mark.django_db(transaction=True)
def test_concurrent_duplicate_is_enqueued_if_first_enqueue_rolls_back() -> None:
    inserted, waits = threading.Event(), threading.Event()
    unique = noop.using(unique_key="k")

    def first() -> None:
        try:
            with transaction.atomic():
                unique.enqueue("first")
                inserted.set()
                assert waits.wait(10)
                transaction.set_rollback(True)
        finally:
            connections.close_all()

    def second() -> str:
        try:
            assert inserted.wait(10)
            return unique.enqueue("second").id
        finally:
            connections.close_all()

    with ThreadPoolExecutor(2) as pool:
        one, two = pool.submit(first), pool.submit(second)
        assert inserted.wait(10)
        wait_for_blocked_insert()
        assert not two.done()
        waits.set()
        one.result(10)
        second_id = two.result(10)
        assert str(Job.objects.get().pk) == second_id
    assert Job.objects.get().payload["args"] == ["second"]


def wait_for_blocked_insert() -> None:
    for _ in range(500):
        with connection.cursor() as cursor:
            cursor.execute(
                "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()"
                " AND wait_event_type = 'Lock' AND query LIKE '%%ON CONFLICT%%'"
            )
            if cursor.fetchone()[0]:
                return
        time.sleep(0.02)
    raise AssertionError("Timed out waiting for an INSERT to block on a lock.")


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
def test_unique_enqueue_succeeds_during_concurrent_completions() -> None:
    stop = threading.Event()

    def consume() -> int:
        completed = 0
        try:
            while not stop.is_set():
                for lease in claim(worker=WORKER):
                    complete(lease)
                    completed += 1
        finally:
            connections.close_all()
        return completed

    with ThreadPoolExecutor(1) as pool:
        consumer = pool.submit(consume)
        try:
            ids = run_in_threads(
                4, lambda index: [noop.using(unique_key="k").enqueue().id for _ in range(50)]
            )
        finally:
            stop.set()
        assert consumer.result(10) >= 1
    assert len({job_id for found in ids for job_id in found}) == Job.objects.count()
