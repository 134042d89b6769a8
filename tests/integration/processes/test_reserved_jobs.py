"""What can happen to a reserved job before its start, with real workers."""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import pytest
from django.db import transaction

from django_pgqueue import operations
from django_pgqueue.jobs.claim import claim
from django_pgqueue.models import Job
from tests.support.harness import TASKS, ProcessHarness, Worker

JOBS = "django_pgqueue_job"
RESERVED = "state = 'running' AND attempts = 0"

pytestmark = pytest.mark.slow
both_pools = pytest.mark.parametrize("pool", ["threads", "processes"])


def reserve_jobs(
    harness: ProcessHarness, pool: str, *flags: str, faults: str = "keep-prefetched"
) -> tuple[Worker, list[int]]:
    """Return a worker whose only slot waits for "gate", and the IDs of three jobs that it has reserved."""
    with harness.after_short_jobs():
        harness.enqueue("hold_first", "gate", priority=1)
        ids = [harness.enqueue("mark", max_attempts=1) for _ in range(3)]
    worker = harness.worker("--pool", pool, "--concurrency", "1", *flags, faults=faults)
    harness.wait_note("started")
    harness.wait(lambda: harness.count(JOBS, RESERVED) == 3, harness.logs)
    return worker, ids


@contextmanager
def block_next_start(harness: ProcessHarness, worker: Worker) -> Iterator[None]:
    """Open the gate, and keep the next start waiting in the database, without locking the job's row."""
    with harness.connect() as session, session.transaction():
        session.execute("LOCK TABLE django_pgqueue_revocation")
        harness.open("gate")
        harness.wait(
            lambda: any(row["wait_event_type"] == "Lock" for row in harness.sessions(worker, "job")),
            "the start waits for the lock",
        )
        yield


def stop(*workers: Worker) -> None:
    for worker in workers:
        worker.stop()
        assert worker.wait() == 0


def assert_no_attempt_was_lost(harness: ProcessHarness, ids: list[int], *, ran: list[int]) -> None:
    """Call this after the workers have stopped, so that they have saved their statistics."""
    assert sorted(note["job"] for note in harness.notes("ran")) == ran
    assert [harness.job(job)["attempts"] for job in ids] == [int(job in ran) for job in ids]
    assert [failure for job in ids for failure in harness.failures(job)] == []
    assert {note["what"] for note in harness.notes() if note["job"] in ids} <= {"ran"}  # No signal was sent.
    problems = "task = %s AND reclaimed + failed + retried + rejected > 0"
    assert harness.count("django_pgqueue_jobstats", problems, f"{TASKS}.mark") == 0
    harness.assert_consistent()


@both_pools
def test_cancelled_jobs_never_start_even_if_a_slot_has_taken_one(harness: ProcessHarness, pool: str) -> None:
    worker, (taken, waiting, last) = reserve_jobs(harness, pool)
    with block_next_start(harness, worker):
        operations.cancel([taken, waiting])
        harness.wait_state(waiting, "cancelled")
    harness.wait_state(taken, "cancelled")
    harness.wait_state(last, "done")
    stop(worker)
    assert_no_attempt_was_lost(harness, [taken, waiting, last], ran=[last])


@both_pools
@pytest.mark.parametrize("reason", ["long wait", "pause"])
def test_paused_queue_gets_its_jobs_back(harness: ProcessHarness, pool: str, reason: str) -> None:
    """A worker reads pauses when it claims or finds an expired lease. Until then, only a long wait releases jobs."""
    worker, ids = reserve_jobs(harness, pool, faults="keep-prefetched" if reason == "pause" else "")
    operations.pause_queue("default")
    if reason == "pause":
        with transaction.atomic():  # The worker must never see this job ready.
            Job.objects.create(task=f"{TASKS}.noop", priority=1)
            assert claim(worker="dead", lease=timedelta(seconds=1))
    harness.wait_state(ids[-1], "ready")
    harness.open("gate")
    harness.wait_note("ended")
    stop(worker)
    assert [harness.job(job)["state"] for job in ids] == ["ready"] * 3
    assert_no_attempt_was_lost(harness, ids, ran=[])


@both_pools
def test_shutdown_releases_jobs_even_if_a_start_outlasts_its_timeout(
    harness: ProcessHarness, pool: str
) -> None:
    worker, ids = reserve_jobs(harness, pool, "--shutdown-timeout", "0.2")
    with block_next_start(harness, worker):
        worker.stop()
        harness.wait_state(ids[0], "ready")
    assert worker.wait() == 0
    assert [harness.job(job)["state"] for job in ids] == ["ready"] * 3
    assert_no_attempt_was_lost(harness, ids, ran=[])


@both_pools
def test_jobs_of_killed_worker_run_elsewhere(harness: ProcessHarness, pool: str) -> None:
    victim, ids = reserve_jobs(harness, pool)
    victim.kill()
    other = harness.worker()
    harness.wait(lambda: set(harness.states()) == {"done"}, harness.logs)
    stop(other)
    assert_no_attempt_was_lost(harness, ids, ran=ids)


@both_pools
def test_worker_that_was_paused_beyond_its_lease_starts_no_job(harness: ProcessHarness, pool: str) -> None:
    stale, ids = reserve_jobs(harness, pool, faults="keep-prefetched,patient")
    with block_next_start(harness, stale):
        harness.wait_all_done(301)
        stale.freeze()
        other = harness.worker("--prefetch", "0")
        harness.wait_all_done(304)
        stale.thaw()
        # The slot is still blocked, so it cannot release the jobs before the heartbeat tries to renew them.
        harness.wait(lambda: all(map(harness.rejections, ids)), "the worker has noticed its lost leases")
    harness.wait(lambda: (1, 2, "start", "superseded") in harness.rejections(ids[0]), harness.logs)
    stop(stale, other)
    assert_no_attempt_was_lost(harness, ids, ran=ids)


@both_pools
def test_paused_worker_starts_no_job_while_its_heartbeat_reconnects(
    harness: ProcessHarness, pool: str
) -> None:
    """The heartbeat waits before it reconnects, so the slot usually notices the lost leases first."""
    stale, ids = reserve_jobs(harness, pool, faults="keep-prefetched,patient")
    with block_next_start(harness, stale):
        harness.wait_all_done(301)
        stale.freeze()
        harness.terminate_once_connected(stale, "heartbeat")
        other = harness.worker("--prefetch", "0")
        harness.wait_all_done(304)
    stop(other)
    stale.thaw()
    harness.wait(lambda: (1, 2, "start", "superseded") in harness.rejections(ids[0]), harness.logs)
    harness.wait_state(harness.enqueue("hold", "gate"), "done")  # The slot has moved past the reserved jobs.
    stop(stale)
    assert_no_attempt_was_lost(harness, ids, ran=ids)


@both_pools
def test_job_whose_connection_is_lost_during_its_start_runs_later(harness: ProcessHarness, pool: str) -> None:
    worker, ids = reserve_jobs(harness, pool)
    with block_next_start(harness, worker):
        harness.terminate_once_connected(worker, "job")
    harness.wait_all_done(304)
    stop(worker)
    assert "its start could not be saved" in harness.logs()
    assert_no_attempt_was_lost(harness, ids, ran=ids)


@both_pools
def test_first_query_replaces_a_connection_that_was_lost_after_the_start(
    harness: ProcessHarness, pool: str
) -> None:
    with harness.after_short_jobs():
        job = harness.enqueue("query_after_gate", "gate", max_attempts=1)
    worker = harness.worker("--pool", pool, "--concurrency", "1")
    harness.wait_note("started", job)
    harness.terminate_once_connected(worker, "job")
    harness.open("gate")
    harness.wait(lambda: harness.job(job)["finished_at"], "the job has finished")
    assert (harness.failures(job), harness.job(job)["result"]) == ([], True)


@both_pools
def test_start_that_hangs_frees_its_slot_and_costs_no_attempt(harness: ProcessHarness, pool: str) -> None:
    worker, ids = reserve_jobs(harness, pool, faults="keep-prefetched,impatient")
    with block_next_start(harness, worker):
        harness.wait(
            lambda: not harness.job_matches(ids[0], state="running", generation=1), "the job is released", 20
        )
    harness.wait_all_done(304)
    stop(worker)
    assert f"Job {ids[0]} ({TASKS}.mark): no reply from the database for 2 s" in worker.output
    replaced = (
        f"Replacing a child process because job {ids[0]} ({TASKS}.mark) got no reply from the database."
    )
    assert (replaced in worker.output) == (pool == "processes")
    assert_no_attempt_was_lost(harness, ids, ran=ids)


@both_pools
def test_jobs_run_even_if_every_start_fails(harness: ProcessHarness, pool: str) -> None:
    harness.sql(
        f"ALTER TABLE {JOBS} ADD CONSTRAINT refuse CHECK (current_query() !~ 'EXECUTE pgqueue_start')"
    )
    try:
        harness.enqueue_many("mark", 100, max_attempts=1)
        harness.worker("--pool", pool)
        harness.wait_all_done(100)
    finally:
        harness.sql(f"ALTER TABLE {JOBS} DROP CONSTRAINT refuse")
    assert len(harness.notes("ran")) == 100
    assert "its start could not be saved" in harness.logs()


@both_pools
def test_job_that_a_start_has_completed_is_reported_once(harness: ProcessHarness, pool: str) -> None:
    harness.enqueue_many("report_completion_by_start", 200, max_attempts=1)
    worker = harness.worker("--pool", pool, "--concurrency", "1", faults="finished-promptly")
    harness.wait_all_done(200)
    stop(worker)
    assert harness.count(JOBS, "result = 'true'") > 0
    assert sorted((note["job"], note["status"]) for note in harness.notes("finished")) == [
        (job["id"], "SUCCESSFUL") for job in harness.sql(f"SELECT id FROM {JOBS} ORDER BY id")
    ]
    assert harness.sql("SELECT sum(done) AS done FROM django_pgqueue_jobstats") == [{"done": 200}]


@pytest.mark.parametrize(
    ("task", "flags", "settings", "reserves"),
    [
        ("report_reservation", [], {"options": {"pool": {"min_size": 1, "max_size": 1}}}, True),
        ("report_reservation", [], {"options": {"server_side_binding": True, "prepare_threshold": 0}}, True),
        ("report_reservation", [], {"database": {"AUTOCOMMIT": False}, "isolation": "SERIALIZABLE"}, True),
        ("report_reservation", ["--concurrency", "8"], {"tasks": {"REUSE_CONNECTIONS": False}}, True),
        ("report_reservation", ["--pool", "threads", "--concurrency", "9"], {}, False),
        ("report_reservation", ["--prefetch", "0"], {}, False),
        ("areport_reservation", [], {}, True),
        ("discard_and_report_reservation", [], {}, True),
        ("close_and_report_reservation", [], {}, True),
    ],
    ids=[
        "Django's pool",
        "prepared",
        "no autocommit",
        "no reuse",
        "nine threads",
        "no prefetch",
        "async",
        "DISCARD ALL",
        "closed",
    ],
)
def test_each_job_runs_once_with_any_task_and_connection_settings(
    harness: ProcessHarness, task: str, flags: list[str], settings: dict[str, Any], reserves: bool
) -> None:
    harness.enqueue_many(task, 200, max_attempts=1)
    # A long wait or a late heartbeat would release jobs. Without those, a second generation means a failed start.
    harness.worker(*flags, "--lease", "60", settings=settings, faults="keep-prefetched")
    harness.wait_all_done(200)
    assert harness.count(JOBS, "generation = 1 AND attempts = 1") == len(harness.notes("ran")) == 200
    assert (harness.count(JOBS, "result = 'true'") > 0) == reserves
    assert harness.count("django_pgqueue_rejection") == 0
