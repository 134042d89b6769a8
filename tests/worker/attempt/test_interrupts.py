"""An interruption must not leave a lock held that Django's caches and translations share among all jobs."""

import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from queue import SimpleQueue
from types import FrameType
from uuid import uuid4

import pytest
from asgiref.local import Local
from django.core.cache.backends.locmem import LocMemCache
from django.db import connection

from django_pgqueue.db.sessions import ConnectionTracker
from django_pgqueue.exceptions import JobCancelled, JobTimeout
from django_pgqueue.jobs.running.claimed_job import AttemptOptions, StopReason
from django_pgqueue.models import Job
from django_pgqueue.worker.attempt import interrupts
from django_pgqueue.worker.attempt.interrupts import InterruptScope, interrupt_timed_out_job
from tests.worker.factories import make_claimed_job, make_lease
from tests.worker.pools.harness import SECONDS, MakeHarness, frequent_thread_switches, make_harness

__all__ = ["frequent_thread_switches", "make_harness"]  # the fixtures

pytestmark = [pytest.mark.compat, pytest.mark.usefixtures("frequent_thread_switches")]

ROUNDS = 50


class BusyJob:
    """A job function that uses a lock until it is interrupted, and then reports whether another thread can."""

    def __init__(self, call_with_lock: Callable[[], object]) -> None:
        self._call_with_lock = call_with_lock
        self.started: SimpleQueue[None] = SimpleQueue()
        self.is_lock_free: SimpleQueue[bool] = SimpleQueue()

    def __call__(self) -> None:
        try:
            self._loop()
        except (JobCancelled, JobTimeout):
            other = threading.Thread(target=self._use_lock, daemon=True)
            other.start()
            other.join(SECONDS / 3)
            self.is_lock_free.put(not other.is_alive())
            raise

    def _loop(self) -> None:
        self.started.put(None)
        deadline = time.monotonic() + SECONDS
        while time.monotonic() < deadline:
            self._use_lock()
        pytest.fail("The job was not interrupted.")

    def _use_lock(self) -> None:
        # A signal is handled at Python's next check for interrupts, so two in a row must be outside protected code.
        for _ in range(2):
            sum(range(20))
        self._call_with_lock()


@pytest.fixture(params=["Local", "LocMemCache"])
def body(request: pytest.FixtureRequest) -> BusyJob:
    """Return a job for each lock. Before Python 3.14, the cache's `with` statement needs no protection."""
    if request.param == "Local":
        return BusyJob(partial(setattr, Local(), "value", 1))
    return BusyJob(partial(LocMemCache(uuid4().hex, {}).set, "key", 1))


@pytest.mark.slow
def test_termination_leaves_lock_free(make_harness: MakeHarness, body: BusyJob) -> None:
    harness = make_harness(1)
    for _ in range(ROUNDS):
        (job,) = harness.submit(body)
        body.started.get(timeout=SECONDS)
        assert harness.supervisor.cancel(job, forced=True)
        assert body.is_lock_free.get(timeout=SECONDS)


def run_with_timeout(body: BusyJob) -> None:
    job = make_claimed_job(make_lease())
    job.start(AttemptOptions(timeout=1, timeout_grace=SECONDS))
    job.attach_connections(ConnectionTracker())

    def time_out() -> None:
        body.started.get(timeout=SECONDS)
        job.request_stop(StopReason.TIMEOUT)
        interrupt_timed_out_job(job)

    threading.Thread(target=time_out).start()
    with pytest.raises(JobTimeout), InterruptScope(job, None):
        body()
    assert body.is_lock_free.get_nowait()


@pytest.mark.slow
def test_timeout_in_thread_leaves_lock_free(body: BusyJob) -> None:
    with ThreadPoolExecutor(1) as executor:
        for _ in range(ROUNDS):
            executor.submit(run_with_timeout, body).result()


@pytest.mark.slow
def test_timeout_by_signal_leaves_lock_free(body: BusyJob) -> None:
    """A child process runs its jobs on the main thread, as this test does."""
    assert threading.current_thread() is threading.main_thread()
    for _ in range(ROUNDS):
        run_with_timeout(body)


@pytest.mark.slow
def test_thread_that_moves_on_during_the_check_is_not_interrupted(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its new frame has not been checked, and could hold the lock."""
    positions: SimpleQueue[str] = SimpleQueue()
    proceed: SimpleQueue[None] = SimpleQueue()

    def inner() -> None:
        positions.put("inner")
        proceed.get(timeout=SECONDS)

    def outer() -> None:
        positions.put("outer")
        proceed.get(timeout=SECONDS)
        inner()

    def check_slowly(frame: FrameType) -> bool:
        proceed.put(None)
        assert positions.get(timeout=SECONDS) == "inner"
        return False

    monkeypatch.setattr(interrupts, "_is_protected", check_slowly)
    thread = threading.Thread(target=outer)
    thread.start()
    assert positions.get(timeout=SECONDS) == "outer"
    was_raised = interrupts.raise_in_thread(thread, SystemExit)
    proceed.put(None)
    thread.join(SECONDS)
    assert not was_raised


def interrupt_this_thread(*args: object) -> None:
    interrupts.raise_in_thread(threading.current_thread(), JobTimeout)


@pytest.mark.skipif(sys.version_info < (3, 14), reason="Earlier versions always exit a `with` statement.")
def test_local_memory_cache_is_not_interrupted() -> None:
    class Value:
        def __reduce__(self) -> tuple[type, tuple[int]]:
            interrupt_this_thread()
            return int, (1,)

    cache = LocMemCache(uuid4().hex, {})
    cache.set("key", Value())
    assert cache.get("key") == 1


@pytest.mark.django_db
def test_query_of_a_queryset_that_is_being_cached_is_interrupted() -> None:
    with connection.execute_wrapper(interrupt_this_thread), pytest.raises(JobTimeout):
        LocMemCache(uuid4().hex, {}).set("key", Job.objects.all())
