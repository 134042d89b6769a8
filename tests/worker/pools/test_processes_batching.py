"""Tests for jobs that are assigned to a child process in batches."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from django_pgqueue.jobs.lease import ClaimedJob
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.worker.pools.ipc import RECALL_AFTER_SECONDS, ChildControlMessage, JobNotStartedMessage
from django_pgqueue.worker.pools.processes import ProcessPool
from django_pgqueue.worker.pools.spawn import RESULT_BUFFER_SIZE, ChildProcessCounters
from testproject.lab.waiting import until
from tests.support.harness import ProcessHarness
from tests.worker.factories import make_claimed_job, make_lease_for_queue
from tests.worker.pools.test_ipc import enqueue_together, stop_and_assert_no_children, warm_up_prefetch
from tests.worker.pools.test_processes_events import FakeChild, child, make_pool
from tests.worker.tools import start_process_worker

__all__ = ["child"]  # the fixture
FinishedJobs = list[tuple[ClaimedJob, AttemptOutcome | None]]


def assign_short_jobs(fake_child: FakeChild, jobs: int) -> tuple[ProcessPool, list[ClaimedJob], FinishedJobs]:
    """Assign a batch of jobs to the child. Return the pool, the jobs and the list that receives outcomes."""
    ended: FinishedJobs = []
    pool = make_pool(1, ended=lambda claimed_job, outcome: ended.append((claimed_job, outcome)))
    pool._children = [fake_child.member]
    pool._record_job_duration(0.00001)
    held = [make_claimed_job(make_lease_for_queue("q")._replace(job_id=number)) for number in range(jobs)]
    pool.submit(held)
    pool._assign_work_to_idle_children()
    assert list(fake_child.member.assigned) == held
    return pool, held, ended


def run_next(fake_child: FakeChild, seconds: float = 0.001) -> None:
    """Simulate the child starting and completing its next job."""
    fake_child.member._counters.record_job_start()
    assert fake_child.member._counters.record_success(seconds)


def test_child_process_reports_successful_jobs_through_shared_memory(child: Callable[[], FakeChild]) -> None:
    fake_child = child()
    pool, jobs, ended = assign_short_jobs(fake_child, 5)
    for _ in range(3):
        run_next(fake_child, 0.25)
    fake_child.member._counters.record_job_start()
    pool._report_successful_jobs()
    assert ended == [(job, AttemptOutcome.done(job.lease, None, 0.25)) for job in jobs[:3]]
    assert list(fake_child.member.assigned) == jobs[3:]
    assert fake_child.member.get_started_jobs() == [jobs[3]]
    assert jobs[3].run.started is not None


def test_job_does_not_get_an_earlier_jobs_result_from_shared_memory() -> None:
    """The results are stored in a ring buffer, so an entry may belong to an earlier job."""
    counters = ChildProcessCounters()
    for number in range(1, 2 * RESULT_BUFFER_SIZE):
        assert counters.get_job_duration(number) is None
        counters.record_job_start()
        if number % 3:
            assert counters.record_success(number / 1000)
            assert counters.get_job_duration(number) == pytest.approx(number / 1000)
    assert not counters.record_success(60.0)  # Long jobs are reported by message.


def test_jobs_behind_blocked_job_move_promptly_to_idle_child(
    child: Callable[[], FakeChild], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("django_pgqueue.worker.pools.ipc.JOB_START_TIMEOUT_SECONDS", 600.0)
    fake_child, other = child(), child()
    pool, jobs, ended = assign_short_jobs(fake_child, 5)
    run_next(fake_child)
    fake_child.member._counters.record_job_start()
    until(
        lambda: pool._take_back_waiting_jobs() > RECALL_AFTER_SECONDS,
        "no recall is due without an idle child",
    )
    assert fake_child.member._counters.last_recalled_job_number == 0
    pool._children.append(other.member)
    waits = []

    def is_reassigned() -> bool:
        """Run one iteration of the pool's thread."""
        pool._check_children()
        pool._assign_work_to_idle_children()
        waits.append(pool._take_back_waiting_jobs())
        return bool(other.member.assigned)

    until(is_reassigned, "the jobs are reassigned")
    assert (list(fake_child.member.assigned), list(other.member.assigned)) == (jobs[1:2], jobs[2:])
    assert max(waits[:-1]) <= RECALL_AFTER_SECONDS  # The thread checks again promptly.
    assert (
        fake_child.member._counters.last_recalled_job_number == 5
    )  # The child must not start the recalled jobs.
    pool._report_successful_jobs()
    assert [claimed_job for claimed_job, _ in ended] == jobs[:1]


def test_job_reassigned_just_as_it_starts_is_not_lost(
    child: Callable[[], FakeChild],
) -> None:
    """The parent sees the job as started, but the child then sees the recall and undoes the start."""
    fake_child = child()
    pool, jobs, _ = assign_short_jobs(fake_child, 2)
    (run,) = fake_child.receive_run_messages()
    fake_child.member._counters.record_job_start()
    fake_child.member._counters.last_recalled_job_number = 2
    assert fake_child.member.get_started_jobs() == jobs[:1]
    fake_child.member._counters.undo_job_start()
    pool._handle_message(
        fake_child.member, JobNotStartedMessage(key=jobs[0].lease.key, start_deadline=run.start_deadline)
    )
    assert pool._waiting[0] is jobs[0]
    assert jobs[0].run.started is None


def test_message_from_child_process_is_attributed_to_the_job_it_is_running(
    child: Callable[[], FakeChild],
) -> None:
    """Earlier jobs in the batch may have finished without a message."""
    fake_child = child()
    pool, jobs, _ = assign_short_jobs(fake_child, 3)
    run_next(fake_child)
    fake_child.member._counters.record_job_start()
    message: Any = ChildControlMessage.READY
    pool._handle_message(fake_child.member, message)
    assert fake_child.member.assigned[0] is jobs[1]


@pytest.mark.slow
@pytest.mark.usefixtures("effects_table")
def test_jobs_done_before_child_crash_do_not_run_again(harness: ProcessHarness) -> None:
    """Only the running job counts as crashed, although the child sent no message about the earlier jobs."""
    worker = start_process_worker(harness, "--lease", "60", "--concurrency", "1")
    warm_up_prefetch(harness)
    harness.open("kill")
    quiet = [("begin",)] * 8
    jobs = enqueue_together(harness, *quiet, ("die_first", "kill"), *quiet)
    for job in jobs:
        harness.wait_state(job, "done")
    crashing = jobs.pop(8)
    assert [kind for _, kind, _ in harness.failures(crashing)] == ["crashed"]
    assert {len(harness.notes("started", job)) for job in jobs} == {1}
    assert {harness.brief(job)[2] for job in jobs} == {1}
    assert harness.count("django_pgqueue_failure") == 1
    assert harness.count("django_pgqueue_rejection") == 0
    stop_and_assert_no_children(harness, worker)
