"""Tests for `runworker --strict-order`."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

import psycopg
import pytest
from django.core.management import CommandError
from django.db import connection, transaction

from django_pgqueue import operations
from django_pgqueue.policies.queues import ClaimCursor
from django_pgqueue.worker.attempt.loader import UnimportableTaskTracker
from django_pgqueue.worker.leases import LeaseRegistry
from django_pgqueue.worker.loop.claimer import JobClaimer
from django_pgqueue.worker.loop.planning import ClaimAction, ClaimPlan
from django_pgqueue.worker.polling import LiveWorkerCounts
from tests.support.commands import parse_worker_flags
from tests.support.databases import build_database_url
from tests.support.harness import ProcessHarness
from tests.support.jobs import new_job, new_jobs

# The order is not alphabetical, which is the order in which queues take turns.
FLAGS = ("--queue-name", "urgent,normal,bulk", "--strict-order")


@pytest.fixture
def claimer(transactional_db: None) -> JobClaimer:
    return JobClaimer(
        parse_worker_flags(*FLAGS),
        LeaseRegistry(threading.Event()),
        UnimportableTaskTracker(),
        LiveWorkerCounts(),
    )


def claim_queues(claimer: JobClaimer, free_slots: int, prefetch: int = 0) -> list[str]:
    with transaction.atomic():
        leases = claimer.claim(ClaimPlan(ClaimAction.CLAIM, free_slots + prefetch, free_slots))
    return [lease.queue for lease in leases]


@contextmanager
def lock_queues() -> Iterator[None]:
    with psycopg.connect(build_database_url(connection.settings_dict["NAME"])) as session:
        session.execute("SELECT FROM django_pgqueue_queue FOR NO KEY UPDATE")
        yield


def test_strict_order_requires_a_list_of_queues() -> None:
    with pytest.raises(CommandError, match=r"--strict-order requires --queue-name .* got \*"):
        parse_worker_flags("--strict-order")


@pytest.mark.parametrize("limited", [None, "urgent", "normal", "bulk"])
def test_claim_fills_from_each_queue_in_order_despite_job_priority(claimer, limited) -> None:
    if limited:
        operations.set_queue_concurrency(limited, 10)
    new_jobs(5, queue="bulk", priority=100)
    new_jobs(2, queue="normal", priority=50)
    new_jobs(3, queue="urgent")
    assert claim_queues(claimer, 2) == ["urgent", "urgent"]
    assert claim_queues(claimer, 4) == ["urgent", "normal", "normal", "bulk"]


@pytest.mark.parametrize("is_cursor_active", [False, True])
def test_job_that_arrives_without_a_notification_is_claimed_next(
    claimer, monkeypatch, is_cursor_active
) -> None:
    monkeypatch.setattr(ClaimCursor, "is_active", is_cursor_active)
    new_jobs(5, queue="bulk")
    assert claim_queues(claimer, 1) == ["bulk"]
    for priority in (0, 10):  # The second job comes before the cursor.
        new_job(queue="urgent", priority=priority)
        assert claim_queues(claimer, 1) == ["urgent"]


def test_jobs_that_cannot_start_do_not_hold_up_later_queues(claimer) -> None:
    operations.pause_queue("urgent")
    operations.set_queue_concurrency("normal", 1)
    for queue in ("urgent", "normal", "bulk"):
        new_jobs(3, queue=queue)
    assert claim_queues(claimer, 2) == ["normal", "bulk"]
    assert claim_queues(claimer, 1) == ["bulk"]
    with lock_queues():
        assert claim_queues(claimer, 1) == ["bulk"]


@pytest.mark.parametrize("has_limit", [False, True])
def test_prefetch_does_not_overtake_a_job_that_needs_a_free_slot(claimer, has_limit) -> None:
    if has_limit:
        operations.set_queue_concurrency("normal", 1)
    new_jobs(2, queue="urgent", max_attempts=1)
    new_jobs(5, queue="bulk")
    assert claim_queues(claimer, 1, prefetch=5) == ["urgent"]
    assert claim_queues(claimer, 0, prefetch=5) == []


def test_later_queues_wait_briefly_for_a_locked_queue_that_has_jobs(claimer, monkeypatch) -> None:
    operations.set_queue_concurrency("urgent", 5)
    new_jobs(5, queue="bulk")
    monkeypatch.setattr("django_pgqueue.worker.loop.claimer.MAX_CONTENDED_SECONDS", 60)
    with lock_queues():
        assert claim_queues(claimer, 1) == ["bulk"]
        new_job(queue="urgent")
        assert claim_queues(claimer, 1) == []
        monkeypatch.setattr("django_pgqueue.worker.loop.claimer.MAX_CONTENDED_SECONDS", 0)
        assert claim_queues(claimer, 1) == ["bulk"]
    assert claim_queues(claimer, 1) == ["urgent"]


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_worker_runs_its_queues_in_order(harness: ProcessHarness, pool: str) -> None:
    for queue, priority in (("bulk", 100), ("normal", 50), ("urgent", 0)):
        for _ in range(15):
            harness.enqueue("mark", queue, queue=queue, priority=priority)
    worker = harness.worker(*FLAGS, "--pool", pool, "--concurrency", "1", "--batch", wait=False)
    assert worker.wait() == 0, worker.output
    assert [note["text"] for note in harness.notes("ran")] == ["urgent"] * 15 + ["normal"] * 15 + [
        "bulk"
    ] * 15
    assert "urgent, normal, bulk (strict order)" in worker.output
