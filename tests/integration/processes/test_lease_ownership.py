"""A worker is slow, paused or disconnected while another worker is ready to reclaim its jobs."""

import pytest

from tests.support.harness import LEASE, ProcessHarness, Worker


def start_competing_worker(harness: ProcessHarness) -> Worker:
    """Start a second worker that reclaims expired leases. Call this after the first worker has claimed the
    jobs.
    """
    return harness.worker(name="thief")


def wait_for_lease_extension(harness: ProcessHarness, job: int, seconds: float = LEASE) -> None:
    """Wait until heartbeats have extended the job's lease by more than its duration, `seconds`."""
    before = harness.job(job)["lease_until"]
    harness.wait(
        lambda: (
            (lease := harness.job(job)["lease_until"]) is not None
            and (lease - before).total_seconds() > seconds
        ),
        lambda: f"the lease is renewed; {harness.job(job)}\n{harness.logs()}",
    )


@pytest.mark.parametrize("pool", ["threads", "processes"])
def test_resumed_worker_cannot_overwrite_outcome_and_keeps_working(
    harness: ProcessHarness, pool: str
) -> None:
    job = harness.enqueue("hold_first", "thawed")
    frozen = harness.worker("--pool", pool, name="frozen", wait=False)
    harness.wait_note("started", job)
    frozen.freeze()
    second = harness.worker(name="second")
    row = harness.wait_state(job, "done")
    assert (row["generation"], row["result"]) == (2, 2)

    second.kill()
    harness.open("thawed")
    frozen.thaw()

    late = harness.wait_note("ended", job, count=2)
    assert late["generation"] == 1
    harness.wait(lambda: bool(harness.rejections(job)), "the rejection is recorded")
    next_job = harness.enqueue("mark")
    assert harness.wait_state(next_job, "done")["worker_ids"] == [frozen.id]  # The worker still claims jobs.
    harness.wait_note("completion_rejected", job)
    assert {(old, new) for old, new, _, _ in harness.rejections(job)} == {(1, 2)}
    assert "complete" in {action for _, _, action, _ in harness.rejections(job)}
    assert {verdict for *_, verdict in harness.rejections(job)} == {"superseded"}
    assert harness.wait_note("completion_rejected", job)["facts"]["current_generation"] == 2
    assert harness.job(job) == row  # not a column has changed
    assert harness.failures(job) == [(1, "lease_expired", "")]


@pytest.mark.slow
def test_resumed_worker_keeps_jobs_that_were_not_reclaimed(harness: ProcessHarness) -> None:
    jobs = [harness.enqueue("hold", "thawed", max_attempts=max_attempts) for max_attempts in (1, 5)]
    frozen = harness.worker(wait=False)
    for job in jobs:
        harness.wait_note("started", job)

    for _ in range(3):
        frozen.freeze()
        harness.wait(
            lambda: harness.count("django_pgqueue_job", "lease_until < now()") == 2,
            "both leases have expired",
        )
        frozen.thaw()
        harness.wait(
            lambda: harness.count("django_pgqueue_job", "lease_until > now()") == 2, "both leases are renewed"
        )

    harness.open("thawed")
    for job in jobs:
        harness.wait_state(job, "done")
        harness.assert_job(job, state="done", generation=1, attempts=1)
        assert len(harness.notes("started", job)) == 1
    harness.assert_consistent()


@pytest.mark.slow
@pytest.mark.threads
def test_heartbeat_keeps_leases_of_long_running_jobs(harness: ProcessHarness) -> None:
    """A busy loop and a blocked event loop do not starve the heartbeat. A C call that holds the GIL would."""
    lease = 2.5
    worker = harness.worker("--queue-name", "long", "--lease", str(lease))
    jobs = [harness.enqueue(name, 4 * lease, queue="long") for name in ("nap", "spin", "block_the_loop")]
    for job in jobs:
        harness.wait_state(job, "running")
    start_competing_worker(harness)

    for job in jobs:
        harness.wait_state(job, "done", 8 * lease + 10)
        harness.assert_job(job, state="done", generation=1, attempts=1)
        assert harness.job(job)["worker_ids"] == [worker.id]
        assert harness.rejections(job) == []


@pytest.mark.slow
def test_connection_loss_does_not_lose_lease(harness: ProcessHarness) -> None:
    """Terminate the heartbeat's connection once, and then all of the worker's connections three times."""
    # Three failures in a row delay a renewal by 1.2 seconds, in addition to the heartbeat interval.
    lease = 5
    worker = harness.worker("--queue-name", "held", "--lease", str(lease))
    job = harness.enqueue("hold", "end", queue="held")
    harness.wait_note("started", job)
    start_competing_worker(harness)

    assert harness.terminate(worker, "heartbeat") == 1
    wait_for_lease_extension(harness, job, lease)
    for role in 3 * ("loop", "heartbeat", "maintenance"):
        harness.terminate_once_connected(worker, role)
    wait_for_lease_extension(harness, job, lease)

    harness.open("end")
    harness.wait_state(job, "done")
    harness.assert_job(job, state="done", generation=1, attempts=1)
    assert harness.notes("ended", job)[0]["lease_lost"] is False
    assert harness.count("django_pgqueue_rejection") == 0
    assert len(worker.log_lines) < 19
    harness.assert_consistent()


@pytest.mark.slow
@pytest.mark.parametrize("reclaimed", [False, True])
@pytest.mark.threads
def test_heartbeat_does_not_wait_for_locked_job_row(harness: ProcessHarness, reclaimed: bool) -> None:
    """The row is locked for longer than the lease. If `reclaimed` is true, the locking transaction reclaims
    the job.
    """
    worker = harness.worker("--queue-name", "held")
    job = harness.enqueue("hold", "end", queue="held", max_attempts=2)
    harness.wait_note("started", job)

    with harness.connect() as session, session.transaction():
        session.execute("SELECT 1 FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [job])
        harness.assert_remains_true(
            lambda: not any(row["wait_event_type"] == "Lock" for row in harness.sessions(worker)),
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
        harness.wait_note("lease_lost", job)
    else:
        wait_for_lease_extension(harness, job)
    harness.open("end")

    if reclaimed:
        assert harness.wait_note("ended", job)["lease_lost"] is True
        harness.wait(
            lambda: (1, 2, "complete", "superseded") in harness.rejections(job), "the completion is rejected"
        )
        harness.assert_job(job, state="running", generation=2, attempts=2)
    else:
        harness.wait_state(job, "done")
        harness.assert_job(job, state="done", generation=1, attempts=1)
        assert harness.rejections(job) == []
    assert harness.wait_state(harness.enqueue("noop", queue="held"), "done")


@pytest.mark.slow
def test_expired_job_is_not_reclaimed_while_its_row_is_locked(harness: ProcessHarness) -> None:
    job = harness.enqueue("hold", "end")
    harness.worker(wait=False)
    harness.wait_note("started", job)
    start_competing_worker(harness)

    with harness.connect() as session, session.transaction():
        session.execute("SELECT 1 FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [job])
        expired = f"lease_until + interval '{LEASE} s' < now()"
        harness.wait(lambda: harness.count("django_pgqueue_job", expired) == 1, "the lease has long expired")
        harness.assert_job(job, state="running", generation=1, attempts=1)
        assert harness.rejections(job) == []
        harness.open("end")
        harness.wait_state(harness.enqueue("noop"), "done")
    harness.wait_state(job, "done")
    harness.assert_consistent()


@pytest.mark.slow
def test_job_keeps_lease_after_committing_and_closing_connection(harness: ProcessHarness) -> None:
    worker = harness.worker("--queue-name", "held")
    job = harness.enqueue("commit_and_close", "end", queue="held")
    harness.wait_note("committed", job)
    start_competing_worker(harness)
    wait_for_lease_extension(harness, job)
    harness.open("end")

    assert harness.wait_state(job, "done")["worker_ids"] == [worker.id]
    harness.assert_job(job, state="done", generation=1, attempts=1)


@pytest.mark.slow
def test_worker_with_shorter_lease_setting_does_not_take_over_running_job(harness: ProcessHarness) -> None:
    long = harness.worker("--lease", "60", "--queue-name", "held")
    job = harness.enqueue("hold", "end", queue="held")
    harness.wait_note("started", job)
    harness.worker("--lease", "0.3")

    harness.assert_remains_true(
        lambda: harness.job_matches(job, state="running", generation=1, attempts=1),
        1.5,
        "the job is left alone",
    )
    harness.open("end")
    assert harness.wait_state(job, "done")["worker_ids"] == [long.id]
    harness.assert_job(job, state="done", generation=1, attempts=1)


@pytest.mark.slow
def test_completion_of_deleted_job_is_rejected_and_worker_continues(harness: ProcessHarness) -> None:
    worker = harness.worker()
    job = harness.enqueue("hold", "end")
    harness.wait_note("started", job)
    harness.sql("DELETE FROM django_pgqueue_job WHERE id = %s", job)
    harness.open("end")

    harness.wait(
        lambda: (1, None, "complete", "missing") in harness.rejections(job), "the completion is rejected"
    )
    assert harness.wait_state(harness.enqueue("noop"), "done")["worker_ids"] == [worker.id]


def test_stale_worker_cannot_complete_new_job_with_reused_id(harness: ProcessHarness) -> None:
    """After TRUNCATE ... RESTART IDENTITY, a new job has the same ID and generation as the old one."""
    truncate_sql = (
        "TRUNCATE django_pgqueue_job, django_pgqueue_failure, django_pgqueue_effect RESTART IDENTITY CASCADE"
    )
    harness.sql(truncate_sql)
    old = harness.enqueue("hold", "old")
    first = harness.worker("--concurrency", "1", name="first", wait=False)
    harness.wait_note("started", old)
    first.freeze()  # Prevent a renewal before the new job is claimed.
    harness.sql(truncate_sql)
    new = harness.enqueue("complete_behind_gate", "new")
    assert new == old
    second = harness.worker(name="second")
    harness.wait_note("started in complete()", new)
    first.thaw()
    harness.assert_job(new, state="running", generation=1, attempts=1)
    assert harness.job(new)["worker_ids"] == [second.id]
    owner = harness.job(new)

    harness.wait(
        lambda: (
            ("renew", "superseded") in {(action, verdict) for *_, action, verdict in harness.rejections(new)}
        ),
        lambda: f"the first worker's renewal is rejected; {harness.rejections(new)}\n{harness.logs()}",
    )
    harness.open("old")
    harness.wait(
        lambda: (
            ("complete", "superseded")
            in {(action, verdict) for *_, action, verdict in harness.rejections(new)}
        ),
        lambda: f"the first worker's completion is rejected; {harness.rejections(new)}\n{harness.logs()}",
    )
    assert harness.job(new)["state"] == "running"
    harness.open("new")
    row = harness.wait_state(new, "done")
    assert (row["result"], row["generation"]) == ("of the new job", 1)
    assert row["last_attempted_at"] == owner["last_attempted_at"]
    rejections = harness.sql("SELECT * FROM django_pgqueue_rejection WHERE job_id = %s", new)
    assert {item["seen_claimed_at"] for item in rejections} == {owner["last_attempted_at"]}
    assert all(item["claimed_at"] < item["seen_claimed_at"] for item in rejections)
    assert {item["worker"] for item in rejections} == {first.id}
