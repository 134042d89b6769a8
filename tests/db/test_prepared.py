"""Tests that the prepared lock and completion fence a job as the plain statements do."""

import threading
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import psycopg
import pytest
from django.db import OperationalError, connection, connections, transaction
from django.db.backends.signals import connection_created

from django_pgqueue import JobContext, LeaseLost
from django_pgqueue.jobs import fence
from django_pgqueue.jobs.start import commit_start
from django_pgqueue.models import Job
from testproject.lab.waiting import until
from testproject.shop.models import Order
from tests.jobs import test_fence
from tests.jobs.test_fence import DONE, completing_job, execute_sql, get_outcomes
from tests.support.concurrency import DatabaseThread
from tests.support.job_thread import run_on_job_thread
from tests.support.jobs import claim_one, new_job

pytestmark = [pytest.mark.compat, pytest.mark.django_db(transaction=True)]

contexts = test_fence.contexts
Contexts = list[JobContext]
NAMES = "SELECT array_agg(name ORDER BY name) FROM pg_prepared_statements WHERE name <> 'pgqueue_reset'"
LEVELS = [psycopg.IsolationLevel.READ_COMMITTED, psycopg.IsolationLevel.REPEATABLE_READ]


@pytest.fixture(autouse=True, params=[0, None], ids=["default", "persistent"])
def max_age(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(connections.settings["default"], "CONN_MAX_AGE", request.param)


@pytest.fixture(params=LEVELS, ids=lambda level: level.name)
def isolation(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    configured = connections.settings["default"]
    monkeypatch.setitem(configured, "OPTIONS", {**configured["OPTIONS"], "isolation_level": request.param})
    return str(request.param.name).lower().replace("_", " ")


@pytest.fixture
def other() -> Iterator[psycopg.Connection[Any]]:
    with psycopg.connect(
        **{**connection.get_connection_params(), "cursor_factory": None}, autocommit=True
    ) as raw:
        yield raw


def complete_all(contexts: Contexts, *, between: Callable[[], object]) -> None:
    """Complete two jobs, which prepares the statements, and the others after `between`."""
    jobs = [completing_job(context) for context in contexts]
    run_on_job_thread(*jobs[:2], between, *jobs[2:])
    assert get_outcomes(contexts) == [DONE] * 4


@pytest.mark.parametrize("before", ["", "SET work_mem = '9MB'"])
def test_statements_are_prepared_once_and_hold_no_result(contexts: Contexts, before: str) -> None:
    def read() -> Any:
        return execute_sql(
            "SELECT array_agg((name, prepare_time, statement)::text ORDER BY name) FROM pg_prepared_statements"
            " WHERE name <> 'pgqueue_reset'"
        )

    _, first, _, last = run_on_job_thread(
        completing_job(contexts[0], result="secret"), read, completing_job(contexts[1], before=before), read
    )
    assert first == last and len(last) == 2 and "secret" not in str(last)


def test_nothing_is_prepared_behind_a_pooler(contexts: Contexts) -> None:
    def job() -> Any:
        completing_job(contexts[0])()
        return execute_sql(NAMES)

    with mock.patch.object(psycopg.ConnectionInfo, "backend_pid", 1):
        assert run_on_job_thread(job) == [None]
    assert get_outcomes(contexts[:1]) == [DONE]


@pytest.mark.parametrize("statement", ["DEALLOCATE ALL", "DISCARD ALL", "DEALLOCATE pgqueue_lock"])
def test_jobs_complete_after_a_job_has_discarded_the_statements(contexts: Contexts, statement: str) -> None:
    complete_all(contexts, between=lambda: execute_sql(statement))


def test_block_that_discards_the_statements_completes(contexts: Contexts) -> None:
    def job() -> None:
        with contexts[1].complete():
            execute_sql("DEALLOCATE ALL")

    run_on_job_thread(completing_job(contexts[0]), job)
    assert Job.objects.get(pk=contexts[1].job_id).state == "done"


def test_jobs_complete_if_a_receiver_discards_the_statements(contexts: Contexts) -> None:
    def discard(connection: Any, **kwargs: Any) -> None:
        connection.cursor().execute("DEALLOCATE ALL")

    connection_created.connect(discard)
    try:
        complete_all(contexts, between=lambda: execute_sql("SET work_mem = '9MB'"))
    finally:
        connection_created.disconnect(discard)


def test_jobs_complete_after_a_reconnect(contexts: Contexts, other: psycopg.Connection[Any]) -> None:
    def terminate() -> None:
        Order.objects.exists()
        other.execute("SELECT pg_terminate_backend(%s, 5000)", [connection.connection.info.backend_pid])

    complete_all(contexts, between=terminate)


def test_lock_waits_for_a_migration_that_rewrites_the_table(
    contexts: Contexts, isolation: str, other: psycopg.Connection[Any]
) -> None:
    def commit_once_waited_for() -> None:
        query = "SELECT FROM pg_locks WHERE relation = 'django_pgqueue_job'::regclass AND NOT granted"
        while not (other.execute(query).rowcount or has_ended.wait(0.01)):
            pass
        other.execute("ALTER TABLE django_pgqueue_job DROP extra; COMMIT")

    def migrate() -> None:
        other.execute("BEGIN; ALTER TABLE django_pgqueue_job ADD extra float DEFAULT random()")
        committer.start()

    committer, has_ended = threading.Thread(target=commit_once_waited_for), threading.Event()
    try:
        complete_all(contexts, between=migrate)
    finally:
        has_ended.set()
        committer.join()


def test_stale_lease_is_rejected_at_the_configured_isolation_level(
    contexts: Contexts, isolation: str
) -> None:
    def read_level() -> Any:
        with contexts[0].fence():
            return execute_sql("SHOW transaction_isolation")

    def complete_stale() -> None:
        with pytest.raises(LeaseLost):
            completing_job(contexts[1])()

    Job.objects.filter(pk=contexts[1].job_id).update(generation=2)
    assert run_on_job_thread(read_level, complete_stale, completing_job(contexts[2]))[0] == isolation
    assert get_outcomes(contexts[1:3]) == [("running", False), DONE]


def test_job_completes_after_a_failed_lock(contexts: Contexts, other: psycopg.Connection[Any]) -> None:
    def job() -> None:
        with other.transaction(), pytest.raises(OperationalError), transaction.atomic():
            other.execute("LOCK django_pgqueue_job")
            execute_sql("SET LOCAL lock_timeout = 1")
            with contexts[0].fence():
                pass
        completing_job(contexts[0])()

    run_on_job_thread(job, completing_job(contexts[1]))
    assert get_outcomes(contexts[:2]) == [DONE] * 2


def test_lock_is_refused_in_a_broken_transaction(contexts: Contexts) -> None:
    def job() -> None:
        with transaction.atomic(), pytest.raises(transaction.TransactionManagementError):
            transaction.set_rollback(True)
            with contexts[0].fence():
                pass

    run_on_job_thread(job)


@pytest.mark.parametrize("setting", ["on", "off"])
def test_lock_keeps_the_tasks_planner_setting(contexts: Contexts, setting: str) -> None:
    def job() -> object:
        with transaction.atomic():
            execute_sql(f"SET LOCAL enable_seqscan = {setting}")
            with contexts[0].fence():
                return execute_sql("SHOW enable_seqscan"), execute_sql(NAMES)

    assert run_on_job_thread(job) == [(setting, ["pgqueue_lock"])]


def test_plans_that_were_made_for_a_tiny_table_use_an_index(contexts: Contexts) -> None:
    def job() -> Any:
        scans = "SELECT seq_scan FROM pg_stat_xact_user_tables WHERE relname = 'django_pgqueue_job'"
        for _ in range(8):  # PostgreSQL chooses a lasting plan after five calls.
            with contexts[0].fence():
                pass
        with transaction.atomic():
            before = execute_sql(scans)
            with contexts[0].fence():
                return execute_sql(scans) - before

    execute_sql("ANALYZE django_pgqueue_job")
    assert run_on_job_thread(job) == [0]


def test_projects_execute_wrapper_sees_the_lock_and_the_completion(contexts: Contexts) -> None:
    statements = []

    def record(execute: Any, sql: str, *args: Any) -> Any:
        statements.append(sql)
        return execute(sql, *args)

    def job() -> None:
        with connection.execute_wrapper(record), contexts[0].complete():
            pass

    run_on_job_thread(job)
    assert statements == [fence.LOCK_JOB, fence.COMPLETE_LOCKED_JOB]


def test_server_side_binding_keeps_the_result_out_of_the_statement(
    contexts: Contexts, other: psycopg.Connection[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def finish_and_look(*args: Any, **kwargs: Any) -> Any:
        finished_at, pid = finish(*args, **kwargs), connection.connection.info.backend_pid
        seen.extend(other.execute("SELECT query FROM pg_stat_activity WHERE pid = %s", [pid]).fetchone())
        return finished_at

    configured, finish, seen = connections.settings["default"], fence.finish_locked_job, []
    monkeypatch.setitem(configured, "OPTIONS", {**configured["OPTIONS"], "server_side_binding": True})
    monkeypatch.setattr(fence, "finish_locked_job", finish_and_look)
    run_on_job_thread(completing_job(contexts[0], result="secret"))
    assert len(seen) == 1 and "secret" not in seen[0]


def test_start_waits_for_a_migration_without_deadlocking_it(other: psycopg.Connection[Any]) -> None:
    new_job()
    lease = claim_one()
    with other.transaction(force_rollback=True):
        other.execute("LOCK django_pgqueue_job IN SHARE MODE")  # As CREATE INDEX does.
        start = DatabaseThread(lambda: commit_start(lease, None, using="default"))
        until(lambda: other.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount, "the start waits")
        other.execute("LOCK django_pgqueue_job")  # As ALTER TABLE does.
    assert start.result() is not None
