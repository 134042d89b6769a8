"""The sweep of jobs that wait for others: page by page, and it mends only what nobody else will."""

from __future__ import annotations

import pytest

from django_pgqueue import chain, task
from django_pgqueue.compat import task_finished
from django_pgqueue.models import Job
from django_pgqueue.policies.workflows import WorkflowScanner

pytestmark = pytest.mark.django_db


@task
def plain() -> None:
    """Do nothing."""


def chains(count: int, *, state: str) -> None:
    """Enqueue chains of two whose first job has ended, by a worker that crashed right after that."""
    ids = [chain(plain.s(), plain.s()).enqueue().ids[0] for _ in range(count)]
    Job.objects.filter(pk__in=ids).update(state=state)


def test_it_walks_a_page_at_a_time_and_begins_anew() -> None:
    chains(5, state="done")
    sweep = WorkflowScanner(using="default", page_size=2)
    seen = []
    for _ in range(4):
        seen.append((sweep.run_once(), sweep.get_next_delay() is None))
    assert seen == [(2, False), (2, False), (1, True), (0, True)]
    assert Job.objects.filter(state="ready").count() == 5


def test_jobs_that_wait_rightly_are_left_alone() -> None:
    chains(2, state="ready")
    assert WorkflowScanner(using="default").run_once() == 0
    assert Job.objects.filter(state="blocked").count() == 2


def test_whoever_listens_is_told_of_what_it_cancels(caplog: pytest.LogCaptureFixture) -> None:
    told = []

    def hear(task_result: object, **kwargs: object) -> None:
        told.append(task_result)

    chains(1, state="failed")
    task_finished.connect(hear)
    try:
        assert WorkflowScanner(using="default").run_once() == 1
    finally:
        task_finished.disconnect(hear)
    assert len(told) == 1
    assert [record.event for record in caplog.records if hasattr(record, "event")] == ["prerequisite_failed"]
