"""A scan of the pruner costs the same for each job, whatever the size of the workflows and the statistics."""

import pytest
from django.db import connection

from django_pgqueue.constants import SETTLE_TASK
from django_pgqueue.models import Job
from django_pgqueue.models.prerequisite import RETURNED_BY_POSITION
from tests.integration.plans.explain import explain_all
from tests.support.pruning import build_job_pruner, prune_until_done

pytestmark = [pytest.mark.slow, pytest.mark.compat, pytest.mark.django_db(transaction=True)]

# For job number n of `size`: the first job of its workflow, the job before it, and the position of that dependency.
SHAPES = {
    "chain": ("1", "n - 1", 0),
    "group after one step": ("1", "1", 0),
    "interleaved chains": ("(n - 1) % 20 + 1", "n - 20", 0),
    "small chains beside a large one": (
        "CASE WHEN n > size / 2 THEN size / 2 + 1 ELSE n - (n - 1) % 5 END",
        "n - 1",
        0,
    ),
    "loop": ("1", "n - 1", RETURNED_BY_POSITION),
}
FILL = """
    TRUNCATE django_pgqueue_job, django_pgqueue_prerequisite CASCADE; {before}
    WITH job AS (
        SELECT n, {first} AS first, {previous} AS previous
        FROM (VALUES ({size})) AS s (size), generate_series(1, size) AS n
    ), jobs AS (
        INSERT INTO django_pgqueue_job (id, task, state, enqueued_at, finished_at, workflow_id, has_dependents)
        SELECT n, 't', 'done', '2000-01-01Z', '2000-01-01Z', NULLIF(first, n), true FROM job
    ), settle AS (
        INSERT INTO django_pgqueue_job (id, task, state, finished_at, workflow_id)
        SELECT {size} + first, '{settle}', {end}, first FROM job WHERE n = first
    )
    INSERT INTO django_pgqueue_prerequisite (job_id, depends_on_id, position, allow_failure)
    SELECT n, previous, {position}, NULL FROM job WHERE n <> first
    UNION ALL SELECT {size} + first, n, -n, true FROM job; {after}
"""
ANALYZE = "ANALYZE django_pgqueue_job, django_pgqueue_prerequisite;"


def count_buffers_per_job(shape: str, size: int, is_due: bool, when: str) -> float:
    first, previous, position = SHAPES[shape]
    end = "'done', '2000-01-01Z'" if is_due else "'scheduled', NULL"
    statistics = {"before": "", "after": "", when: ANALYZE}
    connection.cursor().execute(
        FILL.format(
            first=first,
            previous=previous,
            position=position,
            size=size,
            settle=SETTLE_TASK if is_due else "t",
            end=end,
            **statistics,
        )
    )

    def scan() -> None:
        deleted = prune_until_done(build_job_pruner(page=100))
        assert not Job.objects.exists() if is_due else deleted == (size - 1 if shape == "loop" else 0)

    plans = explain_all(scan, using="default")
    return sum(plan.buffers for _, plan in plans) / size


@pytest.mark.parametrize("when", ["before", "after"], ids="analyzed {}".format)
@pytest.mark.parametrize("is_due", [False, True], ids=["waiting", "due"])
@pytest.mark.parametrize("shape", SHAPES)
def test_cost_of_pruning_is_linear(shape: str, is_due: bool, when: str, monkeypatch) -> None:
    monkeypatch.setattr("django_pgqueue.maintenance.prune.MAX_GROWN_WORKFLOW_JOBS", 100)
    small, large = (count_buffers_per_job(shape, size, is_due, when) for size in (400, 4000))
    assert large <= 2 * small
    assert large <= (25 if is_due or shape == "loop" else 4)
