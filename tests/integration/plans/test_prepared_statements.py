"""Tests for prepared statements on the worker loop's connection."""

from datetime import UTC, datetime, timedelta
from unittest import mock

import psycopg
import pytest
from django.db import connection, transaction

from django_pgqueue.db.connections import enable_prepared_statements
from django_pgqueue.jobs import claim, finish, outcomes, reclaim, renew
from django_pgqueue.jobs.claim import ClaimFilter, ClaimSize
from django_pgqueue.models import Job
from tests.integration.plans.explain import explain
from tests.support.jobs import new_job, new_jobs

pytestmark = pytest.mark.django_db(transaction=True)

JOB_COUNT = 20_000
FILL = f"""
    INSERT INTO django_pgqueue_job (task, payload, state, worker_ids, attempts, generation)
    SELECT 't', '{{}}', 'done', '{{w}}', 1, 1 FROM generate_series(1, {JOB_COUNT});
    INSERT INTO django_pgqueue_job (task, payload) SELECT 't', '{{}}' FROM generate_series(1, {JOB_COUNT})
"""
SCANS = """
    SELECT seq_scan, idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relid = 'django_pgqueue_job'::regclass
"""
PLAN_COUNTS_SQL = """
    SELECT sum(generic_plans), sum(custom_plans) FROM pg_prepared_statements
    WHERE statement LIKE '%FROM candidate%' AND statement NOT LIKE '%pg_prepared_statements%'
"""


@pytest.fixture(autouse=True)
def fresh_connection():
    """Close the connection before and after each test to discard prepared statements."""
    connection.close()
    yield
    connection.close()


@pytest.fixture
def restore_autovacuum(transactional_db):
    yield
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE django_pgqueue_job RESET (autovacuum_enabled)")


def test_prepared_statements_do_not_change_orm_results():
    job_id = new_job(payload={"args": [1.5, "é"], "kwargs": {}}, worker_ids=["a", "b"])
    plain = Job.objects.values().get(pk=job_id)
    connection.close()
    assert enable_prepared_statements("default")
    assert Job.objects.values().get(pk=job_id) == plain
    assert Job.objects.filter(payload__args__contains=[1.5], enqueued_at=plain["enqueued_at"]).exists()


def fetch_row(statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchone()


def claim_and_complete(limit):
    """Reclaim, claim and complete jobs as the worker loop does. Return the leases."""
    taken = reclaim.reclaim(worker="w", limit=limit) + claim.claim(
        worker="w", claim_filter=ClaimFilter(queues=["default"]), size=ClaimSize(limit=limit)
    )
    with transaction.atomic():
        finish.save_outcomes([outcomes.AttemptOutcome.done(lease) for lease in taken], using="default")
        finish.save_outcomes([outcomes.AttemptOutcome.done(lease, "1") for lease in taken], using="default")
    return taken


def test_plans_prepared_on_empty_table_use_indexes_on_full_table(restore_autovacuum):
    """The table is not analyzed after it is filled."""
    assert enable_prepared_statements("default")
    new_job()
    assert len(claim_and_complete(5)) == 1
    Job.objects.all().delete()
    with connection.cursor() as cursor:
        cursor.execute("SET enable_seqscan = on")  # Only while filling the table.
        cursor.execute("ALTER TABLE django_pgqueue_job SET (autovacuum_enabled = false)")
    with psycopg.connect(**{**connection.get_connection_params(), "cursor_factory": psycopg.Cursor}) as other:
        other.execute(FILL)
    with connection.cursor() as cursor:  # Restore the setting, because ALTER TABLE forces replanning.
        cursor.execute("SET enable_seqscan = off")
    claim_and_complete(0)

    with transaction.atomic():
        before = fetch_row(SCANS)
        assert len(claim_and_complete(50)) == 50
        scans, fetched = (after - earlier for after, earlier in zip(fetch_row(SCANS), before, strict=True))
        transaction.set_rollback(True)
    assert scans == 0
    assert fetched < 1000


@pytest.mark.slow
@pytest.mark.parametrize("work", ["complete", "mixed outcomes", "renew"])
def test_batch_update_query_plan_has_no_nested_loop_join(work, restore_autovacuum):
    """The statistics show no running jobs, which makes a quadratic nested loop look cheap to the planner."""
    many = "INSERT INTO django_pgqueue_job (task, state, lease_until, generation, attempts)"
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE django_pgqueue_job SET (autovacuum_enabled = false)")
        cursor.execute(f"{many} SELECT 't', 'running', now(), 1, 1 FROM generate_series(1, {JOB_COUNT})")
        cursor.execute("UPDATE django_pgqueue_job SET state = 'done', lease_until = NULL")
        cursor.execute("ANALYZE django_pgqueue_job")
    new_jobs(300)
    claimed = claim.claim(worker="w", size=ClaimSize(limit=300))
    completions = [outcomes.AttemptOutcome.done(lease) for lease in claimed]
    works = {
        "complete": lambda: finish.save_outcomes(completions, using="default"),
        "mixed outcomes": lambda: finish.save_outcomes(
            [outcomes.AttemptOutcome.released(claimed[0]), *completions[1:]], using="default"
        ),
        "renew": lambda: renew.extend_leases(claimed, using="default"),
    }
    plan = explain(works[work], using="default", prepared=True)
    assert plan.rows == 300
    assert not [node for node in plan.nodes() if node["Node Type"] == "Nested Loop"]


def test_prepared_claim_always_uses_generic_plan():
    assert enable_prepared_statements("default")
    for number in range(8):
        new_job()
        assert (
            len(
                claim.claim(
                    worker="w", claim_filter=ClaimFilter(queues=["default"]), size=ClaimSize(limit=number + 1)
                )
            )
            == 1
        )
    assert fetch_row(PLAN_COUNTS_SQL) == (8, 0)


def test_prepared_statements_are_not_compiled_just_in_time():
    """The queue lookup scans the small queue table. With JIT, each lookup would take tens of milliseconds."""
    fetch_row("SELECT set_config('jit', 'on', false)")
    assert enable_prepared_statements("default")
    assert fetch_row("SELECT current_setting('jit')") == ("off",)


def test_prepared_statements_are_disabled_behind_pooler():
    """A pooler is detected because the PID in its handshake differs from the backend's PID."""
    with mock.patch.object(psycopg.ConnectionInfo, "backend_pid", 1):
        assert not enable_prepared_statements("default")
    new_job()
    assert len(claim.claim(worker="w")) == 1
    assert fetch_row("SELECT count(*) FROM pg_prepared_statements") == (0,)
    assert fetch_row("SELECT current_setting('enable_seqscan')") == ("on",)


@pytest.mark.parametrize("use_tz", [True, False])
def test_prepared_and_unprepared_claims_return_same_lease(settings, use_tz):
    settings.USE_TZ = use_tz
    job_id = new_job(payload={"args": ["é"], "kwargs": {}}, queue="q", priority=7)
    with transaction.atomic():
        (plain,) = claim.claim(worker="w")
        transaction.set_rollback(True)
    connection.close()
    assert enable_prepared_statements("default")
    with transaction.atomic():
        (prepared,) = claim.claim(worker="w")
        (found,) = claim.find_orphaned_leases(
            worker="w", known=(), lease=timedelta(seconds=30), using="default"
        )
    assert (prepared.job_id, prepared.queue, prepared.priority, prepared.worker_ids) == (
        job_id,
        "q",
        7,
        ["w"],
    )
    assert plain.waited is not None and prepared.waited is not None and prepared.waited > plain.waited
    moving = {"started": None, "claimed": 0, "waited": 0.0}
    assert prepared._replace(**moving) == plain._replace(**moving)
    assert found == prepared._replace(waited=None)
    for lease in (plain, prepared):
        assert (lease.claimed_at.tzinfo is not None) == use_tz
        now = datetime.now(UTC) if use_tz else datetime.now()
        assert abs(lease.claimed_at - now) < timedelta(minutes=1)
