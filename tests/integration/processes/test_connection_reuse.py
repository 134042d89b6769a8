"""Workers reuse job connections on Django's default database settings."""

from typing import Any

import pytest

from django_pgqueue.worker.isolation.connections import PING_AFTER_SECONDS
from testproject.lab.proxy import Proxy
from tests.integration.processes import cleanup_tasks
from tests.integration.processes.workers import start_proxied_worker
from tests.support.harness import ProcessHarness

FLAGS = ("--concurrency", "1", "--lease", "60")
both_pools = pytest.mark.parametrize("pool", [pytest.param("processes", marks=pytest.mark.slow), "threads"])


def run(harness: ProcessHarness, task: str, *args: object) -> Any:
    """Run a job that must succeed on its only attempt, and return its result."""
    return harness.wait_state(harness.enqueue(task, *args, max_attempts=1), "done")["result"]


@pytest.mark.nightly_variants
@both_pools
@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_sync_and_async_jobs_reuse_the_same_connections(harness: ProcessHarness, pool: str) -> None:
    worker = harness.worker(*FLAGS, "--pool", pool)
    tasks = ["touch_two_databases", "atouch_two_databases"]
    pids = run(harness, tasks[0])
    assert [run(harness, task) for task in tasks * 2] == [pids] * 4
    for task in tasks:
        assert harness.terminate(worker, "job") == 2
        run(harness, task)


@pytest.mark.slow
def test_connection_is_reset_before_async_job_reuses_it(
    harness: ProcessHarness,
) -> None:
    worker = harness.worker(*FLAGS)
    first = run(harness, "change_search_path")
    for _ in range(2):
        assert run(harness, "achange_search_path") == first
        in_thread = run(harness, "achange_search_path", "to_thread")
        assert in_thread == {**first, "name": f"pgqueue {worker.id} job *", "pid": in_thread["pid"]}
        assert in_thread["pid"] != first["pid"]
        assert run(harness, "change_search_path_from_own_thread")["search_path"] == first["search_path"]
    assert [run(harness, "change_search_path") for _ in range(2)] == [first] * 2


@pytest.mark.slow
@pytest.mark.nightly_variants
@both_pools
def test_idle_worker_closes_job_connections(harness: ProcessHarness, pool: str) -> None:
    settings = {"database": {"CONN_MAX_AGE": None}}
    worker = harness.worker(*FLAGS, "--pool", pool, faults="short-idle-timeout", settings=settings)
    for task in ("change_search_path", "achange_search_path"):
        run(harness, task)
        harness.wait(lambda: not harness.sessions(worker, "job"), "the idle connection is closed")


@pytest.mark.slow
@pytest.mark.nightly_variants
@both_pools
def test_connection_reuse_can_be_disabled(harness: ProcessHarness, pool: str) -> None:
    worker = harness.worker(*FLAGS, "--pool", pool, settings={"tasks": {"REUSE_CONNECTIONS": False}})
    assert len({run(harness, task)["pid"] for task in ("change_search_path", "achange_search_path") * 2}) == 4
    harness.wait(lambda: not harness.sessions(worker, "job"), "the last connection is closed")


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    ("pool", "options"),
    [("threads", {}), ("processes", {}), ("threads", {"pool": {"min_size": 1, "max_size": 1}})],
)
@pytest.mark.compat
def test_forked_process_opens_its_own_connection(harness: ProcessHarness, pool: str, options: dict) -> None:
    slots = "2" if options else "1"  # Slots use Django's pool only if they outnumber it.
    settings = {"database": {"CONN_MAX_AGE": 0}, "options": options}
    harness.worker(*FLAGS, "--pool", pool, "--concurrency", slots, settings=settings)
    pid = run(harness, "ask")
    for queries_first in (False, True):
        assert run(harness, "query_in_fork", queries_first) != pid
        assert run(harness, "ask") == pid


@pytest.mark.slow
@pytest.mark.threads
def test_silently_dropped_connection_does_not_use_up_a_job_attempt(
    isolated_harness: ProcessHarness, proxy: Proxy
) -> None:
    worker = start_proxied_worker(isolated_harness, proxy, *FLAGS)
    pid = run(isolated_harness, "ask")
    assert proxy.blackhole("job 0") == 1
    isolated_harness.assert_remains_true(
        lambda: bool(isolated_harness.sessions(worker, "job")),
        PING_AFTER_SECONDS,
        "the connection stays open",
    )
    assert run(isolated_harness, "ask") != pid


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_query_that_a_job_abandons_under_asyncio_run_is_cancelled(harness: ProcessHarness, pool: str) -> None:
    worker = harness.worker("--pool", pool, "--concurrency", "2")
    with harness.connect() as session, session.transaction():
        session.execute("LOCK TABLE django_pgqueue_revocation")
        harness.enqueue_many("abandon_query", 4)
        harness.wait_all_done(4)
        harness.wait(lambda: not harness.sessions(worker, "job"), "the jobs' connections are closed", 10)


@pytest.mark.nightly_variants
@both_pools
@pytest.mark.usefixtures("audit_table")
def test_slot_is_replaced_only_if_a_block_outlives_its_job(harness: ProcessHarness, pool: str) -> None:
    harness.worker(*FLAGS, "--pool", pool)
    harness.wait_state(harness.enqueue(f"{cleanup_tasks.__name__}.keep_generator_in_block"), "failed")
    first = harness.notes("kept")[0]["slot"]
    second, third = (run(harness, f"{cleanup_tasks.__name__}.free_generators_in_block") for _ in range(2))
    assert first != second == third
    rows = harness.sql("SELECT generation FROM process_audit ORDER BY job_id, generation")
    assert [row["generation"] for row in rows] == [2, 3, 2, 3]
