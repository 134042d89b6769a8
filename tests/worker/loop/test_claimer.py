"""Tests for recovering claims whose response was lost."""

import threading

import pytest

from django_pgqueue.conf import Options
from django_pgqueue.models import Job
from django_pgqueue.worker.attempt.loader import UnimportableTaskTracker
from django_pgqueue.worker.leases import LeaseRegistry
from django_pgqueue.worker.loop.claimer import JobClaimer
from django_pgqueue.worker.options import WorkerSettings
from django_pgqueue.worker.polling import LiveWorkerCounts
from testproject import consumer
from tests.support.jobs import claim_one, new_job, save_outcome_batch


def make_claimer(monkeypatch, worker: str = "A") -> JobClaimer:
    monkeypatch.setattr("django_pgqueue.worker.loop.claimer.ORPHAN_CHECK_SECONDS", 0.0)
    settings = WorkerSettings(using="default", options=Options(), id=worker)
    return JobClaimer(
        settings, LeaseRegistry(threading.Event()), UnimportableTaskTracker(), LiveWorkerCounts()
    )


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("max_attempts", [1, 3])
def test_worker_recovers_job_whose_claim_committed_despite_connection_error(
    monkeypatch, max_attempts
) -> None:
    """Through a pooler a COMMIT may arrive late; on its last attempt the job would fail without having run."""
    late = new_job(max_attempts=max_attempts)
    claimer = make_claimer(monkeypatch)
    assert claimer.recover_orphaned_claims() == []
    claim_one("A")
    Job.objects.update(worker_ids=["not committed yet"])
    claimer.record_database_error()
    assert claimer.recover_orphaned_claims() == []
    new_job()
    later = claim_one("A")  # A later successful claim does not prove that the delayed one has committed.
    claimer.record_committed_claims([later])
    consumer.complete(later)
    Job.objects.filter(pk=late).update(worker_ids=["A"])
    (outcome,) = claimer.recover_orphaned_claims()
    assert (outcome.lease.job_id, outcome.is_released_before_start) == (late, True)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("claimed", ["before the error", "after the error"])
@pytest.mark.parametrize(("max_attempts", "expected"), [(1, ("failed", 1)), (3, ("ready", 0))])
def test_job_whose_outcome_was_lost_is_released_unless_it_has_one_attempt(
    monkeypatch, claimed, max_attempts, expected
) -> None:
    job_id = new_job(max_attempts=max_attempts)
    claimer = make_claimer(monkeypatch)
    if claimed == "after the error":
        claimer.record_database_error()
    claimer.record_committed_claims([claim_one("A")])
    if claimed == "before the error":
        claimer.record_database_error()
    save_outcome_batch(claimer.recover_orphaned_claims())
    job = Job.objects.get(pk=job_id)
    assert (job.state, job.attempts) == expected
    if max_attempts == 1:
        assert job.failures.get().message.startswith("The database lost the job's saved outcome. ")
