"""Jobs that a child process is given together: their ends need no message, and none holds up those behind it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from django_pgqueue.jobs.lease import ClaimedJob
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.worker.pools.ipc import RECALL_AFTER_SECONDS, ControlMessage, JobReturnedMessage
from django_pgqueue.worker.pools.processes import ProcessPool
from django_pgqueue.worker.pools.spawn import RESULT_BUFFER_SIZE, SharedCounters
from testproject.lab.waiting import until
from tests.support.stage import Stage
from tests.worker.held import claimed_from, hold
from tests.worker.pools.test_ipc import enqueue_together, reach_ahead, stop_and_leave_nothing
from tests.worker.pools.test_processes_events import Child, child, pool_of
from tests.worker.tools import start_processes

__all__ = ["child"]  # the fixture
Ended = list[tuple[ClaimedJob, AttemptOutcome | None]]


def given(one: Child, jobs: int) -> tuple[ProcessPool, list[ClaimedJob], Ended]:
    """Give a child short jobs at once; return the pool, the jobs, and the list of their ends."""
    ended: Ended = []
    pool = pool_of(1, ended=lambda holding, ending: ended.append((holding, ending)))
    pool._children = [one.member]
    pool._record_duration(0.00001)
    held = [hold(claimed_from("q")._replace(job_id=number)) for number in range(jobs)]
    pool.submit(held)
    pool._assign_work()
    assert list(one.member.assigned) == held
    return pool, held, ended


def run_next(one: Child, seconds: float = 0.001) -> None:
    """Do as the child does when it begins and ends a job."""
    one.member._counters.record_start()
    assert one.member._counters.record_success(seconds)


def test_jobs_that_are_just_done_end_without_a_word(child: Callable[[], Child]) -> None:
    one = child()
    pool, jobs, ended = given(one, 5)
    for _ in range(3):
        run_next(one, 0.25)
    one.member._counters.record_start()
    pool._report_done_jobs()
    assert ended == [(job, AttemptOutcome.done(job.lease, None, 0.25)) for job in jobs[:3]]
    assert list(one.member.assigned) == jobs[3:]
    assert one.member.refresh_started_jobs() == [jobs[3]]
    assert jobs[3].run.started is not None


def test_a_childs_note_of_an_end_is_never_taken_for_that_of_another_job() -> None:
    """Its place is used again, and what stands there then is of a job long ago."""
    tally = SharedCounters()
    for number in range(1, 2 * RESULT_BUFFER_SIZE):
        assert tally.get_duration(number) is None
        tally.record_start()
        if number % 3:
            assert tally.record_success(number / 1000)
            assert tally.get_duration(number) == pytest.approx(number / 1000)
    assert not tally.record_success(60.0)  # so long a job is worth a message


def test_what_stands_behind_a_blocked_job_goes_to_a_child_without_one_within_milliseconds(
    child: Callable[[], Child],
) -> None:
    one, other = child(), child()
    pool, jobs, ended = given(one, 5)
    run_next(one)
    one.member._counters.record_start()
    until(lambda: pool._recall_waiting_jobs() > RECALL_AFTER_SECONDS, "nobody else could run them")
    assert one.member._counters.recalled_through == 0
    pool._children.append(other.member)
    waits = []

    def is_taken() -> bool:
        """Do as the pool's thread."""
        pool._check_children()
        pool._assign_work()
        waits.append(pool._recall_waiting_jobs())
        return bool(other.member.assigned)

    until(is_taken, "another child has them")
    assert (list(one.member.assigned), list(other.member.assigned)) == (jobs[1:2], jobs[2:])
    assert max(waits[:-1]) <= RECALL_AFTER_SECONDS  # so soon does the thread look again
    assert one.member._counters.recalled_through == 5  # the child begins none of them
    pool._report_done_jobs()
    assert [holding for holding, _ in ended] == jobs[:1]


def test_a_job_that_was_about_to_begin_as_it_was_asked_back_is_not_lost(child: Callable[[], Child]) -> None:
    """The parent has seen it noted, and the child has then seen that it was asked."""
    one = child()
    pool, jobs, _ = given(one, 2)
    (run,) = one.runs()
    one.member._counters.record_start()
    one.member._counters.recalled_through = 2
    assert one.member.refresh_started_jobs() == jobs[:1]
    one.member._counters.undo_start()
    pool._handle_message(
        one.member, JobReturnedMessage(key=jobs[0].lease.key, start_deadline=run.start_deadline)
    )
    assert pool._waiting[0] is jobs[0]
    assert jobs[0].run.started is None


def test_a_word_of_a_child_counts_for_the_job_that_it_is_in(child: Callable[[], Child]) -> None:
    """Of those before it no word may have come."""
    one = child()
    pool, jobs, _ = given(one, 3)
    run_next(one)
    one.member._counters.record_start()
    message: Any = ControlMessage.READY
    pool._handle_message(one.member, message)
    assert one.member.assigned[0] is jobs[1]


@pytest.mark.slow
@pytest.mark.usefixtures("effects")
def test_what_was_done_before_its_child_died_does_not_run_again(stage: Stage) -> None:
    """Though the child has sent no word of it: exactly the job that it was in has crashed."""
    worker = start_processes(stage, "--lease", "60", "--concurrency", "1")
    reach_ahead(stage)
    stage.open("kill")
    quiet = [("begin",)] * 8
    jobs = enqueue_together(stage, *quiet, ("die_first", "kill"), *quiet)
    for job in jobs:
        stage.wait_state(job, "done")
    deadly = jobs.pop(8)
    assert [kind for _, kind, _ in stage.failures(deadly)] == ["crashed"]
    assert {len(stage.notes("started", job)) for job in jobs} == {1}
    assert {stage.brief(job)[2] for job in jobs} == {1}
    assert stage.count("django_pgqueue_failure") == 1
    assert stage.count("django_pgqueue_rejection") == 0
    stop_and_leave_nothing(stage, worker)
