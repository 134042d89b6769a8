"""Who gets a job that a child process has not begun, or had begun when it was killed for the job before it."""

from __future__ import annotations

import socket
import time
from collections import deque
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from django_pgqueue.jobs.lease import Holding
from django_pgqueue.jobs.outcomes import Ending
from django_pgqueue.jobs.rejections import RECORDED
from django_pgqueue.worker.pools import ipc
from django_pgqueue.worker.pools.ipc import ChildProcess, Result, Returned, Run, Word
from django_pgqueue.worker.pools.processes import ProcessPool
from django_pgqueue.worker.pools.spawn import Line, Tally, Wear
from testproject.lab.waiting import until
from tests.worker.held import claimed_from, hold


def pool_of(size: int, ended: Any = None) -> ProcessPool:
    return ProcessPool(
        size,
        child=Any,
        execution=Any,
        ended=ended,
        on_options=lambda holding: None,
        wake=lambda: None,
    )


def killed_for(victim: Holding, before: Holding) -> tuple[list[tuple[Holding, Ending | None]], list[Holding]]:
    """Bury a child that was killed in the job before; return what the pool ends, and what it gives to another child."""
    ended: list[tuple[Holding, Ending | None]] = []
    pool = pool_of(1, ended=lambda holding, ending: ended.append((holding, ending)))
    child: Any = SimpleNamespace(
        given=deque([victim]),
        killed_in=before,
        retired=None,
        born_at=time.monotonic(),
        has_been_ready=True,
        take_done=list,
        note_begun=lambda: [victim] if victim.run.started else [],
        process=SimpleNamespace(exitcode=-9),
        end=lambda seconds: None,
        hang_up=lambda: None,
        say_how_it_ended=lambda: "",
    )
    pool._members.append(child)
    pool._bury(child)
    return ended, pool.take_unstarted()


def test_a_job_that_may_have_begun_is_given_back_with_an_event() -> None:
    before, victim = hold(claimed_from("default")), hold(claimed_from("default"))
    victim.run.started = time.monotonic()
    note = "its process was killed for the job before it"
    given_back = Ending.released(victim.lease, started=True, note=note)
    assert killed_for(victim, before) == ([(victim, given_back)], [])


def test_one_that_had_not_begun_is_given_to_another_child() -> None:
    before, victim = hold(claimed_from("default")), hold(claimed_from("default"))
    assert killed_for(victim, before) == ([], [victim])


class Child:
    """A child process that only listens, and what it has been told."""

    def __init__(self) -> None:
        ours, theirs = socket.socketpair()
        process: Any = SimpleNamespace(exitcode=None, kill=lambda: None, join=lambda: None)
        self.member = ChildProcess(process, Line(ours), Tally())
        self.member.note_word()
        self._line = Line(theirs)

    def close(self) -> None:
        """End both sides."""
        self.member.hang_up()
        self._line.close()

    def told(self) -> list[Any]:
        """Return what it was told since the last look."""
        found: list[Any] = []
        until(lambda: self._line.wait(0), "it is told something")
        while self._line.wait(0.1):
            found += self._line.take()
        return found

    def runs(self) -> list[Run]:
        """Return what it was told to run since the last look."""
        return [message for message in self.told() if isinstance(message, Run)]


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
    monkeypatch.setattr(ipc, "BEGINS_WITHIN_SECONDS", 0.0)
    pool = pool_of(1)
    pool._record_duration(0.001)  # so short that a child gets several at once
    one, other = child(), child()
    jobs = [hold(claimed_from("default")._replace(job_id=number)) for number in (1, 2)]
    pool._members = [one.member]
    pool.submit(jobs)
    pool._hand_out()
    (first,) = one.runs()
    pool._take_late()
    assert not one.member.given
    monkeypatch.setattr(ipc, "BEGINS_WITHIN_SECONDS", 60.0)
    pool._heed(one.member, Returned(key=jobs[0].lease.key, begin_by=first.begin_by))
    pool._hand_out()
    (second,) = one.runs()
    assert list(one.member.given) == jobs
    pool._heed(one.member, Returned(key=jobs[1].lease.key, begin_by=first.begin_by))
    assert list(one.member.given) == jobs
    pool._heed(one.member, Returned(key=jobs[1].lease.key, begin_by=second.begin_by))
    assert list(one.member.given) == jobs[:1]
    pool._members.append(other.member)
    pool._hand_out()
    assert [lease.job_id for lease in other.runs()[0].leases] == [2]


def test_a_worn_child_is_told_to_leave_after_its_job_and_is_given_none(child: Callable[[], Child]) -> None:
    one, wear = child(), Wear(tasks=1)
    member = one.member
    assert member.jobs_left(wear) == 1
    member.give([hold(claimed_from("default"))])
    member.note_end()
    member.retire_if(wear)
    assert member.retired is None  # its result is not heard yet
    member.given.clear()
    member.retire_if(wear)
    assert member.retired == "--max-tasks-per-child 1 is reached"
    member.note_word()  # of something that it was told before
    assert not member.ready
    assert one.told()[-1] == Word.STOP


def test_what_a_child_was_refused_counts_for_its_parent(child: Callable[[], Child]) -> None:
    """It is the parent that is asked for the numbers of all."""
    pool, member = pool_of(1, ended=lambda holding, ending: None), child().member
    held = hold(claimed_from("default"))
    member.give([held])
    before = RECORDED.counts().get(("fence", "superseded"), 0)
    refused = {("fence", "superseded"): 2}
    pool._heed(member, Result.of(held.lease.key, None, 0.1, refused))
    assert RECORDED.counts()["fence", "superseded"] == before + 2
