"""Tests for the periodic scan that recovers jobs left blocked by finished prerequisites."""

from unittest.mock import Mock

import pytest
from django.tasks.signals import task_finished

from django_pgqueue import chain, task
from django_pgqueue.models import Job
from django_pgqueue.policies import dependents
from django_pgqueue.policies.workflows import StuckWorkflowScanner
from tests.support.concurrency import session

pytestmark = pytest.mark.django_db


@task
def plain() -> None:
    """Do nothing."""


def create_chains(count: int, *, state: str) -> None:
    """Enqueue two-step chains and set each first job's state without updating its dependent."""
    ids = [chain(plain.s(), plain.s()).enqueue().ids[0] for _ in range(count)]
    Job.objects.filter(pk__in=ids).update(state=state)


def test_scan_processes_blocked_jobs_one_batch_at_a_time() -> None:
    create_chains(5, state="done")
    scanner = StuckWorkflowScanner(using="default", page_size=2)
    runs = []
    for _ in range(4):
        runs.append((scanner.run_once(), scanner.get_seconds_until_next_run() is None))
    assert runs == [(2, False), (2, False), (1, True), (0, True)]
    assert Job.objects.filter(state="ready").count() == 5


def test_scan_skips_jobs_with_unfinished_prerequisites() -> None:
    create_chains(2, state="ready")
    assert StuckWorkflowScanner(using="default").run_once() == 0
    assert Job.objects.filter(state="blocked").count() == 2


def test_scan_sends_task_finished_signal_for_jobs_it_cancels(caplog: pytest.LogCaptureFixture) -> None:
    received = []

    def receiver(task_result: object, **kwargs: object) -> None:
        received.append(task_result)

    create_chains(1, state="failed")
    task_finished.connect(receiver)
    try:
        assert StuckWorkflowScanner(using="default").run_once() == 1
    finally:
        task_finished.disconnect(receiver)
    assert len(received) == 1
    assert [record.event for record in caplog.records if hasattr(record, "event")] == ["prerequisite_failed"]


def list_rests(scanner: StuckWorkflowScanner, pages: int) -> list[bool]:
    """Run the scanner, and return whether it rests after each page."""
    return [(scanner.run_once(), scanner.get_seconds_until_next_run())[1] is None for _ in range(pages)]


def test_scan_rests_after_each_page_except_in_its_first_pass_and_when_hurried() -> None:
    create_chains(5, state="ready")
    scanner = StuckWorkflowScanner(using="default", page_size=2)
    assert list_rests(scanner, 7) == [False, False, True, True, True, True, True]
    scanner.pace.hurry()  # After the first page, so the scan starts over.
    assert list_rests(scanner, 1) == [False]
    scanner.pace.hurry()  # In a fast pass, so the next pass must be fast too.
    assert list_rests(scanner, 6) == [False, True, False, False, True, True]


def test_resting_scan_hurries_once_it_finds_a_stuck_job() -> None:
    create_chains(7, state="ready")
    scanner = StuckWorkflowScanner(using="default", page_size=2)
    list_rests(scanner, 4)
    Job.objects.filter(state="ready").update(state="done")
    assert list_rests(scanner, 3) == [True, False, False]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("state", ["done", "failed"])
@pytest.mark.parametrize("is_locked", [True, False])
def test_skipping_a_locked_step_asks_the_workers_to_scan(monkeypatch, state, is_locked) -> None:
    monkeypatch.setattr(dependents, "request_scans", request_scans := Mock())
    create_chains(1, state=state)
    with session() as other, other.transaction():
        other.execute("SELECT FROM django_pgqueue_job WHERE state = 'blocked' AND %s FOR UPDATE", [is_locked])
        dependents.unblock_or_cancel_dependents([Job.objects.get(state=state).pk], using="default")
    assert request_scans.called is is_locked


@pytest.mark.django_db(transaction=True)
def test_error_after_an_operators_change_asks_the_workers_to_scan(monkeypatch) -> None:
    monkeypatch.setattr(dependents, "request_scans", request_scans := Mock())
    monkeypatch.setattr(dependents, "STEPS_TO_CANCEL", "SELECT 1 / 0")
    first, _ = chain(plain.s(), plain.s()).enqueue()
    assert first.cancel()
    request_scans.assert_called_once()
