"""Prefetch, fairness and crash recovery, with real workers and signals."""

from datetime import timedelta

import pytest

from tests.support.databases import build_database_url
from tests.support.harness import ProcessHarness, Worker

JOBS = "django_pgqueue_job"
SLOTS = 4
LEASE_SECONDS = 4
RECOVERY_BOUND = timedelta(seconds=LEASE_SECONDS + 5)

both_pools = pytest.mark.parametrize("pool", [pytest.param("processes", marks=pytest.mark.slow), "threads"])


def start_worker(harness: ProcessHarness, *flags: str) -> Worker:
    return harness.worker("--lease", str(LEASE_SECONDS), "--interval", "1", *flags)


def start_prefetching_worker(
    harness: ProcessHarness, count: int, task: str, *flags: str, **columns: object
) -> Worker:
    """Start a worker whose prefetch grows on empty jobs, until jobs of `task` fill its slots and wait for "gate"."""
    with harness.after_short_jobs(2000):
        harness.enqueue_many(task, count, args=["gate"], **columns)
    worker = start_worker(harness, *flags)
    harness.wait_note("started", count=SLOTS)
    harness.wait_all_done(2000)
    return worker


def count_running(harness: ProcessHarness) -> int:
    return harness.count(JOBS, "state = 'running'")


@pytest.mark.slow
@pytest.mark.nightly_variants
@both_pools
def test_worker_crash_fails_only_jobs_that_had_started(harness: ProcessHarness, pool: str) -> None:
    worker = start_prefetching_worker(harness, 100, "hold", "--pool", pool, max_attempts=1)
    started_ids = {note["job"] for note in harness.notes("started")}
    worker.kill()
    harness.open("gate")
    start_worker(harness)
    harness.wait(lambda: set(harness.states()) == {"done", "failed"}, harness.logs)
    assert {row["id"] for row in harness.sql(f"SELECT id FROM {JOBS} WHERE state = 'failed'")} == started_ids
    assert len(started_ids) == SLOTS


@pytest.mark.slow
@pytest.mark.nightly_variants
@both_pools
def test_unstarted_jobs_of_crashed_worker_are_reclaimed_promptly(harness: ProcessHarness, pool: str) -> None:
    worker = start_prefetching_worker(harness, 400, "hold_first")
    worker.kill()
    assert count_running(harness) > 10 * SLOTS
    harness.open("gate")
    start_worker(harness, "--pool", pool)
    harness.wait_all_done(2400, seconds=40)
    (row,) = harness.sql(
        "SELECT max(created_at) - min(created_at) AS duration, count(*) FROM django_pgqueue_failure"
    )
    assert row["duration"].total_seconds() < row["count"] / SLOTS / 4  # Several batches per scan, not one.


@pytest.mark.slow
@pytest.mark.nightly_variants
@both_pools
@pytest.mark.parametrize("max_attempts", [5, pytest.param(2, marks=pytest.mark.nightly)])
def test_queue_backlog_does_not_delay_recovery_of_crashed_workers_jobs(
    harness: ProcessHarness, pool: str, max_attempts: int
) -> None:
    job_id = harness.enqueue("hold_first", "never", priority=100, max_attempts=max_attempts)
    victim = start_worker(harness, "--concurrency", "1")
    harness.wait_note("started", job_id)
    harness.enqueue_many("nap", 10_000, args=[0.01])
    start_worker(harness, "--pool", pool)
    harness.wait_all_done(50)
    victim.kill()
    killed_at = harness.sql("SELECT now()")[0]["now"]
    job = harness.wait_state(job_id, "done")
    assert job["last_attempted_at"] - killed_at < RECOVERY_BOUND
    assert harness.states()["ready"] > 0


@pytest.mark.slow
@pytest.mark.threads
def test_only_the_job_that_kills_its_worker_fails(harness: ProcessHarness) -> None:
    first_id = harness.enqueue("nap", 1)
    crashing_id = harness.enqueue("kill_own_process")
    healthy_ids = [first_id, harness.enqueue("anap", 1), harness.enqueue("nap", 1)]
    workers = [harness.worker(wait=False)]

    def restart_until_finished() -> bool:
        if workers[-1].returncode is not None:
            workers.append(harness.worker(wait=False))
        return set(harness.states()) <= {"done", "failed"}

    harness.wait(restart_until_finished, harness.logs, 100)
    harness.assert_job(crashing_id, state="failed", generation=5, attempts=5)
    harness.assert_jobs(healthy_ids, state="done", generation=3, attempts=3)


LIMITS = {
    "rate": {"limit_rate": 100, "limit_burst": 5},
    "concurrency": {"limit_concurrency": 4},
}


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("limit", "pool"),
    [
        ("rate", "threads"),
        pytest.param("rate", "processes", marks=pytest.mark.nightly),
        pytest.param("concurrency", "threads", marks=pytest.mark.nightly),
    ],
)
def test_only_the_limited_job_that_kills_its_worker_fails(
    harness: ProcessHarness, limit: str, pool: str
) -> None:
    """The worker dies whenever it runs the first job. The others finish only when they run in isolation."""
    columns = {"state": "blocked", "limit_key": "key", **LIMITS[limit]}
    crashing_id = harness.enqueue("hold", "never", **columns)
    healthy_ids = [harness.enqueue("hold", f"gate {number}", **columns) for number in range(3)]
    workers = [harness.worker("--pool", pool)]
    harness.wait_note("started", count=4)

    def crash_or_finish_running_jobs() -> bool:
        started = {(note["job"], note["generation"]) for note in harness.notes("started")}
        rows = harness.sql(
            f"SELECT id, generation FROM {JOBS} WHERE state = 'running' AND worker_ids[cardinality(worker_ids)] = %s",
            workers[-1].id,
        )
        running_ids = [row["id"] for row in rows if (row["id"], row["generation"]) in started]
        if crashing_id in running_ids:
            workers[-1].kill()
            workers.append(harness.worker("--pool", pool))
        elif running_ids and len(harness.failures(running_ids[0])) >= 2 and len(rows) == 1:
            harness.open(f"gate {healthy_ids.index(running_ids[0])}")
        return set(harness.states()) <= {"done", "failed"}

    harness.wait(crash_or_finish_running_jobs, harness.logs, 100)
    assert [(job["state"], job["attempts"]) for job in map(harness.job, [crashing_id, *healthy_ids])] == [
        ("failed", 5),
        *[("done", 3)] * 3,
    ]


@pytest.mark.slow
@pytest.mark.nightly_variants
@both_pools
def test_suspect_job_starts_only_after_the_previous_suspects_outcome_is_saved(
    harness: ProcessHarness, pool: str
) -> None:
    """Otherwise, a crash in the second job would lose the outcome of the first."""
    expired = {
        "state": "running",
        "generation": 2,
        "attempts": 2,
        "lease_until": "2000-01-01",
    }
    first_id, second_id = harness.enqueue("hold", "gate", **expired), harness.enqueue("mark", **expired)
    harness.sql(
        "INSERT INTO django_pgqueue_failure (job_id, generation, kind, worker, exception_class, message, traceback)"
        f" SELECT id, 1, 'lease_expired', 'dead', '', '', '' FROM {JOBS}"
    )
    harness.worker("--pool", pool, "--lease", "60")
    harness.wait_note("started", first_id)
    with harness.connect() as blocker, blocker.transaction():
        blocker.execute(f"SELECT FROM {JOBS} WHERE id = %s FOR UPDATE", [first_id])
        harness.open("gate")
        harness.wait_note("ended", first_id)
        harness.assert_remains_true(
            lambda: harness.job_matches(second_id, state="running", generation=2, attempts=2),
            1,
            "the second job was reclaimed",
        )
    harness.wait_all_done(2)


@pytest.mark.nightly
@both_pools
@pytest.mark.parametrize(
    ("concurrency", "max_attempts"), [(2, 5), (None, 1), pytest.param(2, 1, marks=pytest.mark.nightly)]
)
def test_backlog_in_one_queue_does_not_starve_another_queue(
    harness: ProcessHarness, pool: str, concurrency: int | None, max_attempts: int
) -> None:
    harness.sql("INSERT INTO django_pgqueue_queue (name, concurrency) VALUES ('reports', %s)", concurrency)
    harness.enqueue_many("nap", 5000, args=[0.01])
    start_worker(harness, "--pool", pool)
    harness.wait_all_done(100)
    harness.enqueue_many("nap", 20, args=[0.01], queue="reports", max_attempts=max_attempts)
    harness.wait(lambda: harness.count(JOBS, "queue = 'reports' AND state = 'done'") == 20, harness.logs)
    assert harness.states().get("ready", 0) > 2500


def test_new_job_with_higher_priority_runs_first(harness: ProcessHarness) -> None:
    busy_id = harness.enqueue("hold", "gate")
    harness.worker("--concurrency", "1", "--prefetch", "0", wait=False)
    harness.wait_note("started", busy_id)
    low_id, high_id = harness.enqueue("mark"), harness.enqueue("mark", priority=100)
    harness.open("gate")
    harness.wait_all_done(3)
    assert [note["job"] for note in harness.notes("ran")] == [high_id, low_id]


@pytest.mark.slow
@pytest.mark.nightly_variants
@both_pools
@pytest.mark.parametrize("task", ["hold", pytest.param("ahold", marks=pytest.mark.nightly)])
@pytest.mark.threads
def test_worker_resumed_after_suspension_does_not_start_its_prefetched_jobs(
    harness: ProcessHarness, pool: str, task: str
) -> None:
    paused = start_prefetching_worker(harness, 50, task, "--pool", pool, "--lease", "1.5")
    paused.freeze()
    assert count_running(harness) > SLOTS
    harness.wait(lambda: harness.count(JOBS, "lease_until > now()") == 0, "the leases have expired")
    # Child processes are not paused, and could have started jobs before the leases expired.
    harness.open("gate")
    replacement = start_worker(harness)
    harness.wait_all_done(2050)
    # Hold up the loop and the heartbeat, so that the job threads have to notice the expiry themselves.
    with harness.connect() as blocker, blocker.transaction():
        blocker.execute(f"LOCK TABLE {JOBS}")
        paused.thaw()
        harness.assert_remains_true(
            lambda: len(harness.notes("started")) == 50 + SLOTS, 0.5, "a stale job was started"
        )
    paused.stop()
    assert paused.wait() == 0
    assert len([note for note in harness.notes("started") if note["pid"] != replacement.pid]) == SLOTS


@pytest.mark.nightly
@pytest.mark.parametrize("prefetch", [0, 3])
def test_prefetch_option_bounds_the_claimed_jobs(harness: ProcessHarness, prefetch: int) -> None:
    start_prefetching_worker(harness, 50, "hold", "--prefetch", str(prefetch))
    harness.wait_running(SLOTS + prefetch)
    assert count_running(harness) == SLOTS + prefetch


@pytest.mark.nightly
@pytest.mark.parametrize(
    "columns",
    [
        {"state": "ready"},
        pytest.param({"state": "scheduled"}, marks=pytest.mark.nightly),
        pytest.param(
            {"state": "blocked", "limit_key": "k", "limit_concurrency": 1}, marks=pytest.mark.nightly
        ),
    ],
    ids=lambda columns: columns["state"],
)
def test_batch_worker_exits_even_if_a_due_job_stays_locked(harness: ProcessHarness, columns: dict) -> None:
    locked_id, other_id = harness.enqueue("noop", **columns), harness.enqueue("noop")
    with harness.connect() as blocker, blocker.transaction():
        blocker.execute(f"SELECT FROM {JOBS} WHERE id = %s FOR UPDATE", [locked_id])
        with harness.child("runworker", "--batch") as worker:
            output, _ = worker.communicate(timeout=30)
    assert worker.returncode == 0
    assert output.count(b"Exiting with due jobs left") == 1
    harness.assert_job(locked_id, state=columns["state"], generation=0, attempts=0)
    harness.assert_job(other_id, state="done", generation=1, attempts=1)


@pytest.mark.slow
def test_batch_worker_fails_if_the_database_does_not_exist(harness: ProcessHarness) -> None:
    with harness.child(
        "runworker", "--batch", PGQUEUE_DATABASE_URL=build_database_url("misspelled")
    ) as worker:
        output, _ = worker.communicate(timeout=30)
    assert worker.returncode == 1
    assert b'database "misspelled" does not exist' in output
    assert b"Traceback" not in output
