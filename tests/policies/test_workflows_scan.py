"""Tests for the periodic scan that recovers jobs left blocked by finished prerequisites."""

import pytest
from django.tasks.signals import task_finished

from django_pgqueue import chain, task
from django_pgqueue.models import Job
from django_pgqueue.policies.workflows import StuckWorkflowScanner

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
