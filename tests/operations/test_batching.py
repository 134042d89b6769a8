"""Tests that a job that cannot be changed does not block or undo the rest of a bulk operation."""

import threading
from collections import Counter
from collections.abc import Iterator
from datetime import timedelta
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import DatabaseError, DataError, connection, transaction

from django_pgqueue import operations
from django_pgqueue.models import Event, Job
from django_pgqueue.operations import batching, transitions
from django_pgqueue.operations.selection import SelectedJob, read_queryset
from django_pgqueue.operations.transitions import RETRY_OPERATION, JobOperation, build_cancel_operation
from tests.support.concurrency import DatabaseThread, lock_until_awaited, session, wait_until_blocked
from tests.support.jobs import claim_one, new_job, new_jobs, row
from tests.support.pruning import build_job_pruner, prune_until_done

pytestmark = pytest.mark.django_db(transaction=True)

INSERT = "INSERT INTO django_pgqueue_job (task, unique_key) VALUES ('shop.tasks.nothing', %s)"


def apply_to_all_jobs(operation: JobOperation, within: timedelta = timedelta(0)) -> Counter[str]:
    """Apply the operation to all jobs and count the result messages."""
    job_keys = read_queryset(Job.objects.all(), "default")
    batches = batching.apply_operation_in_batches(operation, job_keys, by="", using="default", within=within)
    return Counter(reply.message for replies in batches for reply in replies.values())


def create_failed_job(**columns: object) -> int:
    return new_job(state="failed", finished_at="2026-01-01T00:00Z", **columns)


def test_bulk_retry_skips_only_jobs_with_key_conflicts() -> None:
    first, second = create_failed_job(unique_key="twice"), create_failed_job(unique_key="twice")
    taken, free = create_failed_job(unique_key="taken"), create_failed_job()
    new_job(unique_key="taken")
    assert apply_to_all_jobs(RETRY_OPERATION) == {
        "ready": 2,
        "another unfinished job has the same unique key": 2,
        "the job is ready": 1,
    }
    assert [row(job_id).state for job_id in (first, second, taken, free)] == [
        "ready", "failed", "failed", "ready",
    ]  # fmt: skip


@pytest.fixture(params=[None, pytest.param("de_DE.UTF-8", marks=pytest.mark.slow)])
def lc_messages(request: pytest.FixtureRequest) -> Iterator[None]:
    """Set the language of the server's messages, or skip the test if the server does not translate them."""
    if request.param is None:
        yield
        return
    with connection.cursor() as cursor:
        try:
            cursor.execute("SELECT set_config('lc_messages', %s, false)", [request.param])
        except DatabaseError as error:
            pytest.skip(f"cannot set lc_messages: {error}")
        try:
            with pytest.raises(DataError) as raised:
                cursor.execute("SELECT 1 / 0")
            if "division by zero" in str(raised.value):
                pytest.skip("the server has no German translation")
            yield
        finally:
            cursor.execute("RESET lc_messages")


@pytest.mark.usefixtures("lc_messages")
def test_bulk_retry_skips_job_whose_duplicate_is_being_enqueued() -> None:
    keyed = create_failed_job(unique_key="k")
    others = [create_failed_job(unique_key=f"k{number}") for number in range(6)]
    with session() as other:
        other.execute(INSERT, ["k"])
        assert apply_to_all_jobs(RETRY_OPERATION) == {"ready": 6, "the job's row is locked; try again": 1}
        assert {row(job_id).state for job_id in others} == {"ready"}
        other.commit()
    assert operations.retry(keyed).message == "another unfinished job has the same unique key"


@pytest.mark.parametrize(
    ("context", "expected"),
    [("Indextupel (0,7)", True), ("enregistrement (0, 7)", True), ("0,7 튜플", True), (None, False)],
)
def test_wait_for_a_row_is_recognized_in_any_language(context: str | None, expected: bool) -> None:
    cause: Any = Exception()
    cause.diag = SimpleNamespace(sqlstate="55P03", context=context)
    error = DatabaseError()
    error.__cause__ = cause
    assert batching.is_row_lock_timeout(error) is expected


def test_retry_reports_conflict_with_concurrently_committed_key() -> None:
    keyed = create_failed_job(unique_key="k")
    with session() as other:
        other.execute(INSERT, ["k"])
        retrying = DatabaseThread(lambda: operations.retry(keyed))
        wait_until_blocked(retrying.pid)
        other.commit()
    assert retrying.result().message == "another unfinished job has the same unique key"
    assert not Event.objects.exists()


def test_bulk_operation_processes_locked_jobs_last() -> None:
    locked, *others = new_jobs(4)
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [locked])
        batches = iter(
            batching.apply_operation_in_batches(
                build_cancel_operation(),
                [SelectedJob(job_id, 0, was_finished=False) for job_id in (locked, *others)],
                by="",
                using="default",
                within=timedelta(seconds=60),
            )
        )
        assert set(next(batches)) == set(others)
        assert {row(job_id).state for job_id in others} == {"cancelled"}
        other.rollback()
    (replies,) = batches
    assert {job_id: str(reply) for job_id, reply in replies.items()} == {locked: "cancelled"}


def test_rows_that_stay_locked_are_reported_without_blocking() -> None:
    new_jobs(3)
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_job FOR UPDATE")
        assert apply_to_all_jobs(build_cancel_operation()) == {"the job's row is locked; try again": 3}
        other.rollback()
        other.execute("LOCK TABLE django_pgqueue_job IN SHARE MODE")  # The lock that CREATE INDEX takes.
        assert apply_to_all_jobs(build_cancel_operation()) == {"the job's row is locked; try again": 3}
    assert apply_to_all_jobs(build_cancel_operation()) == {"cancelled": 3}


def test_concurrently_pruned_jobs_are_reported_as_missing() -> None:
    old = [create_failed_job() for _ in range(3)]
    retained = create_failed_job()
    job_keys = [SelectedJob(job_id, 0, was_finished=False) for job_id in (*old, retained)]
    Job.objects.filter(pk=retained).update(finished_at="2200-01-01T00:00Z")
    prune_until_done(build_job_pruner(timedelta(0), timedelta(0)))
    (replies,) = batching.apply_operation_in_batches(RETRY_OPERATION, job_keys, by="", using="default")
    assert Counter(map(str, replies.values())) == {"the job no longer exists": 3, "ready": 1}


def test_batches_commit_separately_unless_inside_transaction(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(transitions, "BATCH_SIZE", 2)
    job_keys = [SelectedJob(job_id, 0, was_finished=False) for job_id in new_jobs(4)]
    batches = batching.apply_operation_in_batches(build_cancel_operation(), job_keys, by="", using="default")
    next(batches)
    assert DatabaseThread(lambda: Job.objects.filter(state="cancelled").count()).result() == 2
    with transaction.atomic():
        next(batches)
        transaction.set_rollback(True)
    assert Job.objects.filter(state="cancelled").count() == 2


def test_jobs_of_a_reversed_queryset_are_selected_in_id_order() -> None:
    ids = new_jobs(3)
    selected = read_queryset(Job.objects.reverse(), "default")
    assert [job.id for job in selected] == ids


@pytest.mark.slow
def test_command_cancels_busy_jobs_behind_a_stuck_one_and_gives_advice(capsys) -> None:
    new_jobs(3)
    stuck, first, second = (claim_one().job_id for _ in range(3))
    with session() as holder, lock_until_awaited(first), lock_until_awaited(second):
        holder.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [stuck])
        with pytest.raises(CommandError):
            call_command("pgqueue", "jobs", "cancel", "--force", stuck, first, second)
    assert [row(job).cancel_forced for job in (stuck, first, second)] == [None, True, True]
    output = capsys.readouterr().out
    assert "1 skipped: the job's row is locked; try again" in output
    assert "Pause its queue, restart its worker, cancel the job, and resume the queue." in output


def test_waiting_for_locks_ends_at_the_deadline(monkeypatch) -> None:
    monkeypatch.setattr(batching, "LOCK_WAIT", timedelta(hours=1))
    new_jobs(3)
    with session() as holder:
        holder.execute("SELECT FROM django_pgqueue_job FOR UPDATE")
        results = apply_to_all_jobs(build_cancel_operation(), within=timedelta(milliseconds=50))
    assert results == {"the job's row is locked; try again": 3}


@pytest.mark.slow
def test_stuck_job_does_not_use_up_a_short_deadline(monkeypatch) -> None:
    monkeypatch.setattr(batching, "LOCK_WAIT", timedelta(minutes=1))
    stuck, busy = new_jobs(2)
    with session() as holder, lock_until_awaited(busy):
        holder.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [stuck])
        apply_to_all_jobs(build_cancel_operation(), within=timedelta(seconds=5))
    assert (row(stuck).state, row(busy).state) == ("ready", "cancelled")


@pytest.mark.slow
def test_transactions_that_await_each_others_jobs_report_them_as_locked() -> None:
    barrier = threading.Barrier(2, timeout=30)

    @transaction.atomic
    def cancel_all(first: int) -> Counter[str]:
        operations.cancel(first)
        barrier.wait()
        results = apply_to_all_jobs(build_cancel_operation(), within=timedelta(seconds=3))
        barrier.wait()
        return results

    for thread in [DatabaseThread(partial(cancel_all, job)) for job in new_jobs(2)]:
        assert thread.result()["the job's row is locked; try again"] == 1
    assert Job.objects.filter(state="cancelled").count() == 2


@pytest.mark.usefixtures("lc_messages")
def test_batch_is_not_split_after_a_timeout_on_a_table(monkeypatch) -> None:
    new_jobs(4)
    sizes, apply = [], JobOperation.apply

    def record_size(operation, jobs, **options):
        sizes.append(len(jobs))
        return apply(operation, jobs, **options)

    monkeypatch.setattr(JobOperation, "apply", record_size)
    with session() as other:
        other.execute("LOCK TABLE django_pgqueue_job IN SHARE MODE")
        assert apply_to_all_jobs(build_cancel_operation()) == {"the job's row is locked; try again": 4}
    assert sizes == [4]
