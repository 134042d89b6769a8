"""A worker is slow, paused or disconnected while another worker is ready to reclaim its jobs."""

import pytest

from tests.support.stage import LEASE, ProcessHarness, Worker


def start_competing_worker(stage: ProcessHarness) -> Worker:
    """Start a second worker that reclaims expired leases. Call this after the first worker has claimed the
    jobs.
    """
    return stage.worker(name="thief")


def wait_for_lease_extension(stage: ProcessHarness, job: int) -> None:
    """Wait until heartbeats have extended the job's lease by more than one lease duration."""
    before = stage.job(job)["lease_until"]
    stage.wait(
        lambda: (
            (lease := stage.job(job)["lease_until"]) is not None and (lease - before).total_seconds() > LEASE
        ),
        lambda: f"the lease is renewed; {stage.job(job)}\n{stage.logs()}",
    )


def test_resumed_worker_cannot_overwrite_outcome_and_keeps_working(stage: ProcessHarness) -> None:
    job = stage.enqueue("hold_first", "thawed")
    frozen = stage.worker(name="frozen", wait=False)
    stage.wait_note("started", job)
    frozen.freeze()
    second = stage.worker(name="second")
    row = stage.wait_state(job, "done")
    assert (row["generation"], row["result"]) == (2, 2)

    second.kill()
    stage.open("thawed")
    frozen.thaw()

    late = stage.wait_note("ended", job, count=2)
    assert late["generation"] == 1
    stage.wait(lambda: bool(stage.rejections(job)), "the rejection is recorded")
    next_job = stage.enqueue("mark")
    assert stage.wait_state(next_job, "done")["worker_ids"] == [frozen.id]  # The worker still claims jobs.
    stage.wait(lambda: len(stage.rejections(job)) >= 1, "the rejection is recorded")
    assert {(old, new) for old, new, _, _ in stage.rejections(job)} == {(1, 2)}
    assert "complete" in {action for _, _, action, _ in stage.rejections(job)}
    assert {verdict for *_, verdict in stage.rejections(job)} == {"superseded"}
    assert stage.wait_note("completion_rejected", job)["facts"]["current_generation"] == 2
    assert stage.job(job) == row  # not a column has changed
    assert stage.failures(job) == [(1, "lease_expired", "")]


@pytest.mark.slow
def test_resumed_worker_keeps_jobs_that_were_not_reclaimed(stage: ProcessHarness) -> None:
    jobs = [stage.enqueue("hold", "thawed", max_attempts=max_attempts) for max_attempts in (1, 5)]
    frozen = stage.worker(wait=False)
    for job in jobs:
        stage.wait_note("started", job)

    for _ in range(3):
        frozen.freeze()
        stage.wait(
            lambda: stage.count("django_pgqueue_job", "lease_until < now()") == 2, "both leases have expired"
        )
        frozen.thaw()
        stage.wait(
            lambda: stage.count("django_pgqueue_job", "lease_until > now()") == 2, "both leases are renewed"
        )

    stage.open("thawed")
    for job in jobs:
        stage.wait_state(job, "done")
        assert stage.brief(job) == ("done", 1, 1)
        assert len(stage.notes("started", job)) == 1


@pytest.mark.slow
def test_heartbeat_keeps_leases_of_long_running_jobs(stage: ProcessHarness) -> None:
    """A busy loop and a blocked event loop do not starve the heartbeat. A C call that holds the GIL would."""
    lease = 2.5
    worker = stage.worker("--queue-name", "long", "--lease", str(lease))
    jobs = [stage.enqueue(name, 4 * lease, queue="long") for name in ("nap", "spin", "block_the_loop")]
    for job in jobs:
        stage.wait_state(job, "running")
    start_competing_worker(stage)

    for job in jobs:
        stage.wait_state(job, "done", 8 * lease + 10)
        assert stage.brief(job) == ("done", 1, 1)
        assert stage.job(job)["worker_ids"] == [worker.id]
        assert stage.rejections(job) == []


@pytest.mark.slow
def test_connection_loss_does_not_lose_lease(stage: ProcessHarness) -> None:
    """Terminate the heartbeat's connection once, and then all of the worker's connections three times."""
    worker = stage.worker("--queue-name", "held")
    job = stage.enqueue("hold", "end", queue="held")
    stage.wait_note("started", job)
    start_competing_worker(stage)

    assert stage.terminate(worker, "heartbeat") == 1
    wait_for_lease_extension(stage, job)
    for _ in range(3):
        assert stage.terminate(worker) >= 3
        stage.wait(lambda: len(stage.sessions(worker)) >= 3, "the worker has connected again")
    wait_for_lease_extension(stage, job)

    stage.open("end")
    stage.wait_state(job, "done")
    assert stage.brief(job) == ("done", 1, 1)
    assert stage.notes("ended", job)[0]["lease_lost"] is False
    assert stage.count("django_pgqueue_rejection") == 0
    assert len(worker.output.splitlines()) < 20


@pytest.mark.slow
@pytest.mark.parametrize("reclaimed", [False, True])
def test_heartbeat_does_not_wait_for_locked_job_row(stage: ProcessHarness, reclaimed: bool) -> None:
    """The row is locked for longer than the lease. If `reclaimed` is true, the locking transaction reclaims
    the job.
    """
    worker = stage.worker("--queue-name", "held")
    job = stage.enqueue("hold", "end", queue="held", max_attempts=2)
    stage.wait_note("started", job)

    with stage.connect() as session, session.transaction():
        session.execute("SELECT 1 FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [job])
        stage.assert_remains_true(
            lambda: not any(row["wait_event_type"] == "Lock" for row in stage.sessions(worker)),
            1.3 * LEASE,
            "no connection waits for the row",
        )
        if reclaimed:
            session.execute(
                "UPDATE django_pgqueue_job SET generation = 2, attempts = 2, worker_ids = worker_ids || 'b'::text,"
                " lease_until = clock_timestamp() + interval '1 minute' WHERE id = %s",
                [job],
            )
    if reclaimed:
        stage.wait_note("lease_lost", job)
    else:
        wait_for_lease_extension(stage, job)
    stage.open("end")

    if reclaimed:
        assert stage.wait_note("ended", job)["lease_lost"] is True
        stage.wait(
            lambda: (1, 2, "complete", "superseded") in stage.rejections(job), "the completion is rejected"
        )
        assert stage.brief(job) == ("running", 2, 2)
    else:
        stage.wait_state(job, "done")
        assert stage.brief(job) == ("done", 1, 1)
        assert stage.rejections(job) == []
    assert stage.wait_state(stage.enqueue("noop", queue="held"), "done")


@pytest.mark.slow
def test_job_keeps_lease_after_committing_and_closing_connection(stage: ProcessHarness) -> None:
    worker = stage.worker("--queue-name", "held")
    job = stage.enqueue("commit_and_close", "end", queue="held")
    stage.wait_note("committed", job)
    start_competing_worker(stage)
    wait_for_lease_extension(stage, job)
    stage.open("end")

    assert stage.wait_state(job, "done")["worker_ids"] == [worker.id]
    assert stage.brief(job) == ("done", 1, 1)


@pytest.mark.slow
def test_worker_with_short_lease_does_not_reclaim_longer_lease(stage: ProcessHarness) -> None:
    long = stage.worker("--lease", "60", "--queue-name", "held")
    job = stage.enqueue("hold", "end", queue="held")
    stage.wait_note("started", job)
    stage.worker("--lease", "0.3")

    stage.assert_remains_true(lambda: stage.brief(job) == ("running", 1, 1), 1.5, "the job is left alone")
    stage.open("end")
    assert stage.wait_state(job, "done")["worker_ids"] == [long.id]
    assert stage.brief(job) == ("done", 1, 1)


def test_completion_of_deleted_job_is_rejected_and_worker_continues(stage: ProcessHarness) -> None:
    worker = stage.worker()
    job = stage.enqueue("hold", "end")
    stage.wait_note("started", job)
    stage.sql("DELETE FROM django_pgqueue_job WHERE id = %s", job)
    stage.open("end")

    stage.wait(
        lambda: (1, None, "complete", "missing") in stage.rejections(job), "the completion is rejected"
    )
    assert stage.wait_state(stage.enqueue("noop"), "done")["worker_ids"] == [worker.id]


def test_stale_worker_cannot_complete_new_job_with_reused_id(stage: ProcessHarness) -> None:
    """After TRUNCATE ... RESTART IDENTITY, a new job has the same ID and generation as the old one."""
    truncate_sql = (
        "TRUNCATE django_pgqueue_job, django_pgqueue_failure, django_pgqueue_effect RESTART IDENTITY CASCADE"
    )
    stage.sql(truncate_sql)
    old = stage.enqueue("hold", "old")
    first = stage.worker("--concurrency", "1", name="first", wait=False)
    stage.wait_note("started", old)
    first.freeze()  # Prevent a renewal before the new job is claimed.
    stage.sql(truncate_sql)
    new = stage.enqueue("complete_behind_gate", "new")
    assert new == old
    second = stage.worker(name="second")
    stage.wait_note("started in complete()", new)
    first.thaw()
    assert stage.brief(new) == ("running", 1, 1)
    assert stage.job(new)["worker_ids"] == [second.id]
    owner = stage.job(new)

    stage.wait(
        lambda: (
            ("renew", "superseded") in {(action, verdict) for *_, action, verdict in stage.rejections(new)}
        ),
        lambda: f"the first worker's renewal is rejected; {stage.rejections(new)}\n{stage.logs()}",
    )
    stage.open("old")
    stage.wait(
        lambda: (
            ("complete", "superseded") in {(action, verdict) for *_, action, verdict in stage.rejections(new)}
        ),
        lambda: f"the first worker's completion is rejected; {stage.rejections(new)}\n{stage.logs()}",
    )
    assert stage.job(new)["state"] == "running"
    stage.open("new")
    row = stage.wait_state(new, "done")
    assert (row["result"], row["generation"]) == ("of the new job", 1)
    assert row["last_attempted_at"] == owner["last_attempted_at"]
    rejections = stage.sql("SELECT * FROM django_pgqueue_rejection WHERE job_id = %s", new)
    assert {item["seen_claimed_at"] for item in rejections} == {owner["last_attempted_at"]}
    assert all(item["claimed_at"] < item["seen_claimed_at"] for item in rejections)
    assert {item["worker"] for item in rejections} == {first.id}
