"""A request is not lost when an existing job with the same unique key takes its place."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.db import connection, transaction
from django.db.models.functions import Now
from django.tasks.exceptions import InvalidTask
from django.tasks.signals import task_enqueued

from django_pgqueue import Limit, task
from django_pgqueue.jobs.claim import ClaimSize, claim
from django_pgqueue.jobs.results import task_result_from_lease
from django_pgqueue.models import Job
from django_pgqueue.testing import assert_enqueued, run_jobs
from testproject import consumer
from tests.support.concurrency import DatabaseThread
from tests.support.jobs import cancel_expired_jobs, claim_one

pytestmark = pytest.mark.django_db(transaction=True)

MINUTE = timedelta(minutes=1)
HOUR = timedelta(hours=1)
Enqueue = Callable[[Any], Any]

each_enqueue_method = pytest.mark.parametrize(
    "enqueue",
    [
        pytest.param(lambda task: task.enqueue(1), id="enqueue"),
        pytest.param(lambda task: async_to_sync(task.aenqueue)(1), id="aenqueue"),
        pytest.param(lambda task: task.enqueue_many([1, 1])[0], id="enqueue_many"),
    ],
)


@task(unique_key="{order_id}")
def invoice(order_id: int) -> None: ...


@task(unique_key="{order_id}", unique_until="start")
def index(order_id: int) -> None: ...


def get_states() -> list[str]:
    return list(Job.objects.order_by("pk").values_list("state", flat=True))


@each_enqueue_method
@pytest.mark.parametrize("expires", [None, HOUR])
def test_duplicate_is_enqueued_if_original_job_starts_before_commit(
    enqueue: Enqueue, expires: timedelta | None, request: pytest.FixtureRequest
) -> None:
    enqueue(index.using(expires=expires))
    announced = []

    def receiver(task_result: Any, **kwargs: Any) -> None:
        announced.append(int(task_result.id))

    task_enqueued.connect(receiver)
    request.addfinalizer(lambda: task_enqueued.disconnect(receiver))
    with transaction.atomic():
        assert enqueue(index.using(expires=expires)).existing
        DatabaseThread(claim_one).result()  # Fails if the duplicate has locked the job.
    assert get_states() == ["running", "ready"]
    assert announced == [Job.objects.ready().get().pk]


def test_duplicate_is_dropped_if_original_job_is_still_waiting_at_commit() -> None:
    index.enqueue(1)
    with transaction.atomic():
        index.enqueue(1)
    assert get_states() == ["ready"]


def fail() -> None:
    raise ZeroDivisionError


@contextmanager
def commit_with_failing_callback() -> Iterator[None]:
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        transaction.on_commit(fail)
        yield


@contextmanager
def commit_without_atomic() -> Iterator[None]:
    transaction.set_autocommit(False)
    try:
        yield
        transaction.commit()
    finally:
        transaction.rollback()
        connection.run_on_commit.clear()  # The process exits without restoring autocommit.
        transaction.set_autocommit(True)


@each_enqueue_method
@pytest.mark.parametrize("commit", [commit_with_failing_callback, commit_without_atomic])
def test_change_is_processed_although_no_callback_runs(enqueue: Enqueue, commit: Any) -> None:
    first = enqueue(index)
    with commit():
        for _ in range(3):
            assert enqueue(index).id == first.id
        DatabaseThread(lambda: consumer.complete(claim_one())).result()
    assert get_states() == ["done", "scheduled"]
    run_jobs(at=MINUTE)
    assert list(Job.objects.values_list("state", "payload__args")) == [("done", [1])] * 2


def test_backup_job_keeps_the_options_of_its_request() -> None:
    index.enqueue(1)
    limited = index.using(run_after=HOUR, priority=5, limit=Limit("backups", 1), headers={"tenant": 7})
    with commit_with_failing_callback():
        limited.enqueue(1)
    job = Job.objects.get(state="scheduled")
    assert (job.priority, job.limit_key, job.headers) == (5, "backups", {"tenant": 7})
    assert job.run_after == job.enqueued_at + HOUR


def test_backup_job_of_a_rolled_back_savepoint_is_inserted_again() -> None:
    index.enqueue(1)
    with commit_with_failing_callback():
        with transaction.atomic():
            index.enqueue(1)
            transaction.set_rollback(True)
        index.enqueue(1)
    assert get_states() == ["ready", "scheduled"]


def test_backup_jobs_of_concurrent_transactions_do_not_wait_for_each_other() -> None:
    index.enqueue(1)
    with transaction.atomic():
        index.enqueue(1)
        assert DatabaseThread(transaction.atomic(lambda: index.enqueue(1))).result().existing
    assert get_states() == ["ready"]


def test_duplicate_in_autocommit_mode_needs_no_backup_job() -> None:
    index.enqueue(1)
    index.enqueue(1)
    assert get_states() == ["ready"]


@pytest.mark.django_db
def test_duplicate_inside_test_case_needs_no_backup_job() -> None:
    index.enqueue(1)
    index.enqueue_many([1])
    assert get_states() == ["ready"]


def test_cancelled_duplicate_is_not_enqueued_again_after_commit() -> None:
    index.enqueue(1)
    with transaction.atomic():
        index.enqueue(1).cancel()
    assert get_states() == ["cancelled"]


def test_duplicate_is_dropped_by_default_even_if_original_job_finishes_before_commit() -> None:
    invoice.using(expires=MINUTE).enqueue(1)
    with transaction.atomic():
        invoice.enqueue(1)
        DatabaseThread(lambda: consumer.complete(claim_one())).result()
    assert get_states() == ["done"]


@pytest.mark.parametrize("earlier_jobs", [0, 1])
def test_repeated_duplicates_in_one_transaction_add_one_job(earlier_jobs: int) -> None:
    index.enqueue_many([1] * earlier_jobs)
    with transaction.atomic():
        for _ in range(5):
            transaction.on_commit(lambda: claim(worker="A"))
            index.enqueue(1)
    assert get_states() == ["running"] * (earlier_jobs + 1)


def test_duplicate_enqueued_in_rolled_back_savepoint_creates_no_job() -> None:
    index.enqueue_many([1, 2])
    with transaction.atomic():
        with transaction.atomic():
            index.enqueue_many([1, 2])
            transaction.set_rollback(True)
        index.enqueue(1)
        DatabaseThread(lambda: claim(worker="A", size=ClaimSize(limit=2))).result()
    assert Job.objects.ready().get().unique_key == "1"


@each_enqueue_method
@pytest.mark.parametrize(
    ("first", "second"), [(MINUTE, HOUR), (HOUR, MINUTE), (MINUTE, None), (None, MINUTE)]
)
def test_enqueueing_duplicate_keeps_the_later_expiry_time(enqueue: Enqueue, first: Any, second: Any) -> None:
    enqueue(invoice.using(expires=first))
    assert enqueue(invoice.using(expires=second)).existing
    job = Job.objects.get()
    if None in (first, second):
        assert job.expires_at is None
    else:
        assert job.expires_at >= job.enqueued_at + HOUR


@pytest.mark.django_db
def test_enqueueing_duplicate_extends_job_expiry_inside_test_case() -> None:
    assert connection.in_atomic_block
    invoice.using(expires=MINUTE).enqueue(1)
    invoice.using(expires=HOUR).enqueue(1)
    assert_enqueued(invoice.using(expires=MINUTE), 1)
    run_jobs(at=2 * MINUTE)
    assert get_states() == ["done"]


def test_enqueueing_duplicate_extends_expiry_of_running_job() -> None:
    invoice.using(expires=MINUTE).enqueue(1)
    claim_one()
    with transaction.atomic():
        Job.objects.select_for_update().get()
        assert DatabaseThread(lambda: invoice.enqueue(1)).result().existing
    invoice.enqueue(1)
    assert Job.objects.get().expires_at is None


@each_enqueue_method
def test_duplicate_is_enqueued_if_original_job_expires_before_commit(enqueue: Enqueue) -> None:
    invoice.using(expires=MINUTE).enqueue(1)
    with transaction.atomic():
        assert enqueue(invoice.using(expires=HOUR)).existing
        DatabaseThread(lambda: (Job.objects.update(expires_at=Now()), cancel_expired_jobs())).result()
    assert get_states() == ["cancelled", "ready"]


def test_replaceable_job_stops_preventing_duplicates_once_it_starts() -> None:
    result = invoice.using(on_duplicate="replace").enqueue(1)
    running_task = task_result_from_lease(claim_one(), task=invoice, status=result.status).task
    assert not running_task.enqueue(1).existing
    assert get_states() == ["running", "ready"]


def test_replaceable_job_cannot_be_declared_unique_until_it_finishes() -> None:
    for declare in (
        lambda: task(on_duplicate="replace", unique_until="end")(invoice.func),
        lambda: invoice.using(on_duplicate="replace", unique_until="end"),
        lambda: invoice.using(on_duplicate="replace").using(unique_until="end"),
    ):
        with pytest.raises(InvalidTask, match="cannot be combined with unique_until='end'"):
            declare()


@each_enqueue_method
def test_enqueueing_raises_if_the_keys_holder_is_never_found(
    enqueue: Enqueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    invoice.enqueue(1)
    for module in ("enqueue", "bulk"):
        monkeypatch.setattr(
            f"django_pgqueue.jobs.{module}.find_or_replace_duplicates", lambda *args, **kwargs: {}
        )
    with pytest.raises(RuntimeError, match=r"Could not enqueue .*invoice after \d+ tries"):
        enqueue(invoice)
    assert Job.objects.count() == 1
