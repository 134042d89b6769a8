"""Operations race with workers, enqueues and each other. Each job has exactly one winner."""

from typing import Any

import pytest

from django_pgqueue import operations
from django_pgqueue.constants import UNFINISHED_STATES, Verdict
from django_pgqueue.jobs import claim
from django_pgqueue.jobs.claim import ClaimSize
from django_pgqueue.jobs.enqueue import enqueue
from django_pgqueue.jobs.enqueue_request import EnqueueRequest
from django_pgqueue.jobs.lease import Lease
from django_pgqueue.models import Event, Job
from django_pgqueue.operations import batching, transitions
from django_pgqueue.operations.selection import read_queryset
from django_pgqueue.operations.transitions import RETRY_OPERATION
from testproject import consumer
from tests.support.concurrency import run_concurrently, run_in_lockstep
from tests.support.jobs import claim_one, new_jobs, row

pytestmark = pytest.mark.django_db(transaction=True)

ROUNDS = 30


def test_concurrent_revocation_and_completion_have_one_winner() -> None:
    job_ids = new_jobs(ROUNDS, max_attempts=3)
    leases = {lease.job_id: lease for lease in claim.claim(worker="A", size=ClaimSize(limit=ROUNDS))}
    replies, verdicts = run_in_lockstep(
        ROUNDS,
        lambda number: operations.revoke_lease(job_ids[number], generation=1),
        lambda number: consumer.complete(leases[job_ids[number]]),
    )
    for job_id, reply, verdict in zip(job_ids, replies, verdicts, strict=True):
        if reply.changed:
            assert (verdict, row(job_id).state) == (Verdict.NOT_RUNNING, "ready")
        else:
            assert (verdict, row(job_id).state) == (Verdict.ACCEPTED, "done")
            assert reply.message == "the job has already finished as done"


def test_concurrent_bulk_retry_and_enqueue_create_no_duplicate_jobs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(transitions, "BATCH_SIZE", 10)
    params: dict[str, Any] = {"task": "t", "payload": "{}", "queue": "default", "priority": 0}
    for number in range(ROUNDS):
        Job.objects.create(task="t", unique_key=f"k{number}", state="failed", finished_at="2026-01-01T00:00Z")

    def enqueue_all() -> None:
        for number in reversed(range(ROUNDS)):
            enqueue(EnqueueRequest(**params, max_attempts=1, backend="default", unique_key=f"k{number}"))

    changes, _ = run_concurrently(lambda: operations.retry(Job.objects.filter(state="failed")), enqueue_all)
    assert changes.changed + sum(changes.skipped.values()) == ROUNDS
    assert set(changes.skipped) <= {"another unfinished job has the same unique key"}
    keys = list(Job.objects.filter(state__in=UNFINISHED_STATES).values_list("unique_key", flat=True))
    assert sorted(keys) == sorted({f"k{number}" for number in range(ROUNDS)})


def test_concurrent_bulk_cancels_cancel_each_job_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transitions, "BATCH_SIZE", 7)
    new_jobs(100)
    jobs = Job.objects.all()
    results = run_concurrently(
        lambda: operations.cancel(jobs), lambda: operations.cancel(jobs.order_by("-pk"))
    )
    assert sum(changes.changed for changes in results) == 100
    assert {reason for changes in results for reason in changes.skipped} <= {
        "has already finished as cancelled"
    }
    assert Event.objects.count() == 100


def test_manual_retry_skips_job_that_ran_again_since_it_was_selected(
    lease: Lease,
) -> None:
    consumer.fail(lease, ValueError(), delay=None)
    snapshots = read_queryset(Job.objects.filter(state="failed"), "default")
    assert operations.retry(lease.job_id)
    assert consumer.complete(claim_one("B")) == "accepted"
    (replies,) = batching.apply_operation_in_batches(RETRY_OPERATION, snapshots, by="", using="default")
    assert str(replies[lease.job_id]) == "the job has been claimed again"
    assert row(lease.job_id).state == "done"
    assert operations.retry(lease.job_id, include_done=True), (
        "a retry by ID should use the job's current state"
    )
