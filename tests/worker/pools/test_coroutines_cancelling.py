"""What a cancelled coroutine leaves behind: no transaction, no lock, and an end that says what it was."""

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
from django_pgqueue.conf import read_options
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
from tests.support.holding import holding_of
from tests.support.tools import claim_one, new_job, row

pytestmark = pytest.mark.django_db(transaction=True)

SECONDS = 60.0
reached = threading.Event()
gate = threading.Event()
left: list[asyncio.Future[None]] = []  # asyncio itself keeps none alive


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
    left.append(asyncio.ensure_future(sync_to_async(write_and_wait)("kept")))
    while not reached.is_set():
        await asyncio.sleep(0.01)


@pytest.fixture
def over() -> Iterator[tuple[AsyncJobRunner, queue.SimpleQueue[AttemptOutcome | None]]]:
    """Give the coroutines of a worker, and what has ended there."""
    reached.clear()
    gate.clear()
    ended: queue.SimpleQueue[AttemptOutcome | None] = queue.SimpleQueue()
    execution = JobExecutor(read_options("default", {}), on_options=lambda holding: None)
    here = AsyncJobRunner(execution, on_finished=lambda holding, ending: ended.put(ending))
    yield here, ended
    gate.set()
    here.stop(timeout=10)
    left.clear()


def begin(here: AsyncJobRunner, name: str) -> ClaimedJob:
    new_job(task=f"{__name__}.{name}")
    holding = holding_of(claim_one())
    here.add(holding)
    here.start(holding)
    assert reached.wait(SECONDS)
    return holding


def cancelled(over: Any, name: str) -> tuple[AttemptOutcome | None, Job]:
    """Cancel a job once it has come to its wait; return how it ends, and its row after that."""
    here, ended = over
    holding = begin(here, name)
    holding.lease_state.cancel_requested = True
    assert here.cancel(holding, forced=False) == CancelStatus.COROUTINE_CANCELLED
    gate.set()
    ending = ended.get(timeout=SECONDS)
    with transaction.atomic():  # nobody holds the row any more
        Job.objects.select_for_update(nowait=True).get(pk=holding.lease.job_id)
    finish.resolve_write_results(
        [ending], finish.save_outcomes([ending], using="default"), using="default", from_worker=True
    )
    return ending, row(holding.lease.job_id)


@pytest.mark.parametrize("name", ["stay_in_a_fence", "stay_in_a_thread"])
def test_a_block_of_its_own_is_rolled_back_and_lets_go_of_the_row(over: Any, name: str) -> None:
    _, job = cancelled(over, name)
    assert job.state == "cancelled"
    assert [failure.kind for failure in job.failures.all()] == ["cancelled"]
    assert not Order.objects.exists()


def test_one_that_catches_it_and_returns_is_done(over: Any) -> None:
    _, job = cancelled(over, "tidy_up_and_return")
    assert (job.state, job.result, job.failures.count()) == ("done", "all the same", 0)


def test_one_that_has_completed_itself_stays_done(over: Any) -> None:
    _, job = cancelled(over, "complete_and_stay")
    assert (job.state, job.result, job.failures.count()) == ("done", "by itself", 0)
    assert Order.objects.count() == 1


def test_what_is_done_after_a_job_is_not_cancelled(over: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """It closes the connections of its synchronous parts, which may keep it waiting."""
    through: list[AttemptOutcome] = []
    leave = coroutines._clean_up_sync_thread
    monkeypatch.setattr(
        coroutines, "_clean_up_sync_thread", lambda ending: (leave(ending), through.append(ending))
    )
    here, ended = over
    holding = begin(here, "leave_a_call_behind")
    attempt = here.attempts[holding]
    until(lambda: attempt.is_cleaning_up, "its own code is through")
    holding.lease_state.cancel_requested = True
    here.cancel(holding, forced=False)
    for _ in range(10):  # rounds of the event loop, in which that has come to whatever it comes to
        passed = threading.Event()
        attempt.loop.call_soon(passed.set)
        passed.wait(1)
    gate.set()
    ending = ended.get(timeout=SECONDS)
    assert (ending.state, through) == ("done", [ending])
