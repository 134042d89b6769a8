"""Many jobs at once: one that cannot be changed neither stops nor undoes the others."""

from __future__ import annotations

from collections import Counter
from datetime import timedelta

import pytest
from django.db import transaction

from django_pgqueue.models import Event, Job
from django_pgqueue.operations import transitions
from django_pgqueue.operations.transitions import RETRY_OPERATION, Operation, build_cancel_operation
from tests.support.rows import pruner, walk
from tests.support.tools import InThread, new_job, new_jobs, row, session, wait_until_blocked

pytestmark = pytest.mark.django_db(transaction=True)

INSERT = "INSERT INTO django_pgqueue_job (task, unique_key) VALUES ('shop.tasks.nothing', %s)"


def replies_to(operation: Operation, within: timedelta = timedelta(0)) -> Counter[str]:
    """Do it to all jobs, and count the replies."""
    seen = transitions.iter_job_generations(Job.objects.all(), "default")
    done = transitions.apply_in_batches(operation, seen, by="", using="default", within=within)
    return Counter(reply.message for replies in done for reply in replies.values())


def ended(**columns: object) -> int:
    return new_job(state="failed", finished_at="2026-01-01T00:00Z", **columns)


def test_a_taken_unique_key_refuses_one_retry_and_none_of_the_others() -> None:
    first, second = ended(unique_key="twice"), ended(unique_key="twice")
    taken, free = ended(unique_key="taken"), ended()
    new_job(unique_key="taken")
    assert replies_to(RETRY_OPERATION) == {
        "ready": 2,
        "another unfinished job has the same unique key": 2,
        "the job is ready": 1,
    }
    assert [row(job_id).state for job_id in (first, second, taken, free)] == [
        "ready", "failed", "failed", "ready",
    ]  # fmt: skip


def test_a_key_that_another_session_is_just_taking_holds_up_one_retry_alone() -> None:
    keyed = ended(unique_key="k")
    others = [ended(unique_key=f"k{number}") for number in range(6)]
    with session() as other:
        other.execute(INSERT, ["k"])
        assert replies_to(RETRY_OPERATION) == {"ready": 6, "the job's row is in use; try again": 1}
        assert {row(job_id).state for job_id in others} == {"ready"}
        other.commit()
    assert transitions.retry(keyed).message == "another unfinished job has the same unique key"


def test_a_key_taken_while_a_retry_waits_for_it_is_a_refusal() -> None:
    keyed = ended(unique_key="k")
    with session() as other:
        other.execute(INSERT, ["k"])
        retrying = InThread(lambda: transitions.retry(keyed))
        wait_until_blocked(retrying.pid)
        other.commit()
    assert retrying.result().message == "another unfinished job has the same unique key"
    assert not Event.objects.exists()


def test_locked_rows_are_passed_over_and_asked_again_once_the_others_are_done() -> None:
    locked, *others = new_jobs(4)
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [locked])
        found = iter(transitions.apply_in_batches(build_cancel_operation(), [(job_id, 0) for job_id in (locked, *others)],
                                        by="", using="default", within=timedelta(seconds=60)))  # fmt: skip
        assert set(next(found)) == set(others)
        assert {row(job_id).state for job_id in others} == {"cancelled"}
        other.rollback()
    (replies,) = found
    assert {job_id: str(reply) for job_id, reply in replies.items()} == {locked: "cancelled"}


def test_rows_that_stay_locked_are_said_to_be_in_use_and_the_caller_does_not_hang() -> None:
    new_jobs(3)
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_job FOR UPDATE")
        assert replies_to(build_cancel_operation()) == {"the job's row is in use; try again": 3}
        other.rollback()
        other.execute("LOCK TABLE django_pgqueue_job IN SHARE MODE")  # as CREATE INDEX has it
        assert replies_to(build_cancel_operation()) == {"the job's row is in use; try again": 3}
    assert replies_to(build_cancel_operation()) == {"cancelled": 3}


def test_jobs_pruned_meanwhile_no_longer_exist() -> None:
    old = [ended() for _ in range(3)]
    left = ended()
    seen = [(job_id, 0) for job_id in (*old, left)]
    Job.objects.filter(pk=left).update(finished_at="2200-01-01T00:00Z")
    walk(pruner(timedelta(0), timedelta(0)))
    (replies,) = transitions.apply_in_batches(RETRY_OPERATION, seen, by="", using="default")
    assert Counter(map(str, replies.values())) == {"the job no longer exists": 3, "ready": 1}


def test_each_batch_commits_by_itself_and_inside_a_transaction_they_are_parts_of_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(transitions, "BATCH_SIZE", 2)
    seen = [(job_id, 0) for job_id in new_jobs(4)]
    found = transitions.apply_in_batches(build_cancel_operation(), seen, by="", using="default")
    next(found)
    assert InThread(lambda: Job.objects.filter(state="cancelled").count()).result() == 2
    with transaction.atomic():
        next(found)
        transaction.set_rollback(True)
    assert Job.objects.filter(state="cancelled").count() == 2
