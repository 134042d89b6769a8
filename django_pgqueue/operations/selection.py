"""Record jobs as they were when an operator selected them, for `operations.jobs`, the admin and `pgqueue jobs`.

Workers and other operators keep changing the jobs. An operation compares each locked row with its `SelectedJob`, so
that it can skip a job that the operator would no longer have chosen.

A settling job decides whether a workflow's `on_failure` step is due. An operation reaches it by its ID, but a filter
leaves it out, unless it needs a retry. Moving and deleting reach it too, because it holds that step's queue and
arguments.
"""

from array import array
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from graphlib import TopologicalSorter
from heapq import merge
from itertools import batched, chain, groupby, islice
from typing import Any, NamedTuple, TypeGuard

from django.db import transaction
from django.db.models import Model, Q, QuerySet

from ..constants import FINISHED_STATES, PARENT_JOB_HEADER, SETTLE_TASK, State
from ..db.routing import get_queue_database, iter_queue_databases
from ..db.sql import fetch_all, select_ids
from ..models import Job
from ..models.querysets import build_same_header_sql
from ..policies.prerequisites import AWAITS_PREREQUISITES
from .base import OperationResult, build_invalid_id_result, choose_job_database, get_job_id_and_database

FETCH_SIZE = 10_000
_COLUMNS = ("pk", "generation", "state")
# The jobs that a filter leaves out.
IS_SETTLING = Q(task=SETTLE_TASK) & ~Q(state__in=(State.FAILED, State.CANCELLED))


class SelectedJob(NamedTuple):
    """A job's ID, its generation when it was selected, and whether it had finished by then."""

    id: int
    generation: int
    was_finished: bool


class JobSelection:
    """The selected jobs of the database `using`, in ID order. It takes 24 bytes of memory per job.

    `invalid_ids` has a result for each given ID that no job could have.
    """

    def __init__(
        self, jobs: Iterable[SelectedJob], using: str, invalid_ids: Sequence[OperationResult] = ()
    ) -> None:
        self._numbers = array("q", chain.from_iterable(jobs))
        self.using = using
        self.invalid_ids = invalid_ids

    def __len__(self) -> int:
        return len(self._numbers) // len(SelectedJob._fields)

    def __iter__(self) -> Iterator[SelectedJob]:
        numbers = iter(self._numbers)
        for job_id, generation, was_finished in zip(numbers, numbers, numbers, strict=True):
            yield SelectedJob(job_id, generation, bool(was_finished))


type SelectedJobs = JobSelection | Sequence[SelectedJob]


_IS_CHILD = build_same_header_sql(
    PARENT_JOB_HEADER, "c.headers", f"jsonb_build_object('{PARENT_JOB_HEADER}', j.id)"
)
# The settling jobs for add_settling_jobs(), of the workflows that have no more than their `count` of steps. Uses
# pgqueue_job_workflow, the index of parent jobs and the primary key, without locks.
SETTLING_JOBS = f"""
    SELECT j.id FROM unnest(%(ids)s::bigint[], %(counts)s::bigint[]) AS w (id, count) CROSS JOIN LATERAL (
        SELECT max(id) FILTER (WHERE task = '{SETTLE_TASK}') AS id,
               bool_or(task = '{SETTLE_TASK}' AND state = 'done') AS has_settled,
               bool_or(task <> '{SETTLE_TASK}' AND state IN ('scheduled', 'blocked', 'ready')) AS has_waiting_step
        FROM django_pgqueue_job WHERE workflow_id BETWEEN w.id AND w.id OR id = w.id AND workflow_id IS NULL
        HAVING count(*) = w.count + 1) AS j
    WHERE j.id IS NOT NULL AND (j.has_waiting_step OR j.has_settled AND NOT EXISTS (
        SELECT FROM django_pgqueue_job AS c WHERE {_IS_CHILD} AND c.state <> 'done' OFFSET 0))
"""


def add_settling_jobs(selection: JobSelection) -> JobSelection:
    """Add the settling job of each workflow whose steps are all selected, so that it is deleted as a whole.

    One of the steps must still wait, or nothing may be left to undo. Clearing out finished jobs, or skipping running
    ones, must not prevent an `on_failure` step.
    """
    jobs = Job.objects.using(selection.using)
    steps = jobs.filter(Q(has_dependents=True) | Q(workflow_id__isnull=False)).exclude(task=SETTLE_TASK)
    counts: Counter[int] = Counter()
    for page in batched((job.id for job in selection), FETCH_SIZE, strict=False):
        rows = steps.filter(pk__in=select_ids(page)).values_list("workflow_id", "pk")
        counts.update(workflow_id or pk for workflow_id, pk in rows)
    if not counts:
        return selection
    found = fetch_all(SETTLING_JOBS, {"ids": list(counts), "counts": list(counts.values())}, selection.using)
    ids = {pk for (pk,) in found}.difference(job.id for job in selection)
    settling = read_queryset(jobs.filter(pk__in=select_ids(ids)), selection.using)
    return JobSelection(merge(selection, settling), selection.using)


# Uses primary keys, without locks. IS TRUE rules out a state's index. If a step runs anyway, all its rows say so.
WAITING_RUN_ANYWAY_STEPS = f"""
    SELECT j.id FROM django_pgqueue_job AS j WHERE j.id = ANY (%(ids)s::bigint[]) AND ({AWAITS_PREREQUISITES}) IS TRUE
        AND (SELECT allow_failure FROM django_pgqueue_prerequisite WHERE job_id = j.id ORDER BY position LIMIT 1)
"""


def order_for_removal(jobs: Iterable[SelectedJob], batch_size: int, using: str) -> Iterator[SelectedJob]:
    """Order jobs so that cancelling or deleting one batch cannot unblock a job of a later batch.

    Waiting `run_anyway` steps come first, each before its prerequisites. The rest keep their order, because the oldest
    run soonest.
    """
    selection = jobs if isinstance(jobs, JobSelection) else list(jobs)
    unread, steps = iter(selection), set[SelectedJob]()
    while len(selection) > batch_size and (page := {job.id: job for job in islice(unread, FETCH_SIZE)}):
        steps.update(page[pk] for (pk,) in fetch_all(WAITING_RUN_ANYWAY_STEPS, {"ids": list(page)}, using))
    first = reversed([*order_by_dependency(sorted(steps), batch_size, using)])
    return chain(first, (job for job in selection if job not in steps))


# The dependencies of the jobs `ids` on the jobs `needs`. Uses the primary key, without locks. IS TRUE and unnest() make
# PostgreSQL hash `needs` instead of joining it.
DEPENDENCIES_BETWEEN = """
    SELECT job_id, array_agg(depends_on_id) FROM django_pgqueue_prerequisite
    WHERE job_id = ANY (%(ids)s::bigint[]) AND (depends_on_id IN (SELECT unnest(%(needs)s::bigint[]))) IS TRUE
    GROUP BY job_id ORDER BY job_id
"""


def fetch_dependencies(
    ids: Iterable[int], need_ids: Iterable[int], using: str
) -> list[tuple[int, list[int]]]:
    """Return each job of `ids` that has prerequisites among `need_ids`, with those. Prerequisites come first."""
    needs = dict(fetch_all(DEPENDENCIES_BETWEEN, {"ids": list(ids), "needs": list(need_ids)}, using))
    return [(pk, needs[pk]) for pk in TopologicalSorter(needs).static_order() if pk in needs]


# Whether any of the jobs depends on a newer job, which is a returned step. Uses the primary key, without locks.
ANY_NEWER_PREREQUISITE = """
    SELECT 1 FROM django_pgqueue_prerequisite WHERE job_id = ANY (%(ids)s::bigint[]) AND depends_on_id > job_id LIMIT 1
"""


def order_by_dependency(jobs: SelectedJobs, batch_size: int, using: str) -> Iterable[SelectedJob]:
    """Given jobs in ID order, return them so that no step is in an earlier batch than its prerequisite."""
    ids = [job.id for job in jobs]
    if len(ids) <= batch_size or not fetch_all(ANY_NEWER_PREREQUISITE, {"ids": ids}, using):
        return jobs
    depths: dict[int, int] = {}
    for job_id, need_ids in fetch_dependencies(ids, ids, using):
        depths[job_id] = 1 + max(depths.get(pk, 0) for pk in need_ids)
    return sorted(jobs, key=lambda job: depths.get(job.id, 0))


def is_job_queryset(jobs: object) -> TypeGuard[QuerySet[Job, Any]]:
    """Return whether `jobs` is a queryset of `Job`, as opposed to another model's queryset of job IDs."""
    return isinstance(jobs, QuerySet) and issubclass(jobs.model, Job)


def read_selection(
    jobs: object, using: str | None, *, trust_generations: bool = False, include_settling: bool = False
) -> JobSelection:
    """Read the jobs of a queryset or an iterable. Raise `TypeError` or `ValueError` as the operations describe.

    IDs that match no job are kept, so that the operation can report them as skipped. A `Job` or `TaskResult` that was
    loaded as finished counts as finished. With `trust_generations`, a `Job` keeps the generation it was loaded with.
    """
    if is_job_queryset(jobs):
        loaded_from = getattr(jobs, "_db", None)  # `jobs.db` could be a read replica.
        database = choose_job_database("The queryset", loaded_from, using, iter_queue_databases())
        return read_queryset(jobs, database, omit_settling=not include_settling)
    references, database = _resolve_references(jobs, using)
    ids = sorted({job_id for _, job_id in references if job_id is not None})
    selected = {job_id: SelectedJob(job_id, 0, was_finished=False) for job_id in ids}
    for page in batched(ids, FETCH_SIZE, strict=False):
        rows = Job.objects.using(database).filter(pk__in=page).values_list(*_COLUMNS)
        selected.update((job.id, job) for job in _build_jobs(rows))
    for job, job_id in references:
        if job_id is None:
            continue
        if isinstance(job, Job):
            if "state" not in job.get_deferred_fields() and job.state in FINISHED_STATES:
                selected[job_id] = selected[job_id]._replace(was_finished=True)
            if trust_generations:
                selected[job_id] = selected[job_id]._replace(generation=job.generation)
        elif getattr(job, "is_finished", False):  # A TaskResult.
            selected[job_id] = selected[job_id]._replace(was_finished=True)
    invalid_ids = dict.fromkeys(build_invalid_id_result(job) for job, job_id in references if job_id is None)
    return JobSelection(selected.values(), database, list(invalid_ids))


def _resolve_references(jobs: object, using: str | None) -> tuple[list[tuple[Any, int | None]], str]:
    """Check an operation's input. Return each item with its job ID, and the database that has all the jobs."""
    if isinstance(jobs, QuerySet) and not any(isinstance(row, Model) for row in jobs[:1]):
        jobs = [job_id for job_id in jobs if job_id is not None]  # Another model's column of job IDs.
    if isinstance(jobs, (QuerySet, bytes, bytearray, memoryview)) or not isinstance(jobs, Iterable):
        raise TypeError(
            f"Expected a job ID, TaskResult or Job instance, got {jobs!r:.100}. For several jobs, pass an"
            " iterable of them, or a queryset of jobs such as Job.objects.filter(...)."
        )
    databases = iter_queue_databases()
    references = [(job, *get_job_id_and_database(job, using, databases)) for job in jobs]
    aliases = sorted({alias for _, _, alias in references}) or [get_queue_database(using)]
    if len(aliases) > 1:
        raise ValueError(f"The jobs are in different databases, {aliases}. Make one call for each database.")
    return [(job, job_id) for job, job_id, _ in references], aliases[0]


def read_queryset(queryset: QuerySet[Job, Any], using: str, *, omit_settling: bool = False) -> JobSelection:
    """Read all jobs of a queryset in one statement, because changing some could alter which others it matches."""
    jobs, query = queryset.using(using), queryset.query
    if query.has_select_fields and not {"pk", "id"}.intersection(query.values_select):
        # Selecting other columns would change the groups of an aggregate or of distinct(), and so the jobs.
        raise TypeError(
            "The values() or values_list() of a Job queryset must include the primary key. If it returns job IDs"
            " under another name, pass Job.objects.filter(pk__in=...) with that queryset instead."
        )
    if query.has_select_fields and query.combinator:  # The parts of a union keep their own columns.
        jobs = Job.objects.using(using).filter(pk__in=jobs.values("pk"))
    rows = jobs.values_list(*_COLUMNS)
    query = rows.query
    # Another filter is impossible for these queries, or would change the jobs that they match.
    if query.is_sliced or query.distinct_fields or query.combinator or query.where.contains_over_clause:
        found = list(_build_jobs(sorted(rows)))
        settling = Job.objects.using(using).filter(IS_SETTLING, pk__in=select_ids(job.id for job in found))
        omitted_ids = set(settling.values_list("pk", flat=True) if omit_settling else ())
        return JobSelection((job for job in found if job.id not in omitted_ids), using)
    rows = (rows.exclude(IS_SETTLING) if omit_settling else rows).order_by("pk")
    rows.query.standard_ordering = True  # order_by() does not undo reverse().
    # Behind a connection pooler, a server-side cursor only works inside a transaction.
    with transaction.atomic(using=using):
        return JobSelection(_build_jobs(rows.iterator(chunk_size=FETCH_SIZE)), using)


def _build_jobs(rows: Iterable[tuple[int, int, str]]) -> Iterator[SelectedJob]:
    for (job_id, generation, state), _duplicates in groupby(rows):  # A join can return a job several times.
        yield SelectedJob(job_id, generation, state in FINISHED_STATES)
