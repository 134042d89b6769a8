"""Check that the rows which a workflow reads for each job stay the same at ten times its size.

Batches are smaller than usual, so that small workflows take many. Set WORKFLOW_SIZE for a larger run.
"""

import os
from collections.abc import Callable, Iterator

import pytest
from django.db import connection, transaction

from django_pgqueue import chain, group, operations, task
from django_pgqueue.db.connections import enable_prepared_statements
from django_pgqueue.db.sql import fetch_all
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.models import Job
from django_pgqueue.operations import transitions
from django_pgqueue.policies import dependents, workflows
from django_pgqueue.tasks.backends import get_queue_backend
from tests.integration.property.job_state_machine import build_outcome
from tests.integration.property.stepped_worker import SteppedWorker

pytestmark = [
    pytest.mark.slow,
    pytest.mark.compat,
    pytest.mark.timeout(600),
    pytest.mark.django_db(transaction=True),
]

SIZE = int(os.environ.get("WORKFLOW_SIZE", "300"))
TABLES = "django_pgqueue_job, django_pgqueue_prerequisite"
# Index entries count too, because a bitmap scan reads all that match.
READ_ROWS = """
    SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class WHERE oid IN (
        SELECT unnest(ARRAY[indrelid, indexrelid]) FROM pg_index
        WHERE indrelid IN ('django_pgqueue_job'::regclass, 'django_pgqueue_prerequisite'::regclass))
"""


@task
def nothing() -> None:
    """Do nothing."""


STEP = nothing.s()


@pytest.fixture(params=["direct", pytest.param("pooler", marks=pytest.mark.nightly)], autouse=True)
def _session(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Plan as a worker does behind a pooler, where it changes no settings, or on a direct connection."""
    if "WORKFLOW_SIZE" not in os.environ:
        monkeypatch.setattr(dependents, "CANCEL_BATCH_SIZE", 200)
        monkeypatch.setattr(transitions, "BATCH_SIZE", 100)
    if request.param == "direct":
        assert enable_prepared_statements("default")
    yield
    connection.close()


def execute(sql: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute(sql)


def count_read_rows(work: Callable[[], object]) -> int:
    """Run `work` and its commit hooks, and count the rows that they read."""
    with transaction.atomic():
        ((before,),) = fetch_all(READ_ROWS, None, "default")
        work()
        while connection.run_on_commit:
            connection.run_on_commit.pop(0)[1]()
        ((after,),) = fetch_all(READ_ROWS, None, "default")
    return int(after - before)


def finish_jobs(worker: SteppedWorker, count: int, finish: Callable[[object], None]) -> int:
    """Claim and finish jobs until none is ready, `count` at a time, and return the rows read."""
    rows = 0
    while True:
        rows += count_read_rows(lambda: worker.dispatch(count)) + count_read_rows(worker.handle_results)
        if not (worker.running or worker.has_pending_checks or Job.objects.claimable()[:1]):
            return rows
        for job in worker.running:
            rows += count_read_rows(lambda job=job: finish(job))


def succeed(job) -> None:
    job.end(AttemptOutcome.done(job.lease))


def fail(job) -> None:
    job.end(build_outcome(job.lease, "fail"))


def enqueue_fan_out(size: int) -> int:
    first_id = chain(STEP, group([STEP] * size)).enqueue(on_failure=STEP).ids[0]
    execute(f"ANALYZE {TABLES}")
    return first_id


def fail_before_group(size: int) -> int:
    enqueue_fan_out(size)
    rows = finish_jobs(SteppedWorker("worker"), 1, fail)
    assert Job.objects.filter(state="cancelled").count() == size
    return rows


def cancel_and_retry_before_group(size: int) -> int:
    first_id = enqueue_fan_out(size)
    rows = count_read_rows(lambda: operations.cancel(first_id))
    assert Job.objects.filter(state="cancelled").count() == size + 1
    execute(f"ANALYZE {TABLES}")
    rows += count_read_rows(lambda: operations.retry(first_id))
    assert Job.objects.unfinished().count() == size + 2
    return rows


def fail_first_of_chain(size: int) -> int:
    chain(*[STEP] * size).then(STEP, run_anyway=True).enqueue()
    execute(f"ANALYZE {TABLES}")
    rows = finish_jobs(SteppedWorker("worker"), 1, fail)
    assert not Job.objects.unfinished().exists()
    return rows


def recover_chain_after_crash(size: int) -> int:
    Job.objects.filter(pk=chain(*[STEP] * size).enqueue().ids[0]).update(state="failed")
    execute(f"ANALYZE {TABLES}")
    rows = count_read_rows(workflows.StuckWorkflowScanner(using="default", page_size=10).run_once)
    assert not Job.objects.unfinished().exists()
    return rows


def finish_group(size: int, order: Callable[[list[int]], list[int]], finish: Callable = succeed) -> int:
    *ids, last_id = group([STEP] * size).then(STEP, run_anyway=True).enqueue().ids
    ids = order(ids)
    for priority in range(100):  # Higher priorities run first.
        Job.objects.filter(pk__in=ids[priority * size // 100 : (priority + 1) * size // 100]).update(
            priority=-priority
        )
    execute(f"ANALYZE {TABLES}")
    rows = finish_jobs(SteppedWorker("worker"), 20, finish)
    assert Job.objects.get(pk=last_id).generation == 1
    return rows


def finish_newer_half_first(size: int) -> int:
    return finish_group(size, lambda ids: ids[size // 2 :] + ids[: size // 2])


def fail_in_reverse(size: int) -> int:
    return finish_group(size, lambda ids: ids[::-1], fail)


def finish_middle_last(size: int) -> int:
    return finish_group(size, lambda ids: ids[-size // 3 :] + ids[: -size // 3])


def finish_behind_cancelled_step(size: int) -> int:
    # The IDs seed the random choice in `policies.run_anyway`, so they must not depend on the earlier tests.
    execute(f"SELECT setval(pg_get_serial_sequence('django_pgqueue_job', 'id'), {size * 10_000})")
    first_id, *_, last_id = group([STEP] * size).then(STEP).then(STEP, run_anyway=True).enqueue().ids
    execute(f"ANALYZE {TABLES}")
    rows = count_read_rows(lambda: operations.cancel(first_id)) + finish_jobs(
        SteppedWorker("worker"), 20, succeed
    )
    assert Job.objects.get(pk=last_id).generation == 1
    return rows


def crawl(size: int) -> int:
    """Let pages return further pages, with statistics from halfway. Most of the later pages are leaves."""
    chain(STEP).then(STEP).enqueue(on_failure=STEP)
    count = visits = 0

    def visit(job) -> None:
        nonlocal count, visits
        visits += 1
        if count < size and visits % 30 == 1:
            count += 50
            get_queue_backend("default").enqueue_in_place_of(job.lease, group([STEP] * 50), using="default")
            if count == size // 100 * 50:
                execute(f"ANALYZE {TABLES}")
        succeed(job)

    rows = finish_jobs(SteppedWorker("worker"), 20, visit)
    assert count == size and not Job.objects.unfinished().exists()
    return rows


@pytest.mark.parametrize(
    ("case", "max_rows_per_job"),
    [
        (fail_before_group, 40),
        (cancel_and_retry_before_group, 80),
        (fail_first_of_chain, 25),
        (recover_chain_after_crash, 20),
        (finish_newer_half_first, 30),
        (fail_in_reverse, 30),
        (finish_middle_last, 30),
        (finish_behind_cancelled_step, 80),
        (crawl, 60),
    ],
)
def test_ten_times_the_size_costs_at_most_twice_as_much_per_job(case, max_rows_per_job: int) -> None:
    costs = []
    for size in (SIZE, SIZE * 10):
        execute(f"TRUNCATE {TABLES} CASCADE")
        costs.append(case(size) / size)
    assert costs[1] <= min(2 * costs[0], max_rows_per_job), costs
