"""Reconstruct the stages of a job's workflow and their progress, for the admin's job page.

A workflow has no row of its own. However, each job depends on every job of the previous stage, so following
one dependency per stage in both directions visits all stages.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from ..constants import State
from ..db.sql import fetch_all

# The number of stages that are read before the job's own stage, and the number read after it.
MAX_ADJACENT_STAGES = 10
MAX_COUNTED_JOBS_PER_STAGE = 2_000


@dataclass(slots=True, kw_only=True)
class StageProgress:
    """The progress of a workflow stage, which is a single job or a group of parallel jobs.

    Attributes:
        is_current: Whether the stage contains the job that is being viewed.
        total: The number of jobs, including deleted ones, up to MAX_COUNTED_JOBS_PER_STAGE.
        tasks: The function names of the jobs' tasks.
        counts: The number of jobs in each state.
        example_job_ids: The ID of one job in each state.
    """

    is_current: bool
    total: int
    tasks: list[str] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    example_job_ids: dict[str, int] = field(default_factory=dict)

    @property
    def done_job_count(self) -> int:
        """The number of the stage's jobs that have succeeded."""
        return self.counts[State.DONE]

    @property
    def deleted_job_count(self) -> int:
        """The number of the stage's jobs that have been pruned or deleted."""
        return self.total - self.counts.total()

    @property
    def is_job_count_capped(self) -> bool:
        """Whether counting stopped at its limit, so this workflow stage may have more jobs than `total`."""
        return self.total >= MAX_COUNTED_JOBS_PER_STAGE


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkflowProgress:
    """The progress of the workflow that a job belongs to, as a list of stages in execution order.

    In a long workflow, only the stages nearest to the job are listed. `has_earlier_stages` and
    `has_later_stages` say whether any were left out.
    """

    stages: list[StageProgress]
    has_earlier_stages: bool
    has_later_stages: bool


# `path` has one job per stage. A stage's members are the prerequisites of the next job on the path or, for the
# last stage, the dependents of the previous job. Reads both primary keys and pgqueue_prereq_depends_on, and
# takes no row locks.
COUNT_JOBS_BY_STAGE = """
    WITH RECURSIVE earlier (stage, id) AS (
        SELECT 0, %(job_id)s::bigint
        UNION ALL
        SELECT stage - 1, (SELECT depends_on_id FROM django_pgqueue_prerequisite
                           WHERE job_id = earlier.id ORDER BY position DESC LIMIT 1)
        FROM earlier WHERE id IS NOT NULL AND -stage < %(depth)s
    ), later (stage, id) AS (
        SELECT 0, %(job_id)s::bigint
        UNION ALL
        SELECT stage + 1, (SELECT job_id FROM django_pgqueue_prerequisite
                           WHERE depends_on_id = later.id ORDER BY job_id LIMIT 1)
        FROM later WHERE id IS NOT NULL AND stage < %(depth)s
    ), path AS (
        SELECT stage, lag(id) OVER (ORDER BY stage) AS previous_id, lead(id) OVER (ORDER BY stage) AS next_id
        FROM (TABLE earlier UNION TABLE later) AS jobs WHERE id IS NOT NULL
    ), members AS MATERIALIZED (
        SELECT stage, ARRAY(
            (SELECT depends_on_id FROM django_pgqueue_prerequisite
             WHERE job_id = next_id ORDER BY position LIMIT %(max_jobs)s)
            UNION
            (SELECT job_id FROM django_pgqueue_prerequisite
             WHERE next_id IS NULL AND depends_on_id = previous_id ORDER BY job_id LIMIT %(max_jobs)s)
        ) AS ids FROM path
    )
    SELECT stage, cardinality(ids), jobs.* FROM members LEFT JOIN LATERAL (
        SELECT task, state, count(*), min(id) AS first_id FROM django_pgqueue_job
        WHERE id = ANY (ids) GROUP BY task, state
    ) AS jobs ON true
    WHERE cardinality(ids) > 0 ORDER BY stage, first_id
"""


def get_workflow_progress(job_id: int, *, using: str) -> WorkflowProgress:
    """Return the stages of a job's workflow, using one query. A job without dependencies has no stages."""
    depth = MAX_ADJACENT_STAGES + 1  # The extra stage shows whether the workflow continues.
    params = {"job_id": job_id, "depth": depth, "max_jobs": MAX_COUNTED_JOBS_PER_STAGE}
    rows = fetch_all(COUNT_JOBS_BY_STAGE, params, using)
    stages: dict[int, StageProgress] = {}
    for offset, total, task, state, count, first_id in rows:
        stage = stages.setdefault(offset, StageProgress(is_current=offset == 0, total=total))
        if state is not None:
            stage.counts[state] += count
            stage.example_job_ids.setdefault(state, first_id)
            if (name := task.rpartition(".")[2]) not in stage.tasks:
                stage.tasks.append(name)
    return WorkflowProgress(
        stages=[stage for offset, stage in stages.items() if abs(offset) < depth],
        has_earlier_stages=-depth in stages,
        has_later_stages=depth in stages,
    )
