"""Buffer budgets for workflow and schedule queries on a large job table."""

from collections.abc import Callable, Iterable
from typing import Any

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_pgqueue import chain, group, operations, task
from django_pgqueue.db.sql import fetch_all
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.models import Job
from django_pgqueue.operations.selection import SelectedJob, order_for_removal
from django_pgqueue.operations.transitions import AWAIT_RETRIED_PREREQUISITES, RETRY
from django_pgqueue.policies.dependents import (
    UNBLOCK_DEPENDENTS,
    unblock_dependents,
    unblock_or_cancel_dependents,
)
from django_pgqueue.policies.prerequisites import Bookmarks
from django_pgqueue.policies.schedules import Scheduler
from django_pgqueue.policies.workflows import WAITING_DEPENDENTS
from tests.integration.plans.explain import explain
from tests.integration.property.stepped_worker import SteppedWorker

GROUP, OTHERS, SCHEDULES = 10_000, 300_000, 10_000
FIRST, GROUPED, AFTER_GROUP, SHARED_PREREQUISITE = 1_000_000, 2_000_000, 3_000_000, 4_000_000
JOB = """'shop.tasks.send_receipt', '{"args": [], "kwargs": {}}'"""
# Create many two-step chains, a half-finished group followed by one job, and one job with many dependents.
FILL = f"""
    REINDEX TABLE django_pgqueue_job;
    INSERT INTO django_pgqueue_job (id, task, payload, state, awaits_prerequisites, has_dependents)
    SELECT {FIRST} + n, {JOB}, CASE WHEN n % 2 = 0 THEN 'ready' ELSE 'blocked' END,
           CASE WHEN n % 2 = 1 THEN true END, CASE WHEN n % 2 = 0 THEN true END
    FROM generate_series(1, {OTHERS}) AS n;
    INSERT INTO django_pgqueue_prerequisite (job_id, depends_on_id, position)
    SELECT {FIRST} + n, {FIRST} + n - 1, 0 FROM generate_series(3, {OTHERS}, 2) AS n;

    INSERT INTO django_pgqueue_job (id, task, payload, state, has_dependents, generation, attempts, worker_ids,
                                    started_at)
    SELECT {GROUPED} + n, {JOB}, CASE WHEN n <= {GROUP} / 2 THEN 'done' ELSE 'ready' END, true, 1, 1, '{{A}}',
           now()
    FROM generate_series(1, {GROUP}) AS n;
    INSERT INTO django_pgqueue_job (id, task, payload, state, awaits_prerequisites)
    VALUES ({AFTER_GROUP}, {JOB}, 'blocked', true);
    INSERT INTO django_pgqueue_prerequisite (job_id, depends_on_id, position)
    SELECT {AFTER_GROUP}, {GROUPED} + n, n FROM generate_series(1, {GROUP}) AS n;

    INSERT INTO django_pgqueue_job (id, task, payload, state, has_dependents)
    VALUES ({SHARED_PREREQUISITE}, {JOB}, 'done', true);
    INSERT INTO django_pgqueue_job (id, task, payload, state, awaits_prerequisites)
    SELECT {SHARED_PREREQUISITE} + n, {JOB}, 'blocked', true FROM generate_series(1, {GROUP}) AS n;
    INSERT INTO django_pgqueue_prerequisite (job_id, depends_on_id, position)
    SELECT {SHARED_PREREQUISITE} + n, {SHARED_PREREQUISITE}, 0 FROM generate_series(1, {GROUP}) AS n;

    INSERT INTO django_pgqueue_schedule (name, task, rule, next_run_at)
    SELECT 'schedule ' || n, 'shop.tasks.send_receipt', '0 3 * * *', now() + interval '1 hour' + n * interval '1 second'
    FROM generate_series(1, {SCHEDULES}) AS n;
    ANALYZE django_pgqueue_job, django_pgqueue_prerequisite, django_pgqueue_schedule
"""


@task
def nothing() -> None:
    """Do nothing."""


def count_buffers(work: Callable[[], Any], *, prepared: bool = False) -> int:
    plan = explain(work, using="default", prepared=prepared)
    assert not plan.scans_the_table, plan
    return plan.buffers


def order_jobs(ids: Iterable[int]) -> None:
    order_for_removal([SelectedJob(job_id, 0, was_finished=False) for job_id in ids], 1, "default")


def scan_blocked_after(job_id: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute(WAITING_DEPENDENTS, {"after": job_id, "limit": 500, **Bookmarks().get_params()})


@pytest.mark.django_db
def test_advancing_a_workflow_costs_one_extra_query() -> None:
    counts = []
    for workflow in (group(nothing.s(), nothing.s()), chain(nothing.s(), nothing.s())):
        *_, last = workflow.enqueue()
        worker = SteppedWorker("worker")
        worker.dispatch(1)
        worker.handle_results()
        (job,) = worker.running
        job.end(AttemptOutcome.done(job.lease))
        with CaptureQueriesContext(connection) as queries:
            worker.dispatch(1)
        counts.append(len(queries))
        worker.handle_results()
    assert [str(job.lease.job_id) for job in worker.running] == [last.id]
    assert counts[1] == counts[0] + 1


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.django_db
def test_workflow_and_schedule_queries_read_a_bounded_number_of_pages() -> None:
    with connection.cursor() as cursor:
        cursor.execute(FILL)
    last_done = GROUPED + GROUP // 2
    # Before version 17, PostgreSQL descends an index once for each ID in a batch.
    extra_per_job = 0 if connection.pg_version >= 170000 else 8
    for prepared in (False, True):
        budgets: dict[str, tuple[Callable[[], Any], int]] = {
            "release after one of a chain": (lambda: unblock_dependents([FIRST + 2], using="default"), 30),
            "release after one of a group": (lambda: unblock_dependents([last_done], using="default"), 30),
            "release after 50 of a group": (
                lambda: unblock_dependents(range(last_done - 49, last_done + 1), using="default"),
                60 + 50 * extra_per_job,
            ),
            "release of 500 that need one job": (
                lambda: unblock_dependents([SHARED_PREREQUISITE], using="default"),
                500 * (30 + extra_per_job),
            ),
            "cancelling for a job without dependents": (
                lambda: unblock_or_cancel_dependents([SHARED_PREREQUISITE + 1], using="default"),
                20,
            ),
            "scan of an empty page": (lambda: scan_blocked_after(SHARED_PREREQUISITE + GROUP), 6),
            "scan of 500 blocked jobs": (lambda: scan_blocked_after(0), 500 * 16),
            "ordering a large group's last step for removal": (
                lambda: order_jobs([FIRST + 2, AFTER_GROUP]),
                20,
            ),
            "ordering 2,000 steps for removal": (lambda: order_jobs(range(FIRST, FIRST + 2000)), 2000 * 6),
            "check of 1,000 retried steps": (
                lambda: fetch_all(
                    AWAIT_RETRIED_PREREQUISITES, {"ids": [*range(FIRST, FIRST + 1000)]}, "default"
                ),
                1000 * 6,
            ),
        }
        measured = {name: count_buffers(work, prepared=prepared) for name, (work, _) in budgets.items()}
        over = {name: count for name, count in measured.items() if count > budgets[name][1]}
        assert not over, measured
    plan = explain(Scheduler(using="default").run_once, using="default")
    scans = [
        (node["Relation Name"], node["Actual Loops"])
        for node in plan.nodes()
        if node["Node Type"] == "Seq Scan"
    ]
    assert plan.buffers <= 8  # No schedule is due, so even the small table of workers is not read.
    assert scans in ([], [("django_pgqueue_worker", 0)]), plan


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
def test_large_group_is_rechecked_and_restored_in_batches() -> None:
    first_id = chain(nothing.s(), group([nothing.s()] * 2500)).enqueue().ids[0]
    rechecked, restored = [], []

    def record_batch_sizes(execute: Any, statement: str, params: Any, *args: Any) -> Any:
        if statement == UNBLOCK_DEPENDENTS:
            rechecked.append(len(params["children"]))
        elif statement == RETRY.format(wait="") and first_id not in params["ids"]:
            restored.append(len(params["ids"]))
        return execute(statement, params, *args)

    with connection.execute_wrapper(record_batch_sizes):
        operations.cancel(first_id)
        operations.retry(first_id)
    assert (rechecked, restored) == ([0, 500, 500, 500, 500], [1000, 1000, 500])
    assert Job.objects.filter(state="blocked").count() == 2500
