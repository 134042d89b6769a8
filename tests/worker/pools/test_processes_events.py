"""Who gets a job that a child process has not begun, or had begun when it was killed to stop the previous job."""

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
    ChildProcess,
    ControlMessage,
    JobReturnedMessage,
    OutcomeMessage,
    RunJobsMessage,
)
from django_pgqueue.worker.pools.processes import ProcessPool
from django_pgqueue.worker.pools.spawn import MessageChannel, RecycleLimits, SharedCounters
from testproject.lab.waiting import until
from tests.worker.held import claimed_from, hold


def pool_of(size: int, ended: Any = None) -> ProcessPool:
    return ProcessPool(
        size,
        child=Any,
        executor=Any,
        on_finished=ended,
        on_options=lambda holding: None,
        wake=lambda: None,
    )


def killed_for(
    victim: ClaimedJob, before: ClaimedJob
) -> tuple[list[tuple[ClaimedJob, AttemptOutcome | None]], list[ClaimedJob]]:
    """Bury a child that was killed in the job before; return what the pool ends, and what it gives to another child."""
    ended: list[tuple[ClaimedJob, AttemptOutcome | None]] = []
    pool = pool_of(1, ended=lambda holding, ending: ended.append((holding, ending)))
    child: Any = SimpleNamespace(
        assigned=deque([victim]),
        killed_for=before,
        recycle_reason=None,
        spawned_at=time.monotonic(),
        has_been_ready=True,
        take_done_jobs=list,
        refresh_started_jobs=lambda: [victim] if victim.run.started else [],
        process=SimpleNamespace(exitcode=-9),
        wait_or_kill=lambda seconds: None,
        close_channel=lambda: None,
        log_exit=lambda: "",
    )
    pool._children.append(child)
    pool._handle_child_exit(child)
    return ended, pool.take_unstarted()


def test_a_job_that_may_have_begun_is_given_back_with_an_event() -> None:
    before, victim = hold(claimed_from("default")), hold(claimed_from("default"))
    victim.run.started = time.monotonic()
    note = "its process was killed to stop the previous job"
    given_back = AttemptOutcome.released(victim.lease, started=True, note=note)
    assert killed_for(victim, before) == ([(victim, given_back)], [])


def test_one_that_had_not_begun_is_given_to_another_child() -> None:
    before, victim = hold(claimed_from("default")), hold(claimed_from("default"))
    assert killed_for(victim, before) == ([], [victim])


class Child:
    """A child process that only listens, and what it has been told."""

    def __init__(self) -> None:
        ours, theirs = socket.socketpair()
        process: Any = SimpleNamespace(exitcode=None, kill=lambda: None, join=lambda: None)
        self.member = ChildProcess(process, MessageChannel(ours), SharedCounters())
        self.member.mark_responsive()
        self._line = MessageChannel(theirs)

    def close(self) -> None:
        """End both sides."""
        self.member.close_channel()
        self._line.close()

    def told(self) -> list[Any]:
        """Return what it was told since the last look."""
        found: list[Any] = []
        until(lambda: self._line.wait(0), "it is told something")
        while self._line.wait(0.1):
            found += self._line.receive()
        return found

    def runs(self) -> list[RunJobsMessage]:
        """Return what it was told to run since the last look."""
        return [message for message in self.told() if isinstance(message, RunJobsMessage)]


@pytest.fixture
def child() -> Iterator[Callable[[], Child]]:
    made = []

    def make() -> Child:
        made.append(Child())
        return made[-1]

    yield make
    for each in made:
        each.close()


def test_a_late_word_on_an_earlier_handing_over_does_not_give_the_job_to_two_children(
    child: Callable[[], Child], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A child that was stopped says that it was too late for a job which it has been given again since."""
    monkeypatch.setattr(ipc, "JOB_START_TIMEOUT_SECONDS", 0.0)
    pool = pool_of(1)
    pool._record_duration(0.001)  # so short that a child gets several at once
    one, other = child(), child()
    jobs = [hold(claimed_from("default")._replace(job_id=number)) for number in (1, 2)]
    pool._children = [one.member]
    pool.submit(jobs)
    pool._assign_work()
    (first,) = one.runs()
    pool._check_children()
    assert not one.member.assigned
    monkeypatch.setattr(ipc, "JOB_START_TIMEOUT_SECONDS", 60.0)
    pool._handle_message(
        one.member, JobReturnedMessage(key=jobs[0].lease.key, start_deadline=first.start_deadline)
    )
    pool._assign_work()
    (second,) = one.runs()
    assert list(one.member.assigned) == jobs
    pool._handle_message(
        one.member, JobReturnedMessage(key=jobs[1].lease.key, start_deadline=first.start_deadline)
    )
    assert list(one.member.assigned) == jobs
    pool._handle_message(
        one.member, JobReturnedMessage(key=jobs[1].lease.key, start_deadline=second.start_deadline)
    )
    assert list(one.member.assigned) == jobs[:1]
    pool._children.append(other.member)
    pool._assign_work()
    assert [lease.job_id for lease in other.runs()[0].leases] == [2]


def test_a_worn_child_is_told_to_leave_after_its_job_and_is_given_none(child: Callable[[], Child]) -> None:
    one, wear = child(), RecycleLimits(tasks=1)
    member = one.member
    assert member.jobs_until_recycle(wear) == 1
    member.assign_jobs([hold(claimed_from("default"))])
    member.record_job_finished()
    member.recycle_if_needed(wear)
    assert member.recycle_reason is None  # its result is not heard yet
    member.assigned.clear()
    member.recycle_if_needed(wear)
    assert member.recycle_reason == "--max-tasks-per-child 1 was reached"
    member.mark_responsive()  # of something that it was told before
    assert not member.ready
    assert one.told()[-1] == ControlMessage.STOP


def test_what_a_child_was_refused_counts_for_its_parent(child: Callable[[], Child]) -> None:
    """It is the parent that is asked for the numbers of all."""
    pool, member = pool_of(1, ended=lambda holding, ending: None), child().member
    held = hold(claimed_from("default"))
    member.assign_jobs([held])
    before = REJECTION_COUNTER.counts().get(("fence", "superseded"), 0)
    refused = {("fence", "superseded"): 2}
    pool._handle_message(member, OutcomeMessage.from_outcome(held.lease.key, None, 0.1, refused))
    assert REJECTION_COUNTER.counts()["fence", "superseded"] == before + 2
