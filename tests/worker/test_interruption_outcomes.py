"""A task that a timeout or a cancellation has interrupted cannot succeed, however it found out and whatever it does."""

import asyncio
import json
import signal
import time
from contextlib import suppress

import pytest
from asgiref.sync import sync_to_async

from django_pgqueue import JobContext, Middleware, operations, task
from django_pgqueue.testing import run_jobs
from django_pgqueue.worker.attempt.interrupts import INTERRUPT_SIGNAL
from tests.support.harness import ProcessHarness
from tests.worker.cancelled_tasks import OPTIONS, wait_until_cancelled
from tests.worker.subprocesses import LONG_LEASE_FLAGS, get_effects
from tests.worker.tasks import insert_effect
from tests.worker.timeout_tasks import run_query

pytestmark = pytest.mark.usefixtures("effects_table")

# The error that is stored after each reaction to a cancellation. After a timeout, it is always JobTimeout.
REACTIONS = {
    "propagate": "JobCancelled",
    "return": "JobCancelled",
    "complete": "JobCancelled",
    "raise": "LookupError",
}
DELIVERIES = [
    ("cancelled", "processes", "signal"),
    ("cancelled", "processes", "query"),
    ("cancelled", "processes", "check"),
    ("cancelled", "processes", "coroutine"),
    ("cancelled", "threads", "check"),
    ("cancelled", "threads", "coroutine"),
    ("cancelled", "run_jobs", "check"),
    ("cancelled", "run_jobs", "check in a coroutine"),
    ("timeout", "processes", "signal"),
    ("timeout", "processes", "query"),
    ("timeout", "processes", "check"),
    ("timeout", "processes", "coroutine"),
    ("timeout", "threads", "query"),
    ("timeout", "threads", "check"),
    ("timeout", "threads", "coroutine"),
]


def react(context: JobContext, reaction: str) -> None:
    with context.fence():
        insert_effect(context, "fence")
    context.once("cleanup", insert_effect, context, "once")
    if reaction == "raise":
        raise LookupError("The cleanup has failed.")
    if reaction == "complete":
        with context.complete():
            insert_effect(context, "complete")


@task(**OPTIONS)
def interrupted(context: JobContext, delivery: str, reaction: str) -> None:
    try:
        if context.claimed_job.connections is None:  # Under run_jobs(), the test cannot do this.
            operations.cancel(context.job_id)
        elif delivery != "signal":
            signal.pthread_sigmask(signal.SIG_BLOCK, [INTERRUPT_SIGNAL])  # The signal must not come first.
        context.progress(0)
        while True:
            time.sleep(0.01)
            if delivery == "query":
                run_query(0)
            elif delivery == "check":
                context.check()
    except BaseException:
        react(context, reaction)
        if reaction == "propagate":
            raise


@task(**OPTIONS)
async def ainterrupted(context: JobContext, delivery: str, reaction: str) -> None:
    try:
        if delivery == "check in a coroutine":
            await sync_to_async(operations.cancel)(context.job_id)
            context.check()
        context.progress(0)
        await asyncio.sleep(300)
    except BaseException:
        await sync_to_async(react)(context, reaction)
        if reaction == "propagate":
            raise


def run_to_end(harness: ProcessHarness, runner: str, jobs: list[int], *, cancel: bool = False) -> None:
    """Run the jobs. With `cancel`, cancel each one in a worker once it has reported progress."""
    if runner == "run_jobs":
        run_jobs()
        return
    worker = harness.worker("--pool", runner, "--concurrency", "4", "--batch", *LONG_LEASE_FLAGS, wait=False)
    for job in jobs if cancel else ():
        harness.wait(lambda job=job: harness.job(job)["progress"] is not None, "the task is running")
        operations.cancel(job)
    assert worker.wait() == 0


@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    ("kind", "runner", "delivery"),
    [pytest.param(*case, marks=() if "run_jobs" in case else pytest.mark.slow) for case in DELIVERIES],
)
def test_interrupted_task_can_clean_up_but_cannot_succeed(
    harness: ProcessHarness, kind: str, runner: str, delivery: str
) -> None:
    path = (ainterrupted if "coroutine" in delivery else interrupted).module_path
    using = {"timeout": 2} if kind == "timeout" else {}
    jobs = {
        reaction: harness.enqueue(
            path, payload=json.dumps({"args": [delivery, reaction], "using": using}), max_attempts=1
        )
        for reaction in REACTIONS
    }
    run_to_end(harness, runner, list(jobs.values()), cancel=kind == "cancelled")

    def describe(job: int) -> object:
        failures = [(kind, error.rpartition(".")[2]) for _, kind, error in harness.failures(job)]
        return harness.job(job)["state"], failures, get_effects(harness, job)

    state, errors = (
        "cancelled",
        REACTIONS | ({"propagate": "CancelledError"} if delivery == "coroutine" else {}),
    )
    if kind == "timeout":
        state, errors = "failed", dict.fromkeys(REACTIONS, "JobTimeout")
    assert {reaction: describe(job) for reaction, job in jobs.items()} == {
        reaction: (state, [(kind, error)], ["fence", "once"]) for reaction, error in errors.items()
    }
    (failure,) = harness.sql("SELECT traceback FROM django_pgqueue_failure WHERE job_id = %s", jobs["return"])
    assert f"in {path.rpartition('.')[2]}\n" in failure["traceback"]


@task(**OPTIONS)
def swallow_inside_completion(context: JobContext) -> None:
    operations.cancel(context.job_id)
    with context.complete():
        insert_effect(context, "complete")
        with suppress(BaseException):
            context.check()


@task(**OPTIONS)
def check_after_completion(context: JobContext) -> None:
    operations.cancel(context.job_id)
    wait_until_cancelled(context)
    with context.complete():
        insert_effect(context, "complete")
    with suppress(BaseException):
        context.check()


class SuppressEverything(Middleware):
    def wrap_attempt(self, attempt: object) -> suppress:
        return suppress(BaseException)


@task(**OPTIONS, middleware=[SuppressEverything])
def swallow_in_middleware(context: JobContext) -> None:
    operations.cancel(context.job_id)
    context.check()


@pytest.mark.parametrize(
    ("name", "runner", "state", "effects"),
    [
        ("swallow_inside_completion", "run_jobs", "cancelled", []),
        ("swallow_in_middleware", "run_jobs", "cancelled", []),
        pytest.param("check_after_completion", "threads", "done", ["complete"], marks=pytest.mark.slow),
    ],
)
def test_cancellation_counts_only_if_the_task_receives_it_before_its_commit(
    harness: ProcessHarness, name: str, runner: str, state: str, effects: list[str]
) -> None:
    job = harness.enqueue(f"{__name__}.{name}")
    run_to_end(harness, runner, [job])
    assert (harness.job(job)["state"], get_effects(harness, job)) == (state, effects)
