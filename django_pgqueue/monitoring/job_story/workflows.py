"""List workflows, count their jobs, find their `on_failure` steps, and reconstruct the stages around a job.

A job's stage is the one after its latest prerequisite, which holds for any graph. That needs every dependency, so a
workflow that is too large to read is described by task instead.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from graphlib import TopologicalSorter
from itertools import batched
from typing import NamedTuple

from django.db.models import BigIntegerField, Count, Min, Q, TextChoices, TextField
from django.db.models.expressions import RawSQL
from django.utils.translation import gettext_lazy, gettext_noop, ngettext_lazy

from ...constants import (
    FINISHED_STATES,
    PARENT_JOB_HEADER,
    SETTLE_TASK,
    UNFINISHED_STATES,
    State,
)
from ...db.sql import AWAITED_STATE, fetch_all, select_ids
from ...models import Job
from ...models.prerequisite import IS_PRUNED_SQL
from ...models.querysets import STATE_FOR_WAITERS, UNDONE_WORKFLOW_SQL, match_indexed_header
from ...policies.dependents import find_waiting_later_steps
from ...text.formatting import format_number
from ..counts import MAX_COUNT, STATE_INDEXES

# The number of stages that are read before the job's own stage, and the number read after it.
MAX_ADJACENT_STAGES = 10
# The most jobs and dependencies, taken together, that one page reads.
MAX_GRAPH_SIZE = 15_000
# The most jobs that a list reads of each workflow.
MAX_SUMMARIZED_JOBS = 10_000


def count_workflow_jobs(workflow_id: int, using: str) -> Counter[str]:
    """Count a workflow's jobs by state, with one query."""
    states = Job.objects.using(using).in_workflow(workflow_id).values_list(STATE_FOR_WAITERS)
    return Counter(dict(states.annotate(Count("pk"))))


class CompensationState(TextChoices):
    """The states of an `on_failure` step that has no job, or has lost some of its returned steps."""

    PENDING = "pending", gettext_lazy("pending")
    UNNEEDED = "unneeded", gettext_lazy("not needed")
    STOPPED = "stopped", gettext_lazy("not enqueued")  # The settling job has failed or was cancelled.
    DELETED = "deleted", gettext_lazy("deleted")


class Compensation(NamedTuple):
    """A workflow's `on_failure` step, whose state includes the steps that it has returned.

    Without a job, it has a `CompensationState` and the settling job's ID. `example_id` is a job that has the state.
    """

    job_id: int
    state: str
    task: str
    example_id: int


# The retry refusal of an `on_failure` step, which is the only record that one of its returned steps will never succeed.
LOST_STEPS = gettext_noop("A step that the job returned was deleted, so the workflow was not fully undone.")
# A compensation has the first of these states that any of its jobs has.
_STATE_PRECEDENCE = ("failed", "running", "ready", "scheduled", "blocked", "cancelled", "done")
# The task of a settling job's step. The argument is JSON text, which may not be valid as jsonb.
_STEP_TASK = RawSQL("""substring(payload -> 'args' ->> 0, '^."task": "([^"]+)"')""", [], TextField())


def find_compensations(condition: Q, using: str) -> dict[int, Compensation]:
    """Return the `on_failure` steps of the settling jobs that match `condition`, by workflow ID."""
    jobs = Job.objects.using(using)
    settling = jobs.filter(condition, task=SETTLE_TASK)
    # A settling job stores a refusal in the transaction that enqueues the step, and only then.
    rows = list(settling.values_list("workflow_id", "pk", "state", _STEP_TASK, "payload__retry_refusal"))
    steps = {}
    if parents := [match_indexed_header(PARENT_JOB_HEADER, pk) for _, pk, *_, refusal in rows if refusal]:
        children = jobs.filter(Q(*parents, _connector=Q.OR))
        # The oldest child is the step, because the step can pass its headers on to other jobs.
        columns = children.values_list(
            "pk", "task", f"headers__{PARENT_JOB_HEADER}", "payload__retry_refusal"
        )
        oldest = {pk: rest for pk, *rest in sorted(columns, reverse=True)}
        counts = fetch_all(SUMMARIZE_WORKFLOWS, {"ids": list(oldest), "most": None}, using)
        found = {(pk, state): job_id for pk, state, _count, job_id in counts}
        for pk, (task, parent, refusal) in oldest.items():
            if state := next((each for each in _STATE_PRECEDENCE if (pk, each) in found), None):
                shown = CompensationState.DELETED if state == State.DONE and refusal == LOST_STEPS else state
                steps[parent] = Compensation(pk, shown, task, found[pk, state])
    result = {}
    for workflow_id, pk, state, task, refusal in rows:
        if state == State.DONE:
            shown = CompensationState.DELETED if refusal else CompensationState.UNNEEDED
        else:
            shown = CompensationState.PENDING if state in UNFINISHED_STATES else CompensationState.STOPPED
        result[workflow_id] = steps.get(pk) or Compensation(pk, shown, task or "", pk)
    return result


def find_compensation(workflow_id: int, using: str) -> Compensation | None:
    """Return a workflow's `on_failure` step, if it has one."""
    return find_compensations(Q(workflow_id=workflow_id), using).get(workflow_id)


_UNDONE_ID = UNDONE_WORKFLOW_SQL.format("django_pgqueue_job")
_UNDONE_WORKFLOW = RawSQL(_UNDONE_ID, [], BigIntegerField())


def find_undone_workflow(job_id: int, using: str) -> int | None:
    """Return the ID of the workflow whose failure has enqueued this job, if any."""
    return Job.objects.using(using).filter(pk=job_id).values_list(_UNDONE_WORKFLOW, flat=True).first()


_STARTS_STEPS = ngettext_lazy(
    "This starts the on_failure step of %(count)s workflow, which ends Retry for all its jobs.",
    "This starts the on_failure steps of %(count)s workflows, which ends Retry for all their jobs.",
    "number",
)
_REMOVES_STEPS = ngettext_lazy(
    "This removes the on_failure step of %(count)s workflow, so its work will not be undone.",
    "This removes the on_failure steps of %(count)s workflows, so their work will not be undone.",
    "number",
)
_STOPS_STEPS = ngettext_lazy(
    "This stops the on_failure step of %(count)s workflow, so its work will not be fully undone.",
    "This stops the on_failure steps of %(count)s workflows, so their work will not be fully undone.",
    "number",
)


def describe_compensation_changes(ids: Iterable[int], *, delete: bool = False, using: str) -> list[str]:
    """Return warnings about the `on_failure` steps that cancelling or deleting these jobs starts, stops or removes."""
    jobs = Job.objects.using(using).annotate(undone_id=_UNDONE_WORKFLOW)
    involved = jobs.filter(Q(has_dependents=True) | Q(workflow_id__isnull=False) | Q(undone_id__isnull=False))
    ended = involved.exclude(state__in=(State.RUNNING, State.DONE) if delete else FINISHED_STATES)
    failing, removed = set(), set()
    for page in map(list, batched(ids, 10_000, strict=False)):
        if delete:  # Deleting a done job fails its workflow only if a later step still needs that job.
            done = involved.filter(pk__in=select_ids(page), state=State.DONE)
            page.extend(find_waiting_later_steps(done.values_list("pk", flat=True), using=using))
        rows = ended.filter(pk__in=select_ids(page)).values_list("pk", "workflow_id", "task", "undone_id")
        for pk, workflow_id, task, undone_id in rows:
            if not (undone_id or task == SETTLE_TASK):
                failing.add(workflow_id or pk)
            elif delete:
                removed.add(undone_id or workflow_id)
    pending = jobs.unfinished().filter(task=SETTLE_TASK, workflow_id__in=select_ids(failing - removed))
    # The steps that an on_failure step returns form a workflow, of which that step is the first job.
    stopped = jobs.filter(pk__in=select_ids(failing), undone_id__isnull=False)
    counts = [(_STARTS_STEPS, pending.count()), (_STOPS_STEPS, stopped.count())] if failing else []
    counts.append((_REMOVES_STEPS, len(removed)))
    return [text % {"number": n, "count": format_number(n)} for text, n in counts if n]


# One search of pgqueue_job_workflow for each workflow, newest first. Takes no locks, like the next statements.
NEWEST_WORKFLOWS = """
    WITH RECURSIVE found (id) AS (
        SELECT %s::bigint UNION ALL
        SELECT (SELECT max(workflow_id) FROM django_pgqueue_job WHERE workflow_id < found.id)
        FROM found WHERE id IS NOT NULL)
    SELECT id FROM found WHERE id IS NOT NULL OFFSET 1 LIMIT %s
"""
# The jobs of the workflow `w`, except its first. With `=`, the planner would expect a workflow of average size, and
# might scan the table.
_LATER_JOBS = "FROM django_pgqueue_job WHERE workflow_id BETWEEN w.id AND w.id ORDER BY workflow_id"
# The newest workflows among the candidates, which include the IDs of lone jobs. The first job of a candidate's own
# workflow, found by primary key, may be the on_failure step of another.
NEWEST_WORKFLOWS_AMONG = f"""
    WITH c (id, own_id) AS MATERIALIZED (SELECT DISTINCT * FROM ({{candidates}}) AS jobs)
    SELECT id FROM (
        SELECT id FROM (
            SELECT id FROM c UNION
            SELECT (SELECT {_UNDONE_ID} FROM django_pgqueue_job WHERE id = c.own_id) FROM c WHERE own_id IS NOT NULL
        ) AS ids WHERE id < %s ORDER BY id DESC OFFSET 0) AS w
    WHERE (SELECT true {_LATER_JOBS} LIMIT 1) ORDER BY id DESC LIMIT %s
"""


def find_workflow_ids(states: Collection[str], *, before: int, limit: int, using: str) -> list[int]:
    """Return the IDs of the newest workflows below `before`.

    With `states`, a workflow must have a job, or a job of its compensation, in one of them. Only MAX_COUNT jobs of
    each state's index are read.
    """
    if not states:
        return [pk for (pk,) in fetch_all(NEWEST_WORKFLOWS, [before, limit], using)]
    jobs = Job.objects.using(using).values_list(
        RawSQL(f"COALESCE(workflow_id, {_UNDONE_ID}, id)", []), "workflow_id"
    )
    first, *others = (
        jobs.filter(condition).order_by(*order).reverse()[:MAX_COUNT]
        for state, condition, order in STATE_INDEXES
        if state in states
    )
    sql, params = first.union(*others, all=True).query.get_compiler(using).as_sql()
    statement = NEWEST_WORKFLOWS_AMONG.format(candidates=sql)
    return [pk for (pk,) in fetch_all(statement, [*params, before, limit], using)]


@dataclass(slots=True)
class WorkflowSummary:
    """A workflow in a list. If `is_partial`, its counts are lower bounds, and its compensation may be missing."""

    id: int
    first_job_id: int
    counts: Counter[str] = field(default_factory=Counter)
    is_partial: bool = False
    compensation: Compensation | None = None


# Count each workflow's jobs by state. The settling job has no state. Uses pgqueue_job_workflow and the primary key. As
# a subquery, the limit is unknown to the planner, which then prefers the index's order to a sort.
_SUMMARY_COLUMNS = f"id, CASE WHEN task <> '{SETTLE_TASK}' THEN {AWAITED_STATE} END AS state"
SUMMARIZE_WORKFLOWS = f"""
    SELECT w.id, j.state, count(*), min(j.id) FROM unnest(%(ids)s::bigint[]) AS w (id) CROSS JOIN LATERAL (
        SELECT {_SUMMARY_COLUMNS} FROM django_pgqueue_job WHERE id = w.id
        UNION ALL (SELECT {_SUMMARY_COLUMNS} {_LATER_JOBS} LIMIT (SELECT %(most)s::int))) AS j
    WHERE NOT {IS_PRUNED_SQL.format("w.id")} GROUP BY 1, 2 ORDER BY 1 DESC, 4
"""


def summarize_workflows(ids: list[int], using: str) -> list[WorkflowSummary]:
    """Return a summary of each of these workflows that still has jobs, newest first."""
    rows = fetch_all(SUMMARIZE_WORKFLOWS, {"ids": ids, "most": MAX_SUMMARIZED_JOBS}, using)
    steps = find_compensations(Q(pk__in=[job_id for _, state, _, job_id in rows if state is None]), using)
    summaries: dict[int, WorkflowSummary] = {}
    for pk, state, count, job_id in rows:
        summary = summaries.setdefault(pk, WorkflowSummary(pk, job_id, compensation=steps.get(pk)))
        summary.counts.update({state: count} if state else {})
        summary.is_partial = summary.counts.total() + (pk in steps) >= MAX_SUMMARIZED_JOBS
    return list(summaries.values())


@dataclass(slots=True, kw_only=True)
class StageProgress:
    """The progress of a workflow stage, which is a single job or a group of parallel jobs.

    Attributes:
        is_current: Whether the stage contains the job that is being viewed.
        total: The number of jobs, including deleted ones.
        tasks: The function names of the jobs' tasks.
        counts: The number of jobs in each state.
        example_job_ids: The ID of one job in each state.
    """

    is_current: bool = False
    total: int = 0
    tasks: list[str] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    example_job_ids: dict[str, int] = field(default_factory=dict)

    @property
    def done_job_count(self) -> int:
        """The number of the stage's jobs that have succeeded."""
        return self.counts[State.DONE]

    @property
    def deleted_job_count(self) -> int:
        """The number of the stage's jobs that no longer exist."""
        return self.total - self.counts.total()

    def add_jobs(self, task: str | None, state: str | None, count: int, example_id: int) -> None:
        """Add jobs to this stage. `task` and `state` are None for deleted jobs, and `task` is empty for hidden ones."""
        self.total += count
        if task is not None and state is not None:
            self.counts[state] += count
            self.example_job_ids.setdefault(state, example_id)
            if task and (name := task.rpartition(".")[2]) not in self.tasks:
                self.tasks.append(name)


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkflowProgress:
    """The progress of the workflow that a job belongs to, as a list of stages in execution order.

    In a long workflow, only the stages nearest to the job are listed. `has_earlier_stages` and
    `has_later_stages` say whether any were left out. With `is_by_task`, each stage has the jobs of one task instead.
    """

    stages: list[StageProgress]
    has_earlier_stages: bool
    has_later_stages: bool
    is_by_task: bool


_DEPENDENTS = "SELECT job_id FROM django_pgqueue_prerequisite WHERE depends_on_id = found.id ORDER BY job_id"
_PREREQUISITES = (
    "SELECT depends_on_id FROM django_pgqueue_prerequisite WHERE job_id = found.id ORDER BY position"
)
# The jobs that dependencies connect with a job, or no rows if the graph is too large. The search finds a job as a row
# without `need`, and a dependency as a row with it, so that the LIMIT bounds the work for both. A deleted job has no
# task. Reads both primary keys and pgqueue_prereq_depends_on, and takes no row locks.
CONNECTED_JOBS = f"""
    WITH RECURSIVE found (id, need) AS (
        SELECT %(job_id)s::bigint, NULL::bigint
        UNION
        SELECT next.* FROM found CROSS JOIN LATERAL (
            SELECT found.id, unnest(ARRAY({_PREREQUISITES} LIMIT %(most)s)) WHERE found.need IS NULL
            UNION ALL SELECT unnest(ARRAY({_DEPENDENTS} LIMIT %(most)s)), found.id WHERE found.need IS NULL
            UNION ALL SELECT unnest(ARRAY[found.id, found.need]), NULL WHERE found.need IS NOT NULL) AS next
    ), graph AS MATERIALIZED (SELECT * FROM found LIMIT %(most)s + 1)
    SELECT id, needs, job.task, job.state FROM (
        SELECT id, array_remove(array_agg(need), NULL) AS needs FROM graph
        WHERE (SELECT count(*) FROM graph) <= %(most)s GROUP BY id
    ) AS members LEFT JOIN LATERAL (
        SELECT task, {AWAITED_STATE} AS state FROM django_pgqueue_job AS j WHERE j.id = members.id LIMIT 1
    ) AS job ON true
    ORDER BY id
"""


def _assign_stages(needs: dict[int, list[int]], deleted: set[int]) -> dict[int, int]:
    """Put each job in the stage after its latest prerequisite."""
    order = list(TopologicalSorter(needs).static_order())
    stages: dict[int, int] = {}
    unanchored: set[int] = set()  # A deleted job has lost its prerequisites, and so its place.
    for job_id in order:
        stages[job_id] = max((stages[need] + 1 for need in needs[job_id]), default=0)
        if unanchored.issuperset(needs[job_id]) and (needs[job_id] or job_id in deleted):
            unanchored.add(job_id)
    latest: dict[int, int] = {}
    for job_id in reversed(order):  # Such a branch is aligned by its end.
        if job_id in unanchored:
            stages[job_id] = latest.get(job_id, stages[job_id])
        for need in needs[job_id]:
            latest[need] = min(latest.get(need, stages[job_id]), stages[job_id] - 1)
    return stages


def _count_jobs_by_stage(job_id: int, visible: Q | None, using: str) -> list[StageProgress] | None:
    """Return the stages of the jobs that are connected with a job, or None if there are too many."""
    rows = fetch_all(CONNECTED_JOBS, {"job_id": job_id, "most": MAX_GRAPH_SIZE}, using)
    if not rows:
        return None
    numbers = _assign_stages(
        {pk: needs for pk, needs, _, _ in rows}, {pk for pk, _, task, _ in rows if task is None}
    )
    stages: dict[int, StageProgress] = defaultdict(StageProgress)
    jobs = Job.objects.using(using).filter(pk__in=select_ids(numbers))
    hidden = set(jobs.exclude(visible).values_list("pk", flat=True)) if visible else ()
    for pk, _, task, state in rows:
        if task != SETTLE_TASK:
            stages[numbers[pk]].add_jobs("" if pk in hidden else task, state, 1, pk)
            stages[numbers[pk]].is_current |= pk == job_id
    return [stages[number] for number in sorted(stages)]


def _count_jobs_by_task(job_id: int, visible: Q | None, using: str) -> list[StageProgress]:
    """Return a stage for each task of a job's workflow, in the order of their first jobs."""
    job = Job.objects.using(using).filter(pk=job_id).values_list("task", "workflow_id")
    own_task, workflow_id = job.first() or (None, None)
    groups = (
        Job.objects.using(using).in_workflow(workflow_id or job_id).values_list("task", STATE_FOR_WAITERS)
    )
    stages: dict[str, StageProgress] = {}
    groups = groups.annotate(Count("pk"), shown=Count("pk", filter=visible or None), first_id=Min("pk"))
    for task, state, count, shown, first_id in groups.order_by("first_id"):
        stage = stages.setdefault(task, StageProgress(is_current=task == own_task))
        stage.add_jobs(task if shown else "", state, count, first_id)
    return list(stages.values())


def get_workflow_progress(job_id: int, *, visible: Q | None = None, using: str) -> WorkflowProgress:
    """Return the stages of a job's workflow, naming only `visible` jobs. A job without dependencies has no stages."""
    stages = _count_jobs_by_stage(job_id, visible, using)
    is_by_task = stages is None
    if stages is None:
        stages = _count_jobs_by_task(job_id, visible, using)
    if sum(stage.total for stage in stages) <= 1:
        stages = []
    # The settling job is in no stage, and follows them all.
    current = next((index for index, stage in enumerate(stages) if stage.is_current), len(stages))
    start, end = max(current - MAX_ADJACENT_STAGES, 0), current + MAX_ADJACENT_STAGES + 1
    return WorkflowProgress(
        stages=stages[start:end],
        has_earlier_stages=start > 0,
        has_later_stages=end < len(stages),
        is_by_task=is_by_task,
    )
