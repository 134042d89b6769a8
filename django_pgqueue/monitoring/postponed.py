"""Find the tasks whose jobs are postponed because workers have no matching task, for `monitoring.overview`."""

from dataclasses import dataclass
from datetime import timedelta

from django.db.models import DurationField, ExpressionWrapper, F, OuterRef, Subquery
from django.db.models.expressions import RawSQL
from django.db.models.functions import Now

from ..constants import State
from ..models import Job, Worker
from ..models.event import select_postponement
from ..models.querysets import Negated
from .failures import MAX_SCANNED_ROWS

# The oldest and the newest waiting job of each task and queue that has had an UNKNOWN_TASK event, among the jobs of
# the newest events and the first scheduled jobs. Workers keep postponing a few jobs of an unknown task for a short
# time, so those are near the start of pgqueue_job_scheduled even if the others were set aside long ago.
SAMPLED_JOB_IDS = f"""
    SELECT unnest(ARRAY[min(j.id), max(j.id)]) FROM django_pgqueue_job AS j
    WHERE j.state IN ('scheduled', 'blocked', 'ready') AND j.id = ANY (ARRAY(
        SELECT job_id FROM (SELECT job_id, kind FROM django_pgqueue_event ORDER BY id DESC LIMIT {MAX_SCANNED_ROWS})
            AS newest WHERE kind = 'unknown_task'
        UNION ALL
        SELECT job_id FROM django_pgqueue_event WHERE kind = 'unknown_task' AND job_id = ANY (ARRAY(
            SELECT id FROM django_pgqueue_job WHERE state = 'scheduled'
            ORDER BY run_after, id LIMIT {MAX_SCANNED_ROWS}))))
    GROUP BY j.task, j.queue
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class PostponedTask:
    """A task whose jobs in one queue wait for a worker with matching code.

    Attributes:
        job_id: One of the jobs.
        age: How long that job has been postponed.
        is_in_front: Whether a worker cannot import the task, and the queue's next ready job has it too.
    """

    task: str
    queue: str
    job_id: int
    age: timedelta
    is_in_front: bool


def fetch_postponed_tasks(*, using: str) -> list[PostponedTask]:
    """Return the tasks with postponed jobs, longest wait first. This reads a bounded number of rows."""
    age = ExpressionWrapper(Now() - F("created_at"), output_field=DurationField())
    ready = Job.objects.filter(state=State.READY, queue=OuterRef("queue")).order_by(Negated("priority"), "pk")
    rows = (
        Job.objects.using(using)
        .filter(pk__in=RawSQL(SAMPLED_JOB_IDS, []))
        .values_list("task", "queue", "pk")
        .annotate(age=select_postponement(age), next_task=Subquery(ready.values("task")[:1]))
    )
    listed = Worker.objects.using(using).exclude(unknown_tasks=[]).values_list("unknown_tasks", flat=True)
    unimportable = {task for tasks in listed for task in tasks} if rows else set()
    found: dict[tuple[str, str], PostponedTask] = {}
    for task, queue, job_id, waited, next_task in sorted(rows):
        if waited is not None and (task, queue) not in found:
            found[task, queue] = PostponedTask(
                task=task,
                queue=queue,
                job_id=job_id,
                age=waited,
                is_in_front=next_task == task and task in unimportable,
            )
    return sorted(found.values(), key=lambda item: item.age, reverse=True)
