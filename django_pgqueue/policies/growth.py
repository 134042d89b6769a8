"""Hand a job's dependents over to the workflow that it has returned, in the transaction that completes the job.

The dependents' own rows are not locked. Every check reads the dependencies and their jobs in one statement, so it sees
either the old job running or the new job waiting.
"""

from __future__ import annotations

from django.db.models import Q

from ..exceptions import JobCancelled
from ..models import Job, Prerequisite


def prepare_growth(job_id: int, *, using: str) -> list[bool]:
    """Return the distinct `allow_failure` values of a job's dependents.

    Raise JobCancelled if the job's cancellation was requested, because the new jobs would escape it.
    """
    if Job.objects.using(using).filter(pk=job_id, cancel_requested_at__isnull=False).exists():
        raise JobCancelled(job_id)
    dependencies = Prerequisite.objects.using(using).filter(depends_on_id=job_id)
    return sorted({bool(value) for value in dependencies.values_list("allow_failure", flat=True).distinct()})


def move_dependents(old_id: int, new_id: int, *, allow_failure: bool, using: str) -> None:
    """Make those of a job's dependents that have this `allow_failure` wait for a new job instead."""
    is_allowed = Q(allow_failure=True)
    dependencies = Prerequisite.objects.using(using).filter(depends_on_id=old_id)
    dependencies.filter(is_allowed if allow_failure else ~is_allowed).update(depends_on_id=new_id)
    Job.objects.using(using).filter(pk=new_id).update(has_dependents=True)
