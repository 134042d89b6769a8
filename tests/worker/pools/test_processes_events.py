"""Tests for how the process pool handles child exits and messages, using fake children."""

from __future__ import annotations

import socket
import time
from collections import deque
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from django_pgqueue.jobs.lease import ClaimedJob
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.jobs.rejections import REJECTION_COUNTER
from django_pgqueue.worker.pools import ipc
from django_pgqueue.worker.pools.ipc import (
    ChildControlMessage,
    ChildProcess,
    JobNotStartedMessage,
    OutcomeMessage,
    RunJobsMessage,
)
from django_pgqueue.worker.pools.processes import ProcessPool
from django_pgqueue.worker.pools.spawn import ChildProcessCounters, MessageChannel, ProcessRecycleLimits
from testproject.lab.waiting import until
from tests.worker.factories import make_claimed_job, make_lease_for_queue


def make_pool(size: int, ended: Any = None) -> ProcessPool:
    return ProcessPool(
        size,
        child=Any,
        executor=Any,
        on_finished=ended,
        on_options=lambda claimed_job: None,
        wake=lambda: None,
    )


def simulate_killed_child(
    victim: ClaimedJob, before: ClaimedJob
) -> tuple[list[tuple[ClaimedJob, AttemptOutcome | None]], list[ClaimedJob]]:
    """Simulate the exit of a child that was killed to stop `before`.

    Return the reported outcomes and the jobs available for reassignment.
    """
    ended: list[tuple[ClaimedJob, AttemptOutcome | None]] = []
    pool = make_pool(1, ended=lambda claimed_job, outcome: ended.append((claimed_job, outcome)))
    child: Any = SimpleNamespace(
        assigned=deque([victim]),
        killed_for=before,
        recycle_reason=None,
        spawned_at=time.monotonic(),
        has_been_ready=True,
        pop_successful_jobs=list,
        get_started_jobs=lambda: [victim] if victim.run.started else [],
        process=SimpleNamespace(exitcode=-9),
        wait_or_kill=lambda seconds: None,
        close_channel=lambda: None,
        log_exit=lambda: "",
    )
    pool._children.append(child)
    pool._handle_child_exit(child)
    return ended, pool.take_unstarted_jobs()


def test_job_interrupted_by_killing_another_jobs_process_is_requeued() -> None:
    before, victim = (
        make_claimed_job(make_lease_for_queue("default")),
        make_claimed_job(make_lease_for_queue("default")),
    )
    victim.run.started = time.monotonic()
    note = "its process was killed to stop the previous job"
    released = AttemptOutcome.released(victim.lease, started=True, note=note)
    assert simulate_killed_child(victim, before) == ([(victim, released)], [])


def test_unstarted_job_of_killed_child_is_reassigned() -> None:
    before, victim = (
        make_claimed_job(make_lease_for_queue("default")),
        make_claimed_job(make_lease_for_queue("default")),
    )
    assert simulate_killed_child(victim, before) == ([], [victim])


class FakeChild:
    """A fake child process that only receives messages."""

    def __init__(self) -> None:
        ours, theirs = socket.socketpair()
        process: Any = SimpleNamespace(exitcode=None, kill=lambda: None, join=lambda: None)
        self.member = ChildProcess(process, MessageChannel(ours), ChildProcessCounters())
        self.member.mark_responsive()
        self._channel = MessageChannel(theirs)

    def close(self) -> None:
        """Close both ends of the channel."""
        self.member.close_channel()
        self._channel.close()

    def receive_messages(self) -> list[Any]:
        """Return the messages received since the last call."""
        found: list[Any] = []
        until(lambda: self._channel.wait(0), "a message arrives")
        while self._channel.wait(0.1):
            found += self._channel.receive()
        return found

    def receive_run_messages(self) -> list[RunJobsMessage]:
        """Receive the pending messages and return those that assign jobs."""
        return [message for message in self.receive_messages() if isinstance(message, RunJobsMessage)]


@pytest.fixture
def child() -> Iterator[Callable[[], FakeChild]]:
    created = []

    def make() -> FakeChild:
        created.append(FakeChild())
        return created[-1]

    yield make
    for each in created:
        each.close()


def test_outdated_message_from_child_process_does_not_assign_job_twice(
    child: Callable[[], FakeChild], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A resumed child reports a missed start deadline for a job that was since assigned to it again."""
    monkeypatch.setattr(ipc, "JOB_START_TIMEOUT_SECONDS", 0.0)
    pool = make_pool(1)
    pool._record_job_duration(0.001)  # Short jobs are assigned in batches.
    fake_child, other = child(), child()
    jobs = [make_claimed_job(make_lease_for_queue("default")._replace(job_id=number)) for number in (1, 2)]
    pool._children = [fake_child.member]
    pool.submit(jobs)
    pool._assign_work_to_idle_children()
    (first,) = fake_child.receive_run_messages()
    pool._check_children()
    assert not fake_child.member.assigned
    monkeypatch.setattr(ipc, "JOB_START_TIMEOUT_SECONDS", 60.0)
    pool._handle_message(
        fake_child.member, JobNotStartedMessage(key=jobs[0].lease.key, start_deadline=first.start_deadline)
    )
    pool._assign_work_to_idle_children()
    (second,) = fake_child.receive_run_messages()
    assert list(fake_child.member.assigned) == jobs
    pool._handle_message(
        fake_child.member, JobNotStartedMessage(key=jobs[1].lease.key, start_deadline=first.start_deadline)
    )
    assert list(fake_child.member.assigned) == jobs
    pool._handle_message(
        fake_child.member, JobNotStartedMessage(key=jobs[1].lease.key, start_deadline=second.start_deadline)
    )
    assert list(fake_child.member.assigned) == jobs[:1]
    pool._children.append(other.member)
    pool._assign_work_to_idle_children()
    assert [lease.job_id for lease in other.receive_run_messages()[0].leases] == [2]


def test_child_process_due_for_replacement_is_stopped_after_its_job(child: Callable[[], FakeChild]) -> None:
    fake_child, limits = child(), ProcessRecycleLimits(tasks=1)
    member = fake_child.member
    assert member.count_jobs_left_before_restart(limits) == 1
    member.assign_jobs([make_claimed_job(make_lease_for_queue("default"))])
    member.record_job_finished()
    member.recycle_if_needed(limits)
    assert member.recycle_reason is None  # The outcome has not been received yet.
    member.assigned.clear()
    member.recycle_if_needed(limits)
    assert member.recycle_reason == "--max-tasks-per-child 1 was reached"
    member.mark_responsive()  # A late reply to an earlier message.
    assert not member.ready
    assert fake_child.receive_messages()[-1] == ChildControlMessage.RECYCLE


def test_writes_rejected_in_child_process_are_counted_by_parent(child: Callable[[], FakeChild]) -> None:
    """The parent serves the metrics for all processes."""
    pool, member = make_pool(1, ended=lambda claimed_job, outcome: None), child().member
    held = make_claimed_job(make_lease_for_queue("default"))
    member.assign_jobs([held])
    before = REJECTION_COUNTER.counts().get(("fence", "superseded"), 0)
    rejections = {("fence", "superseded"): 2}
    pool._handle_message(member, OutcomeMessage.from_outcome(held.lease.key, None, 0.1, rejections))
    assert REJECTION_COUNTER.counts()["fence", "superseded"] == before + 2
