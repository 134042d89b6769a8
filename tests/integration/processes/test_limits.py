"""Real workers never exceed a concurrency limit and eventually run every blocked job."""

from itertools import pairwise

import pytest

from tests.support.harness import ProcessHarness

from .ordered_tasks import deliver_slowly, export

LIMITED_JOB_FIELDS = {"state": "blocked", "limit_key": "key", "limit_concurrency": 1}


def enqueue_blocked_jobs(
    harness: ProcessHarness, number: int, concurrency: int, *, lock_count: int | None = None, key: str = "key"
) -> None:
    """Insert blocked jobs with one limit key. Each job takes one of `lock_count` advisory locks."""
    harness.sql(
        "INSERT INTO django_pgqueue_job (task, payload, state, limit_key, limit_concurrency)"
        " SELECT 'tests.integration.processes.tasks.hold_advisory_lock',"
        " jsonb_build_object('args', jsonb_build_array(%s::int), 'kwargs', '{}'::jsonb), 'blocked', %s, %s::int"
        " FROM generate_series(1, %s)",
        lock_count or concurrency,
        key,
        concurrency,
        number,
    )


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_twelve_workers_never_exceed_concurrency_limit(harness: ProcessHarness) -> None:
    """Each job detects a violation by trying to take one of N advisory locks."""
    flags = ("--lease", "60", "--interval", "1")
    # Workers that flush statistics at the same time can log a lock wait.
    workers = [harness.worker(*flags, faults="rare-flushes", wait=False) for _ in range(12)]
    harness.wait(lambda: harness.count("django_pgqueue_worker") == 12, "all workers have registered", 300)
    for done, concurrency in enumerate((1, 2, 5), 1):
        enqueue_blocked_jobs(harness, 300, concurrency, key=f"key {concurrency}")
        harness.sql("NOTIFY django_pgqueue_blocked")
        harness.wait_all_done(done * 300, 300)
    assert harness.notes("too many") == []
    assert len(harness.notes("started")) == 900
    assert [worker.log_lines for worker in workers] == [[]] * 12


@pytest.mark.slow
def test_killed_worker_does_not_leak_concurrency_capacity(harness: ProcessHarness) -> None:
    """Usage is counted from the job rows, so there is no counter for a crash to corrupt."""
    first = harness.worker("--lease", "2")
    running_job = harness.enqueue("hold_first", "never", **LIMITED_JOB_FIELDS)
    harness.sql("NOTIFY django_pgqueue_blocked")
    harness.wait_note("started", running_job)
    blocked_job = harness.enqueue("mark", **LIMITED_JOB_FIELDS)
    harness.worker("--lease", "2")
    harness.assert_job(blocked_job, state="blocked")
    first.kill()
    harness.wait_state(blocked_job, "done")
    harness.assert_job(running_job, state="done")  # It still counted towards the limit, so it ran first.
    assert harness.notes("ended", running_job)[0]["at"] < harness.notes("ran", blocked_job)[0]["at"]
    harness.assert_job(running_job, state="done", generation=2, attempts=2)
    harness.assert_job(blocked_job, state="done", generation=1, attempts=1)
    harness.assert_consistent()


def test_concurrency_override_applies_while_jobs_run(harness: ProcessHarness) -> None:
    harness.worker("--concurrency", "8", "--lease", "60")
    for number in range(12):
        harness.enqueue("hold", f"gate {number}", **{**LIMITED_JOB_FIELDS, "limit_concurrency": 3})
    harness.sql("NOTIFY django_pgqueue_blocked")

    def count_active_jobs() -> int:
        return harness.count("django_pgqueue_job", "state IN ('ready', 'running')")

    harness.wait(lambda: len(harness.notes("started")) == 3, "three jobs have started")
    harness.sql("UPDATE django_pgqueue_limitstate SET concurrency_override = 6")
    harness.wait(lambda: len(harness.notes("started")) == 6, "six jobs have started")
    harness.sql("UPDATE django_pgqueue_limitstate SET concurrency_override = 1")
    for number in range(5):
        harness.open(f"gate {number}")
    harness.wait(lambda: count_active_jobs() == 1, "one job is active")
    harness.open("gate 5")
    harness.wait(lambda: len(harness.notes("started")) == 7, "the next job has started")
    assert count_active_jobs() == 1
    for number in range(6, 12):
        harness.open(f"gate {number}")
    harness.wait_all_done(12)


@pytest.mark.nightly
def test_concurrency_limit_applies_under_repeatable_read(harness: ProcessHarness) -> None:
    """Workers use READ COMMITTED, because an older snapshot would miss jobs that other workers just
    unblocked.
    """
    flags = ("--concurrency", "4", "--lease", "60")
    workers = [
        harness.worker(*flags, settings={"isolation": "REPEATABLE_READ"}, wait=False) for _ in range(3)
    ]
    harness.wait_until_registered(*workers)
    enqueue_blocked_jobs(harness, 300, 2)
    harness.wait_all_done(300)
    assert harness.notes("too many") == []
    for worker in workers:
        assert worker.log_lines == []


@pytest.mark.nightly
def test_rate_limit_is_respected_when_delayed_jobs_finally_start(harness: ProcessHarness) -> None:
    def assert_claims_are_spaced() -> None:
        times = sorted(harness.job(job)["last_attempted_at"] for job in jobs)
        assert min(later - earlier for earlier, later in pairwise(times)).total_seconds() > 0.249

    for _ in range(4):
        harness.enqueue("hold", "free the slots")
    limit = {**LIMITED_JOB_FIELDS, "limit_concurrency": 10, "limit_rate": 4, "limit_burst": 1}
    jobs = [harness.enqueue("hold_first", "never", **limit) for _ in range(4)]
    worker = harness.worker("--concurrency", "4")
    harness.wait_note("started", count=4)
    harness.wait_state(jobs[0], "ready")
    harness.assert_remains_true(lambda: harness.states()["ready"] == 1, 1, "only one burst is ready")
    harness.open("free the slots")
    harness.wait_note("started", count=8)
    assert_claims_are_spaced()
    worker.kill()
    harness.worker("--concurrency", "4")
    harness.wait_all_done(8)
    assert_claims_are_spaced()


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("is_killed", [True, False], ids=["killed", "frozen"])
def test_ordered_keys_keep_their_order_when_a_worker_is_lost(
    harness: ProcessHarness, is_killed: bool
) -> None:
    first = harness.worker("--lease", "2", "--concurrency", "4")
    sender = harness.enqueue("tests.integration.processes.ordered_tasks.enqueue_deliveries", 12)
    harness.wait_state(sender, "done")
    harness.wait_note("hanging", count=2)
    if is_killed:
        first.kill()
    else:
        first.freeze()
    harness.worker("--concurrency", "4")
    harness.wait_all_done(25)
    if not is_killed:
        harness.open("resume")
        first.thaw()
        first.stop()
        first.wait()
    for endpoint in "ab":
        numbers = [note["number"] for note in harness.notes("delivered") if note["endpoint"] == endpoint]
        assert numbers == [*range(12)]


@pytest.mark.slow
def test_pause_outlasts_the_worker_that_saved_it(harness: ProcessHarness) -> None:
    first = harness.worker("--pool", "processes", "--concurrency", "2")
    harness.enqueue("tests.integration.processes.ordered_tasks.enqueue_banned_calls")
    expected = {"done": 1, "scheduled": 1, "blocked": 2}
    harness.wait(lambda: harness.states() == expected, harness.logs)
    first.kill()
    assert harness.worker("--batch", wait=False).wait() == 0
    assert (harness.states(), len(harness.notes("called"))) == (expected, 1)


@pytest.mark.slow
def test_worker_that_lost_its_lease_does_not_pause_the_key(harness: ProcessHarness) -> None:
    first = harness.worker("--lease", "2")
    sender = harness.enqueue("tests.integration.processes.ordered_tasks.enqueue_once_banned_call")
    harness.wait_state(sender, "done")  # If it were reclaimed too, it would enqueue a second call.
    harness.wait_note("hanging")
    first.freeze()
    harness.worker()
    harness.wait_all_done(2)
    harness.open("resume")
    first.thaw()
    first.stop()
    first.wait()
    assert harness.sql("SELECT paused_until FROM django_pgqueue_limitstate") == [{"paused_until": None}]


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("is_killed", [True, False], ids=["killed", "frozen"])
def test_keys_take_turns_after_a_worker_is_lost(harness: ProcessHarness, is_killed: bool) -> None:
    flags = ("--lease", "2", "--concurrency", "1", "--prefetch", "0")
    first = harness.worker(*flags)
    harness.enqueue("tests.integration.processes.ordered_tasks.enqueue_imports", "abc", 20)
    harness.wait_note("hanging")
    if is_killed:
        first.kill()
    else:
        first.freeze()
    harness.enqueue("tests.integration.processes.ordered_tasks.enqueue_imports", "s", 1, priority=1)
    harness.worker(*flags)
    harness.wait_all_done(63)
    assert [note["tenant"] for note in harness.notes("imported")].index("s") < 20


@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
@pytest.mark.parametrize("workers", [2, 1])
def test_new_order_applies_to_the_backlog_and_to_the_jobs_behind_it(harness, pool, workers):
    calls = [(endpoint, number) for number in range(6) for endpoint in "ab"]
    for call in calls[:6]:
        harness.enqueue(deliver_slowly.module_path, *call)
    deliver_slowly.enqueue_many(calls[6:])
    for _ in range(workers):
        harness.worker("--pool", pool, "--concurrency", "8", wait=False)
    harness.wait_all_done(len(calls))
    for endpoint in "ab":
        numbers = [each["number"] for each in harness.notes("delivery") if each["endpoint"] == endpoint]
        assert numbers == sorted([*range(6)] * 2)


@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_unique_job_starts_only_after_the_cancelled_one_has_cleaned_up(harness, pool):
    harness.worker("--pool", pool, "--concurrency", "2", "--lease", "60")
    old = export.enqueue("old")
    harness.wait_note("export")
    old.cancel()
    new = export.enqueue("new")
    harness.wait(lambda: harness.job(int(new.id))["generation"] > 1, "the new job is claimed twice")
    for gate in ("old", "cleaned", "new"):
        harness.open(gate)
    harness.wait_state(int(new.id), "done")
    assert [each["step"] for each in harness.notes("export")][2:4] == ["end old", "start new"]
