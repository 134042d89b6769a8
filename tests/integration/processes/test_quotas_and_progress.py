"""`spend()`, restored attempts and `max_delay` with real workers, directly and behind PgBouncer."""

from collections.abc import Iterator
from datetime import timedelta
from itertools import count

import pytest

from django_pgqueue import operations
from testproject.lab.pgbouncer import PGBOUNCER, PgBouncer
from testproject.lab.target import Target
from tests.integration.processes import quota_tasks as tasks
from tests.integration.processes.workers import pools, start_worker
from tests.support.harness import ProcessHarness

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

SPENDERS = (tasks.spend, tasks.aspend)
DEBT = 100_000


@pytest.fixture(params=["direct", "pgbouncer"])
def env(request: pytest.FixtureRequest, harness: ProcessHarness) -> Iterator[dict[str, str]]:
    if request.param == "direct":
        yield {}
        return
    if PGBOUNCER is None:
        pytest.skip("needs pgbouncer")
    log = harness.folder / "pgbouncer.log"
    with PgBouncer(Target.from_url(harness.url), mode="transaction", pool_size=2, log=log) as pooler:
        yield {"PGQUEUE_DATABASE_URL": pooler.target.url}


def add_debt(harness: ProcessHarness, tokens: int = DEBT) -> None:
    harness.sql("INSERT INTO django_pgqueue_limitstate (key, tokens) VALUES ('quota-api', %s)", -tokens)


def wait_for_bookings(harness: ProcessHarness, number: int) -> None:
    """Wait for this many bookings that each cost DEBT."""
    most = -DEBT * (number + 0.5)
    harness.wait(lambda: harness.count("django_pgqueue_limitstate", "tokens < %s", most) == 1, harness.logs)


@pytest.mark.nightly_variants
@pools
def test_workers_share_the_rate(harness: ProcessHarness, pool: str, env: dict[str, str]) -> None:
    for _ in range(2):
        start_worker(harness, pool, 3, env=env)
    for _ in range(4):
        for spender in (*SPENDERS, tasks.spend_in_call):
            harness.enqueue(spender.module_path, 4)
    harness.wait_all_done(12)
    start = min(note["at"] for note in harness.notes("started"))
    for number, at in enumerate(sorted(note["at"] for note in harness.notes("spent"))):
        assert at - start >= number * 4 / 20 - 0.01
    assert harness.count("django_pgqueue_job", "generation > 1") == 0


@pytest.mark.nightly_variants
@pools
def test_pause_holds_bookings_until_it_is_cleared(
    harness: ProcessHarness, pool: str, env: dict[str, str]
) -> None:
    start_worker(harness, pool, 2, env=env)
    harness.wait_state(harness.enqueue(tasks.throttle.module_path), "scheduled")
    for spender in SPENDERS:
        harness.enqueue(spender.module_path, 1)
    harness.wait_note("started", count=2)
    harness.assert_remains_true(lambda: not harness.notes("spent"), 0.5, "the limit is paused")
    operations.clear_limit("quota-api")
    harness.wait_note("spent", count=2)


@pytest.mark.nightly_variants
@pools
def test_cancellation_interrupts_the_wait(harness: ProcessHarness, pool: str) -> None:
    add_debt(harness)
    jobs = [harness.enqueue(spender.module_path, DEBT) for spender in SPENDERS]
    start_worker(harness, pool, 2)
    wait_for_bookings(harness, 2)
    for job in jobs:
        operations.cancel(job)
        harness.wait_note("raised", job)
        harness.wait_state(job, "cancelled")
    assert not harness.notes("spent")


@pytest.mark.nightly_variants
@pools
def test_timeout_interrupts_the_wait_and_adds_no_debt(harness: ProcessHarness, pool: str) -> None:
    add_debt(harness)
    options = {"timeout": timedelta(seconds=1), "max_attempts": 1}
    jobs = [int(spender.using(**options).enqueue(DEBT).id) for spender in SPENDERS]
    start_worker(harness, pool, 2)
    for job in jobs:
        harness.wait_note("raised", job)
        harness.wait_state(job, "failed")
    assert harness.count("django_pgqueue_failure", "kind = 'timeout'") == 2
    assert harness.count("django_pgqueue_limitstate", "tokens = %s", -DEBT) == 1


@pytest.mark.nightly_variants
@pools
def test_wait_for_a_booked_turn_does_not_count_toward_the_timeout(harness: ProcessHarness, pool: str) -> None:
    start_worker(harness, pool, 3)
    add_debt(harness, 100)  # Five seconds.
    options = {"timeout": timedelta(seconds=2), "timeout_grace": timedelta(0), "max_attempts": 1}
    jobs = [int(spender.using(**options).enqueue(1).id) for spender in SPENDERS]
    hanging = int(tasks.spend_and_hang.using(**options).enqueue().id)
    harness.wait(lambda: harness.states().keys() <= {"done", "failed"}, harness.logs)
    harness.assert_jobs(jobs, state="done")
    assert 0 < harness.wait_note("spent", hanging)["remaining"] <= 2
    assert [kind for _, kind, _ in harness.failures(hanging)] == ["timeout"]


@pytest.mark.nightly_variants
@pools
def test_sleeping_jobs_book_again_after_the_debt_is_forgiven(harness: ProcessHarness, pool: str) -> None:
    add_debt(harness)
    for spender in SPENDERS:
        harness.enqueue(spender.module_path, 10)
    start_worker(harness, pool, 2)
    booked = "rate IS NOT NULL AND tokens < %s + 20 * extract(epoch FROM refilled_at - rule_changed_at)"
    harness.wait(lambda: harness.count("django_pgqueue_limitstate", booked, -DEBT - 15) == 1, harness.logs)
    assert operations.resume_limit("quota-api")
    harness.wait_all_done(2)
    assert harness.count("django_pgqueue_job", "generation > 1") == 0


@pytest.mark.nightly_variants
@pools
def test_shutdown_interrupts_the_wait_without_using_an_attempt(harness: ProcessHarness, pool: str) -> None:
    add_debt(harness)
    spenders = (*SPENDERS, tasks.spend_in_call, tasks.spend_and_skip_errors, tasks.aspend_and_skip_errors)
    jobs = [harness.enqueue(spender.module_path, DEBT) for spender in spenders]
    worker = start_worker(harness, pool, 5, shutdown_timeout=600)
    wait_for_bookings(harness, 6)
    worker.stop()
    assert worker.wait() == 0, worker.output
    harness.assert_jobs(jobs, attempts=0, finished_at=None, lease_until=None)
    assert harness.count("django_pgqueue_failure") == 0


@pytest.mark.nightly_variants
@pools
def test_job_with_a_single_attempt_waits_until_the_shutdown_timeout(
    harness: ProcessHarness, pool: str
) -> None:
    add_debt(harness)
    jobs = [harness.enqueue(spender.module_path, DEBT, max_attempts=1) for spender in SPENDERS]
    worker = start_worker(harness, pool, 2, shutdown_timeout=1)
    wait_for_bookings(harness, 2)
    worker.stop()
    worker.wait()
    harness.assert_jobs(jobs, state="failed")
    assert harness.count("django_pgqueue_failure", "kind = 'interrupted'") == 2


def test_waiting_jobs_hold_no_pooled_connection(harness: ProcessHarness) -> None:
    add_debt(harness)
    for spender in SPENDERS * 4:
        harness.enqueue(spender.module_path, DEBT)
    database = {"CONN_MAX_AGE": 0, "OPTIONS": {"pool": {"min_size": 1, "max_size": 4}}}
    start_worker(harness, "threads", 8, settings={"database": database})
    wait_for_bookings(harness, 8)
    assert harness.count("django_pgqueue_job", "state = 'running' AND generation = 1") == 8


@pytest.mark.nightly_variants
@pools
def test_progress_restores_attempts(harness: ProcessHarness, pool: str, env: dict[str, str]) -> None:
    jobs = [
        harness.enqueue(agent.module_path, "raise", max_attempts=2) for agent in (tasks.agent, tasks.aagent)
    ]
    start_worker(harness, pool, 2, env=env)
    harness.wait_all_done(2)
    harness.assert_jobs(jobs, result=5, attempts=5, max_attempts=5)


def test_progress_counts_if_the_child_then_crashes(harness: ProcessHarness) -> None:
    job = harness.enqueue(tasks.agent.module_path, "crash", max_attempts=2)
    start_worker(harness, "processes", 1)
    harness.wait_state(job, "done")
    assert [kind for _, kind, _ in harness.failures(job)] == ["crashed"] * 4


@pytest.mark.nightly_variants
@pools
def test_progress_counts_if_the_job_is_then_terminated(harness: ProcessHarness, pool: str) -> None:
    agent = tasks.agent.using(timeout=timedelta(seconds=2), timeout_grace=timedelta(0), max_attempts=4)
    job = int(agent.enqueue("hang").id)
    harness.sql("UPDATE django_pgqueue_job SET attempts = 3")
    start_worker(harness, pool, 2)
    harness.wait_state(job, "done")
    assert [kind for _, kind, _ in harness.failures(job)] == ["timeout"]


@pytest.mark.nightly_variants
@pools
def test_constant_changes_do_not_postpone_a_job_indefinitely(
    harness: ProcessHarness, pool: str, env: dict[str, str]
) -> None:
    start_worker(harness, pool, 2, env=env)
    debounced, versions = tasks.index.using(run_after=timedelta(seconds=1)), count()

    def change_and_check() -> bool:
        debounced.enqueue(next(versions))
        return len(harness.notes("indexed")) >= 2

    harness.wait(change_and_check, harness.logs)
    debounced.enqueue(-1)
    harness.wait(lambda: harness.states().keys() == {"done"}, harness.logs)
    assert harness.notes("indexed")[-1]["version"] == -1
