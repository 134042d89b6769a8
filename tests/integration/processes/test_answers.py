"""Real workers suspend and wake jobs, and `once()` keeps no pooled connection during its call."""

from contextlib import ExitStack

import pytest

from django_pgqueue import chain, send_answer
from django_pgqueue.jobs.answers import SEND_ANSWER
from testproject.lab.pgbouncer import PGBOUNCER, PgBouncer
from testproject.lab.target import Target
from tests.support.commands import run_health
from tests.support.harness import ProcessHarness

from . import answer_tasks, tasks

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]


@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
@pytest.mark.parametrize(
    "route",
    ["direct", pytest.param("pooler", marks=pytest.mark.skipif(not PGBOUNCER, reason="needs pgbouncer"))],
)
def test_one_slot_serves_jobs_that_time_out_and_are_answered(harness: ProcessHarness, pool, route) -> None:
    with ExitStack() as stack:
        # With a direct connection, the worker must not depend on polling.
        env, flags = {}, ["--interval", "600"]
        if route == "pooler":
            target, log = Target.from_url(harness.url), harness.folder / "pgbouncer.log"
            pooler = stack.enter_context(PgBouncer(target, mode="transaction", pool_size=2, log=log))
            env, flags = {"PGQUEUE_DATABASE_URL": pooler.target.url}, []
        ids = [int(each.enqueue(each.name).id) for each in (answer_tasks.remind, answer_tasks.aremind)]
        worker = harness.worker("--pool", pool, "--concurrency", "1", *flags, env=env)
        waiting = "state = 'scheduled' AND attempts = 0 AND run_after > now() + '23 hours'"
        harness.wait(lambda: harness.count("django_pgqueue_job", waiting) == 2, harness.logs)
        for key in ("remind", "aremind"):
            send_answer(key, "yes")
        harness.wait_all_done(2)
        harness.assert_jobs(ids, result=["timeout", "yes"], attempts=1)
        assert len(harness.notes("asked")) == len(harness.notes("reminded")) == 2
        assert not harness.count("django_pgqueue_failure") and "Traceback" not in worker.output
        harness.assert_consistent()


@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_answers_in_an_open_transaction_do_not_starve_newer_jobs(harness: ProcessHarness, pool) -> None:
    keys = [f"key-{number}" for number in range(40)]  # Checking each every second would take two slots.
    with harness.connect() as sender, sender.transaction():
        for key in keys:
            sender.execute(SEND_ANSWER, [key, "1"])
            harness.enqueue(answer_tasks.wait_a_week.module_path, key)
        newer = harness.enqueue("noop")
        harness.worker("--pool", pool, "--concurrency", "1", "--lease", "60")
        harness.wait_state(newer, "done")
    harness.wait_all_done(41)


def test_batch_worker_leaves_a_waiting_job_and_runs_an_answered_one(harness: ProcessHarness) -> None:
    job_id = int(answer_tasks.wait_a_week.enqueue("a").id)
    for state in ("scheduled", "done"):
        assert harness.worker("--batch", "--pool", "threads", wait=False).wait() == 0
        harness.assert_job(job_id, state=state)
        send_answer("a")


def test_long_waits_raise_no_alert(harness: ProcessHarness) -> None:
    chain(answer_tasks.wait_a_week.s("a"), tasks.noop.s()).enqueue()
    answer_tasks.wait_a_week.enqueue("a")
    harness.worker()
    harness.wait(lambda: harness.states() == {"scheduled": 1, "blocked": 2}, harness.logs)
    columns = ("enqueued_at", "started_at", "last_attempted_at", "run_after")
    harness.sql(
        f"UPDATE django_pgqueue_job SET {', '.join(f"{c} = {c} - interval '5 days'" for c in columns)}"
    )
    status, line = run_health()
    assert status == 0, line


@pytest.mark.nightly_variants
@pytest.mark.threads
@pytest.mark.parametrize(
    "make_calls", [answer_tasks.amake_calls, answer_tasks.make_calls], ids=["async", "sync"]
)
def test_twelve_calls_in_once_run_together_on_four_connections(harness: ProcessHarness, make_calls) -> None:
    pytest.importorskip("psycopg_pool")
    for _ in range(12):
        send_answer(f"early-{make_calls.enqueue().id}")
    settings = {"database": {"CONN_MAX_AGE": 0}, "options": {"pool": {"max_size": 4}}}
    harness.worker("--concurrency", "12", "--lease", "60", settings=settings)
    for step in ("first", "second", "nested"):
        harness.wait_note(step, count=12, seconds=15)
        harness.open(step)
    harness.wait_all_done(12)
    assert not harness.count("django_pgqueue_failure")


@pytest.mark.threads
def test_once_keeps_a_pooled_session_that_a_wrapper_has_changed(harness: ProcessHarness) -> None:
    pytest.importorskip("psycopg_pool")
    job_id = int(answer_tasks.select_schema_before_each_query.using(max_attempts=1).enqueue().id)
    settings = {"database": {"CONN_MAX_AGE": 0}, "options": {"pool": {"max_size": 4}}}
    harness.worker("--concurrency", "12", "--batch", settings=settings, wait=False).wait()
    harness.assert_job(job_id, state="done")
