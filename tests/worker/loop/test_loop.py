"""Tests for the worker loop's transactions and write errors."""

from datetime import timedelta
from functools import partial
from unittest import mock

import pytest
from django.db import DatabaseError, InternalError, connection
from django.db.backends.signals import connection_created
from psycopg.pq import TransactionStatus

from django_pgqueue.db.errors import is_transient_error
from django_pgqueue.jobs import claim, finish, outcomes
from django_pgqueue.jobs.claim import ClaimFilter
from django_pgqueue.models import Job
from django_pgqueue.worker.leases import LeaseRegistry
from tests.support.harness import ProcessHarness
from tests.worker.batches import run_worker, succeed


@pytest.mark.django_db(transaction=True)
def test_read_only_error_while_saving_outcome_does_not_fail_job() -> None:
    job = Job.objects.create(task="x")
    (lease,) = claim.claim(
        worker="w", claim_filter=ClaimFilter(queues=["default"]), lease=timedelta(seconds=30)
    )
    errors: list[DatabaseError] = []

    def read_only_at_first(execute, statement, params, many, context):
        if not errors:
            connection.connection.execute("SET TRANSACTION READ ONLY")
        try:
            return execute(statement, params, many, context)
        except DatabaseError as error:
            errors.append(error)
            raise

    with connection.execute_wrapper(read_only_at_first), pytest.raises(InternalError):
        finish.save_outcomes_individually([outcomes.AttemptOutcome.done(lease, '"result"')], using="default")
    assert len(errors) == 1
    assert is_transient_error(errors[0])
    job.refresh_from_db()
    assert (job.state, job.generation) == ("running", 1)


@pytest.mark.django_db(transaction=True)
def test_every_claim_runs_through_django_cursor_inside_atomic_block() -> None:
    succeed.enqueue_many(range(200))
    claims: list[tuple[str, bool, TransactionStatus]] = []
    committed_counts: list[int] = []

    def record_claim(execute, sql, params, many, context):
        result = execute(sql, params, many, context)
        if "generation = j.generation + 1" in sql:
            wrapper = context["connection"]
            claims.append((sql, wrapper.in_atomic_block, wrapper.connection.info.transaction_status))
            wrapper.on_commit(partial(committed_counts.append, context["cursor"].rowcount))
        return result

    def install(connection, **kwargs):
        connection.execute_wrappers.append(record_claim)

    connection_created.connect(install)
    try:
        run_worker()
    finally:
        connection_created.disconnect(install)
    assert Job.objects.filter(state="done").count() == 200
    assert sum(committed_counts) == sum(Job.objects.values_list("generation", flat=True))
    for sql, in_atomic_block, status in claims:
        assert "FOR UPDATE SKIP LOCKED" in sql
        assert in_atomic_block and status == TransactionStatus.INTRANS


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(("flags", "seconds"), [([], 0.025), (["--prefetch-time", "0.2"], 0.1)])
def test_worker_waits_for_outcomes_for_half_of_the_prefetch_time(flags: list[str], seconds: float) -> None:
    succeed.enqueue_many(range(50))
    with mock.patch.object(
        LeaseRegistry, "gather_outcomes", autospec=True, side_effect=LeaseRegistry.gather_outcomes
    ) as gather:
        run_worker(*flags)
    assert {call.args[-1] for call in gather.call_args_list} == {seconds}


@pytest.mark.nightly_variants
@pytest.mark.parametrize("is_draining", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_worker_without_a_free_slot_fails_exhausted_job_and_updates_the_jobs_that_wait_for_it(
    harness: ProcessHarness, is_draining: bool
) -> None:
    held = harness.enqueue("hold", "end")
    worker = harness.worker(
        "--concurrency", "1", "--lease", "3", "--queue-name", "default", faults="no-sweep"
    )
    harness.wait_note("started", held)
    if is_draining:
        worker.stop()
        worker.wait_for_output("Stopping")
    exhausted = harness.enqueue(
        "noop", queue="reports", state="running", generation=1, attempts=1, max_attempts=1, has_dependents=True,
        lease_until="2100-01-01", last_attempted_at="2020-01-01", worker_ids=["gone"], limit_key="key",
    )  # fmt: skip
    limited = harness.enqueue("noop", queue="reports", state="blocked", limit_key="key", limit_concurrency=1)
    dependent = harness.sql(
        "WITH job AS (INSERT INTO django_pgqueue_job (task, state, awaits_prerequisites)"
        " VALUES ('x', 'blocked', true) RETURNING id)"
        " INSERT INTO django_pgqueue_prerequisite (job_id, depends_on_id, position)"
        " SELECT id, %s, 0 FROM job RETURNING job_id",
        exhausted,
    )[0]["job_id"]
    harness.sql("UPDATE django_pgqueue_job SET lease_until = '2020-01-01' WHERE id = %s", exhausted)
    harness.wait_state(exhausted, "failed")
    harness.wait_state(dependent, "cancelled")
    harness.wait_state(limited, "ready")
    harness.wait_note("job_failed", exhausted)
    harness.open("end")
    harness.wait_state(held, "done")


@pytest.mark.django_db(transaction=True)
def test_claims_that_keep_failing_for_their_size_become_smaller() -> None:
    succeed.enqueue_many(range(6))

    def fail_large_claim(execute, sql, params, many, context):
        result = execute(sql, params, many, context)
        if "generation = j.generation + 1" in sql and context["cursor"].rowcount > 3:
            context["connection"].connection.close()  # As the worker does after the time limit.
        return result

    def install(connection, **kwargs):
        connection.execute_wrappers.append(fail_large_claim)

    connection_created.connect(install)
    try:
        run_worker("--pool", "threads", "--concurrency", "6")
    finally:
        connection_created.disconnect(install)
    assert Job.objects.filter(state="done").count() == 6
