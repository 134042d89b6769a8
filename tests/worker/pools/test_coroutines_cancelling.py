"""Tests for the transactions, locks and outcomes of cancelled async jobs."""

from __future__ import annotations

import asyncio
import queue
import threading
from collections.abc import Iterator
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.db import transaction

from django_pgqueue import JobContext, task
from django_pgqueue.conf import parse_backend_options
from django_pgqueue.jobs import finish
from django_pgqueue.jobs.lease import ClaimedJob
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.models import Job
from django_pgqueue.worker.executor import JobExecutor
from django_pgqueue.worker.pools import coroutines
from django_pgqueue.worker.pools.base import CancelStatus
from django_pgqueue.worker.pools.coroutines import AsyncJobRunner
from testproject.lab.waiting import until
from testproject.shop.models import Order
from tests.support.holding import build_claimed_job
from tests.support.tools import claim_one, new_job, row

pytestmark = pytest.mark.django_db(transaction=True)

SECONDS = 60.0
reached = threading.Event()
gate = threading.Event()
background_futures: list[asyncio.Future[None]] = []  # asyncio keeps only weak references to tasks.


def write(number: str) -> None:
    Order.objects.create(number=number, customer="c", email="c@example.com", amount=1)


def write_and_wait(number: str) -> None:
    write(number)
    reached.set()
    assert gate.wait(SECONDS)


@task(takes_context=True)
async def stay_in_a_fence(context: JobContext) -> None:
    async with context.fence():
        await sync_to_async(write)("rolled back")
        reached.set()
        await asyncio.sleep(3600)


@task(takes_context=True)
async def stay_in_a_thread(context: JobContext) -> None:
    async with context.fence():
        await sync_to_async(write_and_wait)("rolled back")


@task(takes_context=True)
async def tidy_up_and_return(context: JobContext) -> str:
    reached.set()
    try:
        await asyncio.sleep(3600)
    except asyncio.CancelledError:
        return "all the same"
    return ""


@task(takes_context=True)
async def complete_and_stay(context: JobContext) -> None:
    async with context.complete("by itself"):
        await sync_to_async(write)("kept")
    reached.set()
    await asyncio.sleep(3600)


@task(takes_context=True)
async def leave_a_call_behind(context: JobContext) -> None:
    background_futures.append(asyncio.ensure_future(sync_to_async(write_and_wait)("kept")))
    while not reached.is_set():
        await asyncio.sleep(0.01)


@pytest.fixture
def runner_and_outcomes() -> Iterator[tuple[AsyncJobRunner, queue.SimpleQueue[AttemptOutcome | None]]]:
    """Yield an AsyncJobRunner and the queue that receives its outcomes."""
    reached.clear()
    gate.clear()
    ended: queue.SimpleQueue[AttemptOutcome | None] = queue.SimpleQueue()
    executor = JobExecutor(parse_backend_options("default", {}), on_options=lambda claimed_job: None)
    runner = AsyncJobRunner(executor, on_finished=lambda claimed_job, outcome: ended.put(outcome))
    yield runner, ended
    gate.set()
    runner.stop(timeout=10)
    background_futures.clear()


def start_job(runner: AsyncJobRunner, name: str) -> ClaimedJob:
    new_job(task=f"{__name__}.{name}")
    claimed_job = build_claimed_job(claim_one())
    runner.add(claimed_job)
    runner.start(claimed_job)
    assert reached.wait(SECONDS)
    return claimed_job


def start_and_cancel(runner_and_outcomes: Any, name: str) -> tuple[AttemptOutcome | None, Job]:
    """Start a job, cancel it once it is waiting, and return its outcome and updated row."""
    runner, ended = runner_and_outcomes
    claimed_job = start_job(runner, name)
    claimed_job.lease_state.cancel_requested = True
    assert runner.cancel(claimed_job, forced=False) == CancelStatus.COROUTINE_CANCELLED
    gate.set()
    outcome = ended.get(timeout=SECONDS)
    with transaction.atomic():  # The row must no longer be locked.
        Job.objects.select_for_update(nowait=True).get(pk=claimed_job.lease.job_id)
    finish.check_which_outcomes_were_saved(
        [outcome], finish.save_outcomes([outcome], using="default"), using="default", from_worker=True
    )
    return outcome, row(claimed_job.lease.job_id)


@pytest.mark.parametrize("name", ["stay_in_a_fence", "stay_in_a_thread"])
def test_cancellation_rolls_back_job_transaction_and_unlocks_job_row(
    runner_and_outcomes: Any, name: str
) -> None:
    _, job = start_and_cancel(runner_and_outcomes, name)
    assert job.state == "cancelled"
    assert [failure.kind for failure in job.failures.all()] == ["cancelled"]
    assert not Order.objects.exists()


def test_job_that_catches_cancellation_and_returns_is_done(runner_and_outcomes: Any) -> None:
    _, job = start_and_cancel(runner_and_outcomes, "tidy_up_and_return")
    assert (job.state, job.result, job.failures.count()) == ("done", "all the same", 0)


def test_completed_job_stays_done_after_cancellation(runner_and_outcomes: Any) -> None:
    _, job = start_and_cancel(runner_and_outcomes, "complete_and_stay")
    assert (job.state, job.result, job.failures.count()) == ("done", "by itself", 0)
    assert Order.objects.count() == 1


def test_cancellation_does_not_interrupt_cleanup(
    runner_and_outcomes: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Cleanup closes the connections of the job's sync_to_async() thread, and may have to wait for it."""
    cleaned_up: list[AttemptOutcome] = []
    clean_up = coroutines._clean_up_sync_thread
    monkeypatch.setattr(
        coroutines, "_clean_up_sync_thread", lambda outcome: (clean_up(outcome), cleaned_up.append(outcome))
    )
    runner, ended = runner_and_outcomes
    claimed_job = start_job(runner, "leave_a_call_behind")
    attempt = runner.attempts[claimed_job]
    until(lambda: attempt.is_cleaning_up, "the cleanup has started")
    claimed_job.lease_state.cancel_requested = True
    runner.cancel(claimed_job, forced=False)
    for _ in range(10):  # Let the event loop process the cancellation.
        passed = threading.Event()
        attempt.loop.call_soon(passed.set)
        passed.wait(1)
    gate.set()
    outcome = ended.get(timeout=SECONDS)
    assert (outcome.state, cleaned_up) == ("done", [outcome])
