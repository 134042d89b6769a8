"""One job's turn inside a test's transaction, with its steps."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from django.test import TestCase

from django_pgqueue import consumer
from django_pgqueue.constants import State, Verdict
from django_pgqueue.models import Job, Rejection
from django_pgqueue.testing.worker import InlineWorker
from tests.testing import tasks
from tests.testing.test_transactions import orders


@pytest.fixture(autouse=True)
def nothing_said() -> Iterator[None]:
    yield
    tasks.said.clear()


class InATestCase(TestCase):
    """Claimed, run and ended by hand."""

    def setUp(self) -> None:
        self.turns = InlineWorker(using="default")

    def test_a_job_ends_as_by_a_worker(self) -> None:
        for task in (tasks.order, tasks.order_async, tasks.in_one, tasks.by_itself):
            job = int(task.enqueue(task.name).id)
            settled = self.turns.process_job(job)
            assert settled is not None
            assert (settled.verdict, settled.state) == (Verdict.ACCEPTED, State.DONE)
            assert Job.objects.get(pk=job).worker_ids == [self.turns.id]
            assert self.turns.process_job(job) is None  # it is not ready any more
        assert orders() == ["order", "order_async", "in_one", "by_itself-1 kept", "by_itself-1 done"]
        assert tasks.said == ["order"]

    def test_a_job_that_moves_on_in_the_middle_is_refused_its_writes(self) -> None:
        """The steps one by one, as whoever stages a fault takes them."""
        job = int(tasks.in_one.enqueue("late").id)
        holding = self.turns.claim(job)
        assert holding is not None
        assert consumer.release(holding.lease) == Verdict.ACCEPTED
        assert self.turns.run(holding) is None
        assert (orders(), Rejection.objects.get().verdict) == ([], Verdict.NOT_RUNNING)
        assert self.turns.process_job(job) is not None
        assert orders() == ["late"]

    def test_what_is_no_end_of_a_job_comes_out(self) -> None:
        job = int(tasks.interrupt.enqueue().id)
        with pytest.raises(KeyboardInterrupt):
            self.turns.process_job(job)
