"""Tests for InlineWorker, which runs one job inside a test transaction."""

from collections.abc import Iterator

import pytest
from django.test import TestCase

from django_pgqueue.constants import State, Verdict
from django_pgqueue.jobs.outcomes import OutcomeSaveResult
from django_pgqueue.models import Job, Rejection
from django_pgqueue.testing.worker import InlineWorker
from testproject import consumer
from tests.testing import tasks
from tests.testing.tasks import order_numbers


@pytest.fixture(autouse=True)
def clear_task_log() -> Iterator[None]:
    yield
    tasks.log.clear()


class InlineWorkerTests(TestCase):
    """Claim, run and complete individual jobs with InlineWorker."""

    def setUp(self) -> None:
        self.worker = InlineWorker(using="default")

    def process_job(self, job_id: int) -> OutcomeSaveResult:
        return self.worker.save_outcome(self.worker.run(self.worker.claim(job_id)))

    def test_in_process_worker_can_run_a_single_job_by_id(self) -> None:
        for task in (tasks.order, tasks.order_async, tasks.atomic_order, tasks.fenced_order):
            job = int(task.enqueue(task.name).id)
            result = self.process_job(job)
            assert (result.verdict, result.state) == (Verdict.ACCEPTED, State.DONE)
            assert Job.objects.get(pk=job).worker_ids == [self.worker.id]
            assert self.worker.claim(job) is None  # it is not ready any more
        assert order_numbers() == [
            "order",
            "order_async",
            "atomic_order",
            "fenced_order-1 kept",
            "fenced_order-1 done",
        ]
        assert tasks.log == ["order"]

    def test_writes_are_rejected_after_lease_is_released(self) -> None:
        """Claim and run the job in separate steps, as fault injection does."""
        job = int(tasks.atomic_order.enqueue("late").id)
        claimed_job = self.worker.claim(job)
        assert claimed_job is not None
        assert consumer.release(claimed_job.lease) == Verdict.ACCEPTED
        assert self.worker.run(claimed_job) is None
        assert (order_numbers(), Rejection.objects.get().verdict) == ([], Verdict.NOT_RUNNING)
        assert self.process_job(job).verdict == Verdict.ACCEPTED
        assert order_numbers() == ["late"]

    def test_keyboard_interrupt_propagates(self) -> None:
        job = int(tasks.interrupt.enqueue().id)
        with pytest.raises(KeyboardInterrupt):
            self.process_job(job)
