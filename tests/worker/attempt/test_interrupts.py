"""In the thread pool, a timeout reaches a synchronous task only through its queries and `context.check()`."""

import time
from contextlib import suppress
from datetime import timedelta
from queue import Queue

import pytest
from django.db import transaction

from django_pgqueue import task
from django_pgqueue.exceptions import JobTimeout
from django_pgqueue.log import CURRENT_JOB
from django_pgqueue.worker.pools import threads
from testproject.shop.models import Order
from tests.worker.pools.harness import SECONDS, TIMEOUT, MakeHarness, _bodies, make_harness

__all__ = ["make_harness"]  # the fixture

pytestmark = [pytest.mark.compat, pytest.mark.django_db(transaction=True)]


@task(timeout=TIMEOUT, timeout_grace=timedelta(minutes=5))
def call_with_grace(index: int) -> None:
    _bodies[index]()


def wait_for_timeout() -> None:
    while not CURRENT_JOB.get().is_stopped_by_timeout:
        time.sleep(0.01)


def create_order(number: str) -> None:
    Order.objects.create(number=number, amount=1)


def write_after_timeout() -> None:
    wait_for_timeout()
    with suppress(JobTimeout):
        create_order("late")
    create_order("cleanup")


def clean_up_after_another_error() -> None:
    try:
        with transaction.atomic(), transaction.atomic():
            create_order("late")
            wait_for_timeout()
            raise TimeoutError
    finally:
        create_order("cleanup")


def clean_up_after_check() -> None:
    wait_for_timeout()
    with suppress(JobTimeout):
        CURRENT_JOB.get().raise_if_timed_out()
    create_order("cleanup")


@pytest.mark.parametrize("body", [write_after_timeout, clean_up_after_another_error, clean_up_after_check])
def test_timeout_stops_the_next_query_but_not_the_cleanup(make_harness: MakeHarness, body) -> None:
    harness = make_harness(1)
    assert harness.wait_for_results(*harness.submit(body, task=call_with_grace)) == ["timeout"]
    assert list(Order.objects.values_list("number", flat=True)) == ["cleanup"]


def test_timeouts_leave_a_shared_lock_free(make_harness: MakeHarness) -> None:
    harness, shared = make_harness(4), Queue()

    def use_queue() -> None:
        while True:
            shared.put(1)
            shared.get()
            CURRENT_JOB.get().raise_if_timed_out()

    assert (
        harness.wait_for_results(*harness.submit(*[use_queue] * 8, task=call_with_grace)) == ["timeout"] * 8
    )
    assert shared.mutex.acquire(timeout=SECONDS)


@pytest.mark.skipif(not hasattr(time, "pthread_getcpuclockid"), reason="needs each thread's CPU clock")
@pytest.mark.parametrize("computes", [True, False])
def test_terminated_job_is_logged_once_and_is_a_runaway_only_if_it_computes(
    make_harness: MakeHarness,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    computes: bool,
) -> None:
    monkeypatch.setattr(threads, "STUCK_AFTER_SECONDS", 0)
    monkeypatch.setattr(threads, "RUNAWAY_CPU_SECONDS", 0.1)
    harness = make_harness(1)

    def spin() -> None:
        while not harness.gate.is_set():
            pass

    (job,) = harness.submit(spin if computes else harness.gate.wait)
    harness.wait(lambda: job.has_started_function, "the job has started")
    harness.supervisor.cancel(job, forced=True)
    if computes:
        harness.wait(lambda: harness.pool.has_runaway_thread, "the thread has used its CPU time")
    harness.pool.clean_up()
    harness.pool.clean_up()
    assert harness.pool.has_runaway_thread is computes
    assert caplog.text.count("its thread is still running") == 1
