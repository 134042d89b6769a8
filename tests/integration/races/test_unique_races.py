"""Under concurrency, each unique key belongs to one job and no statement violates the unique index."""

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import pytest
from django.db import IntegrityError, connection, transaction
from django.tasks.signals import task_enqueued

from django_pgqueue import operations, task
from django_pgqueue.constants import State
from django_pgqueue.jobs import bulk, claim, reclaim
from django_pgqueue.jobs.claim import ClaimSize
from django_pgqueue.maintenance import expire, promote
from django_pgqueue.models import Event, Job
from testproject import consumer
from tests.support.concurrency import DatabaseThread, run_concurrently, wait_until_blocked
from tests.support.jobs import row

pytestmark = pytest.mark.django_db(transaction=True)

KEYS = 3


@task(unique_key="{key}", max_attempts=3)
def until_end(key: int, number: int = 0) -> None:
    """Hold the unique key until the job finishes."""


@task(unique_key="{key}", unique_until="start", max_attempts=3)
def until_start(key: int, number: int = 0) -> None:
    """Hold the key until the first claim."""


@contextmanager
def assert_no_integrity_errors() -> Iterator[None]:
    """Fail if this thread's connection raises IntegrityError, even if the code under test catches it."""
    violations: list[IntegrityError] = []

    def record_violation(execute: Callable[..., Any], *args: Any) -> Any:
        try:
            return execute(*args)
        except IntegrityError as error:
            violations.append(error)
            raise

    with connection.execute_wrapper(record_violation):
        yield
    assert violations == []


def repeat_randomly(count: int, *actions: Callable[[], Any]) -> Callable[[], list[Any]]:
    """Return a function that calls a randomly chosen action `count` times."""

    def run() -> list[Any]:
        rng = random.Random(count)
        with assert_no_integrity_errors():
            return [rng.choice(actions)() for _ in range(count)]

    return run


def choose_random_task() -> Any:
    chosen = random.choice((until_end, until_start))
    return chosen.using(
        on_duplicate=random.choice(("existing", "replace")),
        run_after=random.choice((None, timedelta(milliseconds=5))),
    )


def enqueue_one() -> list[tuple[int, bool]]:
    result = choose_random_task().enqueue(random.randrange(KEYS))
    return [(int(result.id), result.existing)]


def enqueue_batch() -> list[tuple[int, bool]]:
    results = choose_random_task().enqueue_many([(random.randrange(KEYS), number) for number in range(5)])
    return [(int(result.id), result.existing) for result in results]


def process_jobs_randomly() -> None:
    """Claim jobs, then randomly complete, fail, release or abandon each one."""
    for lease in claim.claim(worker="A", size=ClaimSize(limit=2)):
        choice = random.randrange(5)
        if choice == 0:
            consumer.complete(lease)
        elif choice == 1:
            consumer.fail(lease, ValueError(), delay=timedelta(0))
        elif choice == 2:
            consumer.fail(lease, ValueError(), delay=None)
        elif choice == 3:
            consumer.release(lease)
        else:
            Job.objects.held_by_lease(lease).update(lease_until=lease.started_at)


def run_maintenance() -> None:
    promote.promote_due_jobs()
    expire.finalize_exhausted_jobs()
    for lease in reclaim.reclaim(worker="B"):
        consumer.complete(lease)


def run_random_operation() -> None:
    finished_jobs = Job.objects.filter(state__in=(State.DONE, State.FAILED, State.CANCELLED))
    random.choice(
        (
            lambda: operations.retry(finished_jobs, include_done=True),
            lambda: [operations.retry(job, include_done=True) for job in finished_jobs.order_by("?")[:2]],
            lambda: operations.run_now(Job.objects.all()),
            lambda: operations.reschedule(Job.objects.all(), timedelta(milliseconds=5)),
            lambda: operations.revoke_lease(Job.objects.all()),
            lambda: [operations.cancel(job) for job in Job.objects.order_by("?")[:1]],
        )
    )()


@pytest.mark.slow
def test_random_concurrent_operations_never_violate_unique_keys(request: pytest.FixtureRequest) -> None:
    created: list[int] = []  # Includes the jobs that are enqueued for duplicates after a commit.

    def record_job(task_result: Any, **kwargs: Any) -> None:
        created.append(int(task_result.id))

    task_enqueued.connect(record_job)
    request.addfinalizer(lambda: task_enqueued.disconnect(record_job))
    replies = run_concurrently(
        repeat_randomly(70, enqueue_one, enqueue_batch),
        repeat_randomly(71, enqueue_one, enqueue_batch),
        repeat_randomly(72, process_jobs_randomly),
        repeat_randomly(73, process_jobs_randomly, run_maintenance),
        repeat_randomly(30, run_random_operation),
        repeat_randomly(31, run_random_operation),
    )
    enqueued = [each for thread in replies[:2] for results in thread for each in results]
    new = [job_id for job_id, existing in enqueued if not existing]
    assert len(new) == len(set(new))
    assert {job_id for job_id, _ in enqueued} <= set(created)
    # No placeholder rows remain. A backup job stays if another thread has reached it before its caller.
    jobs = Job.objects.exclude(unique_key__startswith="backup of job")
    assert sorted(jobs.values_list("pk", flat=True)) == sorted(created)
    assert Event.objects.filter(kind="replaced").exists() and Event.objects.filter(kind="retried").exists()


@pytest.mark.slow
@pytest.mark.parametrize("on_duplicate", ["existing", "replace"])
def test_bulk_enqueues_with_keys_in_opposite_order_do_not_deadlock(
    on_duplicate: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bulk, "MAX_BATCH_JOBS", 5)
    unique_task = until_end.using(on_duplicate=on_duplicate)
    for round_number in range(5):
        keys = [1000 * round_number + number for number in range(60)]
        one, other = run_concurrently(
            lambda keys=keys: list(unique_task.enqueue_many(keys).ids),
            lambda keys=keys: list(unique_task.enqueue_many(keys[::-1]).ids),
        )
        assert one == other[::-1]
    assert Job.objects.count() == 300


def test_enqueueing_duplicate_of_job_being_retried_returns_that_job() -> None:
    job_id = int(until_end.enqueue(1).id)
    assert operations.cancel(job_id)
    with transaction.atomic():
        assert operations.retry(job_id)
        enqueuing = DatabaseThread(lambda: until_end.enqueue(1))
        wait_until_blocked(enqueuing.pid)
    result = enqueuing.result()
    assert (int(result.id), result.existing) == (job_id, True)
    assert Job.objects.count() == 1


def test_duplicate_enqueue_creates_job_if_concurrent_retry_rolls_back() -> None:
    job_id = int(until_end.enqueue(1).id)
    assert operations.cancel(job_id)
    with transaction.atomic():
        assert operations.retry(job_id)
        enqueuing = DatabaseThread(lambda: until_end.enqueue(1))
        wait_until_blocked(enqueuing.pid)
        transaction.set_rollback(True)
    assert not enqueuing.result().existing
    assert row(job_id).state == "cancelled"


def test_attempt_to_replace_running_job_does_not_wait_for_its_row_lock() -> None:
    first = until_end.enqueue(1)
    (lease,) = claim.claim(worker="A")
    with transaction.atomic():
        Job.objects.select_for_update().get(pk=lease.job_id)
        result = DatabaseThread(lambda: until_end.using(on_duplicate="replace").enqueue(1, 2)).result()
    assert (result.id, result.existing, result.args) == (first.id, True, [1])


def test_concurrent_bulk_enqueues_replacing_an_expired_job_do_not_deadlock() -> None:
    """Otherwise, the two transactions would lock the keys in opposite orders and deadlock."""
    until_end.using(expires=timedelta(hours=1)).enqueue(2)
    Job.objects.update(expires_at="2000-01-01T00:00Z")
    with transaction.atomic():
        until_end.enqueue_many([1])
        enqueuing = DatabaseThread(lambda: until_end.enqueue_many([(1, 5), (2, 5)]))
        wait_until_blocked(enqueuing.pid)
        assert until_end.enqueue_many([(2, 6)])[0].args == [2, 6]
    assert [result.args for result in enqueuing.result()] == [[1], [2, 6]]
