"""Tests for recovering claims whose response was lost."""

from __future__ import annotations

import threading

import pytest

from django_pgqueue.conf import Options
from django_pgqueue.jobs import claim
from django_pgqueue.worker.claimer import JobClaimer
from django_pgqueue.worker.leases import LeaseRegistry
from django_pgqueue.worker.loader import UnimportableTaskTracker
from django_pgqueue.worker.options import WorkerSettings
from django_pgqueue.worker.polling import LiveWorkerCounts
from tests.support.tools import claim_one, new_job


def make_claimer(monkeypatch, worker: str = "A") -> JobClaimer:
    monkeypatch.setattr("django_pgqueue.worker.claimer.ORPHAN_CHECK_SECONDS", 0.0)
    settings = WorkerSettings(using="default", options=Options(), id=worker)
    return JobClaimer(
        settings, LeaseRegistry(threading.Event()), UnimportableTaskTracker(), LiveWorkerCounts()
    )


@pytest.mark.django_db(transaction=True)
def test_worker_recovers_job_whose_claim_committed_despite_connection_error(monkeypatch) -> None:
    """Through a pooler a COMMIT may arrive late; on its last attempt the job would fail without having run."""
    job_id = new_job(max_attempts=1)
    claimer = make_claimer(monkeypatch)
    assert claimer.recover_orphaned_claims() == []
    claimer.record_database_error()
    assert claimer.recover_orphaned_claims() == []
    claimer.record_committed_claims(
        claim.claim(worker="A")
    )  # A later successful claim does not prove that the delayed one has committed.
    late = new_job(max_attempts=1)
    claim_one("A")
    released = {outcome.lease.job_id: outcome.event for outcome in claimer.recover_orphaned_claims()}
    assert released == {job_id: None, late: None}
