"""`ImmediateBackend`, which runs jobs in the process that enqueues them, using `testing.memory`.

Like `PgQueueBackend`, it imports models only when they are used.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import cached_property
from typing import TYPE_CHECKING, Any

from django.core.checks import CheckMessage

from ..backend import PgQueueBackend
from ..checks import check_settings
from ..compat import Task, TaskResult
from ..conf import Options

if TYPE_CHECKING:
    from ..jobs.bulk import Many
    from ..jobs.enqueue import Enqueued, Request
    from ..jobs.results import WorkflowResults
    from ..policies.workflows import Link
    from ..tasks.workflows import Workflow


class ImmediateBackend(PgQueueBackend):
    """Runs a job in `enqueue` itself, with all its attempts, on the caller's thread and connections.

    Takes the OPTIONS of PgQueueBackend, and refuses what that one refuses. Needs no worker, no table and no PostgreSQL.
    """

    has_workers = False

    @cached_property
    def _options(self) -> Options:
        """The options, without the time for which a worker leaves an unknown task to others: there are none."""
        return replace(self.conf, unknown_task_grace=timedelta(0))

    def enqueue(  # type: ignore[override]  # of any task
        self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> TaskResult:
        """Run a job and return its result, as it is after the last attempt. Whatever the task raises is in there.

        Inside a running job it has its turn after that one, and the result is one that waits. Raises as
        PgQueueBackend does.
        """
        from ..jobs.results import standing  # imports models
        from .memory import collect_and_run_jobs  # imports models

        with collect_and_run_jobs():
            result = super().enqueue(task, args, kwargs)
        latest = self.get_result(result.id)
        return standing(latest) if getattr(result, "existing", False) else latest

    def enqueue_many(self, task: Task, calls: Iterable[Any]) -> Sequence[TaskResult]:
        """Run a job for each call, once all of them are known to be valid; return the results in order."""
        from .memory import collect_and_run_jobs  # imports models

        with collect_and_run_jobs():
            return super().enqueue_many(task, calls)

    def enqueue_workflow(self, workflow: Workflow) -> WorkflowResults:
        """Run the jobs of a flow in order, once all of them are known to be valid: see `Workflow.enqueue`."""
        from .memory import collect_and_run_jobs  # imports models

        with collect_and_run_jobs():
            return super().enqueue_workflow(workflow)

    def _insert(self, request: Request) -> Enqueued:
        from .memory import collect_and_run_jobs  # imports models

        with collect_and_run_jobs() as queue:
            return queue.insert(request, options=self._options, using=self.database)

    def _insert_many(self, request: Request, payloads: Iterable[str]) -> Sequence[int]:
        return array("q", [self._insert(request._replace(payload=payload)).job_id for payload in [*payloads]])

    def _insert_each(self, requests: Iterable[Request]) -> Many:
        from ..jobs.bulk import Many  # imports models

        jobs = [self._insert(request) for request in [*requests]]
        return Many(array("q", [job.job_id for job in jobs]), bytearray(job.existing for job in jobs))

    def _insert_workflow(self, stages: Sequence[Link]) -> Many:
        from ..policies.workflows import (
            check_links,  # imports models
            joints,  # imports models
        )
        from .memory import (
            JOBS,  # imports models
            MemoryPrerequisites,
        )

        check_links(stages)
        inserted = self._insert_each(request for stage in stages for request in stage.requests)
        for dependencies in joints(stages):
            prerequisite_jobs = [job for index in dependencies.needs if (job := JOBS.get(inserted.ids[index]))]
            prerequisites = MemoryPrerequisites(prerequisite_jobs, dependencies.allow_failure, dependencies.has_results)
            for index in dependencies.places:
                if not inserted.existing[index] and (job := JOBS.get(inserted.ids[index])):
                    job.prerequisites = prerequisites
        return inserted

    def _find_job(self, job_id: int) -> tuple[Any, ...] | None:
        from .memory import (
            JOBS,  # imports models
            MemoryResult,  # imports models
        )

        job = JOBS.get(job_id)
        return None if job is None else (job, job.failures, MemoryResult)

    def check(self, **kwargs: Any) -> list[CheckMessage]:
        """Return the problems of the settings, but for those of tables and their database."""
        return check_settings(self.alias)
