"""A slot's jobs share its caches and task backends. `integration/projects/test_surroundings.py` compares the rest."""

import asyncio
import decimal
import gc
import threading
import time
import weakref
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import pytest
from django.core.cache import cache, caches
from django.core.cache.backends.dummy import DummyCache
from django.urls import reverse

from django_pgqueue import task
from django_pgqueue.current_job import CURRENT_JOB
from django_pgqueue.jobs.running.claimed_job import StopReason
from django_pgqueue.testing import run_jobs
from tests.worker.pools.harness import SECONDS, TIMEOUT, PoolHarness, acall_with_grace


class Cache(DummyCache):
    closes = 0
    error: Exception | None = None

    def close(self, **kwargs: Any) -> None:
        self.closes += 1
        if self.error:
            raise self.error


@pytest.fixture
def harness(settings: Any) -> Iterator[PoolHarness]:
    settings.CACHES = {
        "broken": {"BACKEND": "missing.Cache"},
        "default": {"BACKEND": f"{__name__}.Cache"},
        "other": {"BACKEND": f"{__name__}.Cache"},
    }
    harness = PoolHarness(1)
    yield harness
    harness.stop()


def get_cache_of_next_job(harness: PoolHarness, alias: str = "default") -> Any:
    seen = []
    harness.run(lambda: seen.append(caches[alias]))
    return seen.pop()


def test_slot_keeps_its_caches_and_closes_them_after_each_job(harness: PoolHarness) -> None:
    first, seen = get_cache_of_next_job(harness), []

    async def look() -> None:
        seen.append(caches["default"])

    async def look_in_another_asyncio_task() -> None:
        await asyncio.gather(look())

    harness.run(look, look_in_another_asyncio_task)
    assert seen == [first, first]
    assert first.closes == 3


def test_slots_do_not_share_a_cache(harness: PoolHarness) -> None:
    two_slots, barrier, seen = PoolHarness(2), threading.Barrier(2), []
    try:
        two_slots.run(*[lambda: (barrier.wait(), seen.append(caches["default"]))] * 2)
    finally:
        two_slots.stop()
    assert len({*seen, caches["default"]}) == 3


def test_cache_that_a_job_installs_does_not_reach_the_next_job(harness: PoolHarness) -> None:
    first = get_cache_of_next_job(harness)
    harness.run(lambda: caches.__setitem__("default", Cache("", {})))
    assert get_cache_of_next_job(harness) is first


def test_cache_that_a_job_creates_is_closed_after_it(harness: PoolHarness) -> None:
    get_cache_of_next_job(harness)
    caches.settings["tenant"] = caches.settings["default"]
    assert get_cache_of_next_job(harness, "tenant").closes == 1


def test_only_a_job_that_uses_a_broken_alias_fails(harness: PoolHarness) -> None:
    broken, plain = harness.submit(lambda: caches["broken"], lambda: None)
    harness.wait_for_results(broken, plain)
    assert "missing.Cache" in str(broken.outcome.cause)
    assert plain.outcome.state == "done"


def test_error_from_close_is_logged_and_replaces_the_caches(
    harness: PoolHarness, caplog: pytest.LogCaptureFixture
) -> None:
    first, other = get_cache_of_next_job(harness), get_cache_of_next_job(harness, "other")
    first.error = OSError("no route")
    harness.run(lambda: None)
    assert other.closes == 3
    assert get_cache_of_next_job(harness) is not first
    assert "Could not close a Cache after job 2" in caplog.text


@task(timeout=TIMEOUT, timeout_grace=timedelta(minutes=5))
def spin(index: int) -> None:
    while True:
        time.sleep(0.01)
        CURRENT_JOB.get().raise_if_timed_out()


@pytest.mark.slow
@pytest.mark.parametrize("timed_task", [spin, acall_with_grace], ids=["sync", "async"])
def test_caches_are_discarded_after_a_timeout(harness: PoolHarness, timed_task: Any) -> None:
    first = get_cache_of_next_job(harness)
    harness.wait_for_results(*harness.submit(lambda: asyncio.sleep(60), task=timed_task))
    second = get_cache_of_next_job(harness)
    assert second is not first and first.closes == 2
    assert get_cache_of_next_job(harness) is second


def test_caches_are_freed_after_a_cancellation(harness: PoolHarness) -> None:
    """Django's Redis backend is part of a reference cycle too, and disconnects only when it is freed."""
    started = threading.Semaphore(0)

    async def wait() -> None:
        started.release()
        await asyncio.sleep(60)

    def cancel_a_job() -> None:
        (job,) = harness.submit(wait)
        assert started.acquire(timeout=SECONDS)
        job.request_stop(StopReason.CANCEL)
        harness.pool.interrupt(job)
        harness.wait_for_results(job)
        # Forget the job, as the worker does once it has saved the outcome. On some versions of Python, the outcome's
        # traceback leads to asgiref's frames, and through them to the job's context.
        harness.wait(harness.registry.pop_pending_outcomes, "the outcome is pending")
        harness.registry.remove([job.lease])

    cancel_a_job()  # The event loop keeps the context of the job that has started it.
    first = weakref.ref(get_cache_of_next_job(harness))
    harness.wait(harness.registry.pop_pending_outcomes, "the outcome is pending")
    first().cycle = first()
    gc.collect()  # Only a full collection can free the cache from now on.
    # The event loop remembers the first of these jobs until it has handled the second cancellation, which can be
    # after that job's garbage collection. The third collection is certain to free the cache.
    for _ in range(3):
        cancel_a_job()
    assert first() is None


@task
def describe() -> list[Any]:
    decimal.getcontext().prec += 1
    return [cache.get("key"), reverse("admin:index"), decimal.getcontext().prec]


@pytest.mark.django_db
def test_job_in_a_test_sees_overridden_settings(settings: Any) -> None:
    settings.CACHES = {
        "default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache", "LOCATION": "x"}
    }
    settings.FORCE_SCRIPT_NAME = "/shop"
    cache.set("key", "value")
    results = [describe.enqueue(), describe.enqueue()]
    with decimal.localcontext(prec=5):
        run_jobs()
    for result in results:
        result.refresh()
        assert result.return_value == ["value", "/shop/admin/", 6]
