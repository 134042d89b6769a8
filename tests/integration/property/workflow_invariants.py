"""Tasks, strategies, snapshots and invariants for the workflow property tests."""

from datetime import timedelta
from typing import NamedTuple

from django.db.models.functions import Now
from django.utils import timezone
from hypothesis import strategies as st

from django_pgqueue import Limit, chain, group, task
from django_pgqueue.models import Job, Prerequisite
from django_pgqueue.tasks.workflows import Step, Workflow

DAY = timedelta(days=1)
START_DAYS, DELAY_DAYS, EXPIRY_DAYS = 4, 2, 3
UNSUCCESSFUL = ("failed", "cancelled")
UNFINISHED = ("scheduled", "blocked", "ready", "running")


@task(max_attempts=2)
def plain(kind: str = "plain") -> None:
    """Do nothing."""


TASKS = {
    "plain": plain,
    "once": plain.using(max_attempts=1),
    "limited": plain.using(limit=Limit("flows", concurrency=1), max_attempts=1),
    "later": plain.using(run_after=DELAY_DAYS * DAY),
    "timed": plain.using(run_after=timezone.now() + START_DAYS * DAY),
    "expires": plain.using(expires=EXPIRY_DAYS * DAY),
}


@st.composite
def build_workflows(draw: st.DrawFn, steps: st.SearchStrategy[Step], depth: int = 0) -> Workflow:
    """Draw a chain of steps and groups, with up to two further levels of chains inside the groups."""
    members = steps | build_workflows(steps, depth + 1) if depth < 2 else steps
    part = st.lists(members, max_size=2 if depth else 3).map(group) | steps
    first, *rest = [draw(part), draw(steps)] if depth else draw(st.lists(part, min_size=1, max_size=4))
    workflow = chain(draw(steps), first) if draw(st.booleans()) else chain(first)
    for each in rest:
        workflow = workflow.then(each, run_anyway=draw(st.sampled_from([False, False, True])))
    return workflow


@st.composite
def build_graphs(draw: st.DrawFn, steps: st.SearchStrategy[Step]) -> Workflow:
    """Draw a group whose steps name earlier ones in `after()`, and perhaps a step that follows it."""
    members: list[Step] = []
    for _ in range(draw(st.integers(1, 4))):
        members.append(draw(steps).after(*(each for each in members if draw(st.booleans()))))
    return group(members).then(*draw(st.lists(steps, max_size=1)), run_anyway=draw(st.booleans()))


class JobSnapshot(NamedTuple):
    """A job at one moment."""

    state: str
    waits: bool
    cancel_requested: bool
    is_late: bool
    generation: int
    attempts: int


class Dependency(NamedTuple):
    """A prerequisite of a job."""

    job_id: int
    allow_failure: bool


Jobs = dict[int, JobSnapshot]
DependencyMap = dict[int, list[Dependency]]


def snapshot_jobs() -> Jobs:
    """Return every job as it is now."""
    late = {*Job.objects.filter(expires_at__lte=Now(), attempts=0).values_list("pk", flat=True)}
    return {
        job.pk: JobSnapshot(
            job.state,
            waits=bool(job.awaits_prerequisites) and job.state in ("scheduled", "blocked"),
            cancel_requested=job.cancel_requested_at is not None,
            is_late=job.pk in late,
            generation=job.generation,
            attempts=job.attempts,
        )
        for job in Job.objects.values_list(
            "pk", "state", "awaits_prerequisites", "cancel_requested_at", "generation", "attempts", named=True
        )
    }


def get_dependencies() -> DependencyMap:
    """Return each job's prerequisites by job ID."""
    found: DependencyMap = {}
    for job_id, depends_on_id, allow_failure in Prerequisite.objects.values_list(
        "job_id", "depends_on_id", "allow_failure"
    ):
        found.setdefault(job_id, []).append(Dependency(depends_on_id, bool(allow_failure)))
    return found


def check_change(before: Jobs, now: Jobs, needs: DependencyMap) -> None:
    """Assert that jobs stopped waiting only because their prerequisites were met or had failed.

    One step can finish and retry a prerequisite, so its state in either snapshot counts.
    """
    for job_id, needed in needs.items():
        if job_id not in now or not (job_id in before and before[job_id].waits) or now[job_id].waits:
            continue
        ends = [
            (need, {seen[need.job_id].state if need.job_id in seen else "gone" for seen in (before, now)})
            for need in needed
        ]
        if now[job_id].state != "cancelled":
            for need, end in ends:
                assert end - {*UNFINISHED} if need.allow_failure else "done" in end, (job_id, need, end)
        elif not (now[job_id].cancel_requested or now[job_id].is_late):
            assert any(not need.allow_failure and end & {*UNSUCCESSFUL, "gone"} for need, end in ends), (
                job_id,
                ends,
            )


def has_unsatisfiable_dependency(now: Jobs, needs: DependencyMap) -> bool:
    """Return whether any job waits for the success of a failed, cancelled or deleted prerequisite."""
    return any(
        job_id in now
        and now[job_id].waits
        and any(
            not need.allow_failure and (need.job_id not in now or now[need.job_id].state in UNSUCCESSFUL)
            for need in needed
        )
        for job_id, needed in needs.items()
    )
