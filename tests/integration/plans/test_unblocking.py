"""Query plans for claiming and unblocking with a million blocked jobs on one limit key."""

import pytest
from django.db import connection

from django_pgqueue.constants import ORDERED
from django_pgqueue.jobs import claim as jobs_claim
from django_pgqueue.jobs.claim import ClaimFilter
from django_pgqueue.models import LimitState
from django_pgqueue.policies.limit_scans import KEY_DELAYS, get_limit_keys_with_blocked_jobs
from django_pgqueue.policies.limits import (
    SYNC_LIMIT_RULES,
    UNBLOCK_JOBS,
    build_sync_params,
    unblock_jobs,
    update_limit_settings_from_jobs,
)
from tests.integration.plans.explain import Plan, explain

BLOCKED, KEYS, READY = 1_000_000, 1000, 200
# REINDEX removes dead index entries left by earlier tests.
FILL = f"""
    REINDEX TABLE django_pgqueue_job;
    INSERT INTO django_pgqueue_job (task, payload, state, limit_key, limit_concurrency)
    SELECT 'shop.tasks.send_receipt', '{{"args": [], "kwargs": {{}}}}', 'blocked', 'crowded', 5
    FROM generate_series(1, {BLOCKED});
    INSERT INTO django_pgqueue_job (task, payload, state, limit_key, limit_concurrency)
    SELECT 'shop.tasks.send_receipt', '{{"args": [], "kwargs": {{}}}}', 'blocked', 'key ' || n % {KEYS}, 2
    FROM generate_series(1, {KEYS} * 5) AS n;
    INSERT INTO django_pgqueue_job (task, payload) SELECT 'shop.tasks.send_receipt', '{{"args": [], "kwargs": {{}}}}'
    FROM generate_series(1, {READY});
    ANALYZE django_pgqueue_job
"""


def get_plan(statement: str, keys: list[str], *, prepared: bool = False) -> Plan:
    """Explain one of the statements that take keys."""

    def run() -> None:
        with connection.cursor() as cursor:
            cursor.execute(statement, build_sync_params(keys))

    return explain(run, using="default", prepared=prepared)


@pytest.mark.nightly
@pytest.mark.timeout(600)
@pytest.mark.django_db
def test_million_blocked_jobs_do_not_slow_claiming_or_unblocking() -> None:
    with connection.cursor() as cursor:
        cursor.execute(FILL)
    for prepared in (False, True):
        claim = explain(
            lambda: jobs_claim.claim(worker="A", claim_filter=ClaimFilter(queues=["default"])),
            using="default",
            prepared=prepared,
        )
        assert claim.buffers <= 40, claim
    assert (
        explain(lambda: jobs_claim.get_queues_with_ready_jobs(using="default"), using="default").buffers <= 12
    )

    keys = get_limit_keys_with_blocked_jobs(limit=500, using="default")
    assert keys[0] == "crowded"
    scan = explain(lambda: get_limit_keys_with_blocked_jobs(limit=500, using="default"), using="default")
    assert scan.buffers <= 500 * 6, scan
    write = get_plan(SYNC_LIMIT_RULES, keys)
    assert write.buffers <= 500 * 40, write
    update_limit_settings_from_jobs(keys, using="default")
    assert LimitState.objects.get(pk="crowded").concurrency == 5
    assert get_plan(SYNC_LIMIT_RULES, keys).buffers <= 500 * 25  # The common case: unchanged rules.
    assert get_plan(KEY_DELAYS, keys).buffers <= 500 * 9  # Each key's capacity, and one of its blocked jobs.

    for prepared in (False, True):
        one, fifty = (
            get_plan(UNBLOCK_JOBS, ["crowded"], prepared=prepared),
            get_plan(UNBLOCK_JOBS, keys[:50], prepared=prepared),
        )
        assert one.buffers <= 150, one
        assert fifty.buffers <= 3000, fifty
        for plan in (one, fifty):
            assert {"pgqueue_job_blocked", "pgqueue_job_limited"} <= plan.indexes
            scanned = {node["Relation Name"] for node in plan.nodes() if node["Node Type"] == "Seq Scan"}
            assert scanned <= {"django_pgqueue_limitstate"}  # which is small
    assert len(unblock_jobs(["crowded"], using="default").jobs) == 5


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("analyze", ["before", "after"])
def test_cost_of_unblocking_an_ordered_key_does_not_grow_with_its_backlog(analyze: str) -> None:
    fill = f"""
        INSERT INTO django_pgqueue_job (task, state, limit_key, limit_concurrency, priority)
        SELECT 'deliver', 'blocked', 'key ' || n / 15001, {ORDERED}, n % 3 FROM generate_series(1, 30000) AS n;
    """
    finished = (
        "INSERT INTO django_pgqueue_job (task, state) SELECT 'deliver', 'done' FROM generate_series(1, 5000);"
    )
    statistics = "ANALYZE django_pgqueue_job;"
    with connection.cursor() as cursor:
        cursor.execute(finished + (statistics + fill if analyze == "before" else fill + statistics))
    update_limit_settings_from_jobs(["key 1"], using="default")
    for prepared in (False, True):
        plan = get_plan(UNBLOCK_JOBS, ["key 1"], prepared=prepared)
        assert plan.buffers <= 150 and "pgqueue_job_ordered" in plan.indexes, plan
