"""An idle child's main thread reads the parent's messages. A busy child's listener does, when the bell rings."""

import os
import queue
import socket
import sys
import time
from collections.abc import Iterator
from unittest.mock import Mock

import psutil
import pytest

from django_pgqueue import operations
from django_pgqueue.conf import parse_backend_options
from django_pgqueue.db.sockets import wait_for_data
from django_pgqueue.jobs.running.claimed_job import StopReason
from django_pgqueue.worker.pools import ipc
from django_pgqueue.worker.pools.child import WATCH_SECONDS, ChildJobRunner
from django_pgqueue.worker.pools.processes import ProcessPool
from django_pgqueue.worker.pools.shared_phase import RemoteJob, SharedPhase
from django_pgqueue.worker.pools.spawn import ProcessRecycleLimits
from testproject.lab.waiting import pause
from tests.support.harness import ProcessHarness
from tests.worker.factories import make_lease, make_parent_job
from tests.worker.subprocesses import LONG_LEASE_FLAGS

TASKS = "tests.worker.pools.bell_tasks"


class Pair:
    """An idle child and its parent in one thread."""

    def __init__(self, ours: socket.socket, theirs: socket.socket) -> None:
        self.parent = ProcessPool._create_child(Mock(_start_child_process=lambda: (Mock(pid=None), ours)))
        self.parent.mark_ready()
        shared, self.bell = SharedPhase.accept(theirs)
        channel = ipc.MessageChannel(theirs, is_blocking=True)
        self.child = ChildJobRunner(channel, self.bell, shared, Mock(), parse_backend_options("default", {}))

    def send_job(self) -> RemoteJob:
        self.parent.start_job(job := make_parent_job(make_lease()))
        return job

    def take_rings(self) -> int:
        return len(os.read(self.bell, 4096)) if wait_for_data(0, self.bell) else 0


@pytest.fixture
def pair() -> Iterator[Pair]:
    ours, theirs = socket.socketpair()
    with theirs:
        pair = Pair(ours, theirs)
        yield pair
        pair.parent.channel.close()
        os.close(pair.bell)


@pytest.mark.parametrize(("max_tasks", "later_rings"), [(None, 0), (1, 2)])
def test_bell_rings_unless_the_child_is_idle(pair: Pair, max_tasks: int | None, later_rings: int) -> None:
    job = pair.send_job()
    assert pair.take_rings() == 0
    job.request_stop(StopReason.SHUTDOWN)
    pair.parent.send_control_if_changed()
    assert pair.take_rings() == 1
    pair.parent.end_job(ipc.JobEnded(None, False, {}, 0), ProcessRecycleLimits(tasks=max_tasks))
    pair.parent.channel.send_without_blocking(ipc.Lifecycle.STOP)
    assert pair.take_rings() == later_rings


def test_bell_rings_for_each_part_of_a_large_message(pair: Pair) -> None:
    pair.send_job()
    pair.parent.channel.send_without_blocking("x" * 5_000_000)
    received = []
    while pair.take_rings():
        received += pair.child._channel.receive_all()
        if pair.parent.channel.has_unsent_data:
            pair.parent.channel.flush()
    assert len(received) == 2


def test_full_bell_neither_blocks_the_parent_nor_loses_a_message(pair: Pair) -> None:
    pair.send_job()
    for size in (4096, 1):
        while pair.parent.channel._bell.write(bytes(size)):
            pass
    pair.parent.channel.send_without_blocking(ipc.Lifecycle.STOP)
    assert list(pair.child._channel.receive_all())[1:] == [ipc.Lifecycle.STOP]


@pytest.mark.parametrize("is_read_by_listener", [False, True])
def test_job_has_its_later_messages_applied_whichever_thread_reads_them(
    pair: Pair, is_read_by_listener: bool
) -> None:
    pair.send_job().request_stop(StopReason.CANCEL)
    pair.parent.send_control_if_changed()
    pair.parent.channel.send_without_blocking(ipc.Lifecycle.STOP)
    if is_read_by_listener:
        pair.child._receive(0)
    assert pair.child._receive_next_job().is_cancel_requested
    assert pair.child._receive_next_job() is None


def test_wait_for_a_job_times_out_after_other_messages(pair: Pair) -> None:
    pair.parent.channel.send_without_blocking(ipc.Lifecycle.PRINT_STACK)
    with pytest.raises(queue.Empty):
        pair.child._receive_next_job(timeout=0.01)
    assert not pair.child._channel.wait(0)


def test_programs_that_a_job_starts_do_not_inherit_the_bell(pair: Pair) -> None:
    assert not os.get_inheritable(pair.bell)


def test_failed_start_of_a_child_closes_its_bell() -> None:
    before = psutil.Process().num_fds()
    with pytest.raises(BlockingIOError) as caught:
        ProcessPool._create_child(Mock(**{"_start_child_process.side_effect": BlockingIOError}))
    assert psutil.Process().num_fds() <= before + 1, caught  # The traceback still holds the shared memory.


@pytest.mark.slow
def test_cancellation_does_not_wait_for_a_periodic_check(harness: ProcessHarness) -> None:
    job = harness.enqueue(f"{TASKS}.hang_without_periodic_checks")
    harness.worker("--concurrency", "1", *LONG_LEASE_FLAGS, wait=False)
    harness.wait_note("started", job)
    operations.cancel(job)
    harness.wait_state(job, "cancelled")
    assert harness.notes("interrupted", job)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="Only Linux counts each thread's context switches.")
def test_listener_sleeps_through_short_jobs_and_while_its_child_is_idle(harness: ProcessHarness) -> None:
    job = harness.enqueue(f"{TASKS}.get_listener_id")
    harness.worker("--concurrency", "1", *LONG_LEASE_FLAGS, wait=False)
    listener = psutil.Process(harness.wait_state(job, "done")["result"])
    before, started_at = listener.num_ctx_switches().voluntary, time.monotonic()
    harness.enqueue_many("noop", 500)
    harness.wait_all_done(501)
    periodic_checks = (time.monotonic() - started_at) / WATCH_SECONDS  # Each also waits for the GIL.
    assert listener.num_ctx_switches().voluntary - before < 100 + 6 * periodic_checks

    def stays_asleep() -> bool:
        before = listener.num_ctx_switches()
        pause(2 * WATCH_SECONDS)
        return listener.num_ctx_switches() == before

    harness.wait(stays_asleep, "the listener no longer wakes up")
