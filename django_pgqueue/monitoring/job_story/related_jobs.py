"""Fetch the prerequisites, dependents, parent and children of a job, for its page and its explanation."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from django.db.models import QuerySet
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from ...constants import PARENT_JOB_HEADER, UNFINISHED_STATES, State, parse_row_id
from ...models import Job, Prerequisite
from ...models.querysets import SHOWN_STATE, STATE_FOR_WAITERS
from .messages import JobHistoryMessageValue, ModelObjectReference, build_message
from .records import MAX_SHOWN_RELATED_JOBS

if TYPE_CHECKING:
    from .records import HistoryJob


# A workflow group can be arbitrarily large, so limit the number of rows read.
MAX_FETCHED_RELATED_JOBS = 1_000


@dataclass(frozen=True, slots=True, kw_only=True)
class RelatedJob:
    """A prerequisite, dependent, parent or child of the job that is being viewed.

    `task` and `state` are empty if the related job has been deleted.
    """

    job_id: int
    allow_failure: bool
    task: str
    state: str

    @property
    def is_failed_prerequisite(self) -> bool:
        """Whether this job did not succeed and so prevents the job that depends on it from running.

        This is true for a failed, cancelled or deleted job, unless the dependency allows failure.
        """
        return self.state not in (*UNFINISHED_STATES, State.DONE) and not self.allow_failure

    @property
    def is_unfinished(self) -> bool:
        """Whether the job is still waiting or running."""
        return self.state in UNFINISHED_STATES

    @property
    def id_and_state_for_display(self) -> JobHistoryMessageValue:
        """The job's ID and state for use in a message. The admin links to the job if it still exists."""
        if not self.state:
            return build_message(_("{job} (deleted)"), job=str(self.job_id))
        return ModelObjectReference(model_name="job", key=str(self.job_id), state=self.state)


@dataclass(frozen=True, slots=True, kw_only=True)
class PrerequisiteOrDependentList:
    """A job's prerequisites or dependents, up to MAX_FETCHED_RELATED_JOBS.

    Unsuccessful jobs are listed first, followed by unfinished jobs.
    """

    title: str
    jobs: Sequence[RelatedJob]
    has_more: bool

    @property
    def visible_jobs(self) -> Sequence[RelatedJob]:
        """The jobs to display, up to MAX_SHOWN_RELATED_JOBS."""
        return self.jobs[:MAX_SHOWN_RELATED_JOBS]

    @property
    def more_jobs_label(self) -> str:
        """A label such as "and 3 more", or an empty string if all jobs are displayed."""
        count = len(self.jobs) - MAX_SHOWN_RELATED_JOBS
        if self.has_more:
            return _("and over %(count)s more") % {"count": count}
        text = ngettext("and %(count)s more", "and %(count)s more", count)
        return text % {"count": count} if count > 0 else ""


def get_prerequisites(job: HistoryJob, using: str) -> PrerequisiteOrDependentList:
    """Return the jobs that this job depends on, including those that have finished."""
    rows = Prerequisite.objects.using(using).filter(job_id=job.pk).order_by("-position")
    return _fetch_prerequisites_or_dependents(
        _("Prerequisites"), rows.values_list("depends_on_id", "allow_failure"), using
    )


def get_dependents(job: Job, using: str) -> PrerequisiteOrDependentList | None:
    """Return the jobs that depend on this job, or None if there are none."""
    if not job.has_dependents:
        return None
    rows = Prerequisite.objects.using(using).filter(depends_on_id=job.pk).order_by("job_id")
    return _fetch_prerequisites_or_dependents(
        _("Prerequisite of"), rows.values_list("job_id", "allow_failure"), using
    )


def _fetch_prerequisites_or_dependents(
    title: str, rows: QuerySet[Any, tuple[int, bool | None]], using: str
) -> PrerequisiteOrDependentList:
    dependencies = list(rows[: MAX_FETCHED_RELATED_JOBS + 1])
    allow_failures = {
        job_id: bool(allow_failure) for job_id, allow_failure in dependencies[:MAX_FETCHED_RELATED_JOBS]
    }
    related_jobs = fetch_related_jobs(allow_failures, using)
    related_jobs.sort(key=lambda each: (not each.is_failed_prerequisite, not each.is_unfinished))
    return PrerequisiteOrDependentList(
        title=title, jobs=related_jobs, has_more=len(dependencies) > MAX_FETCHED_RELATED_JOBS
    )


def fetch_parent_and_children(
    job: HistoryJob, using: str
) -> tuple[RelatedJob | None, tuple[RelatedJob, ...]]:
    header = job.known_headers[PARENT_JOB_HEADER]
    parent_id = parse_row_id(header) if isinstance(header, int) else None
    child_ids = sorted(job.child_ids)[:MAX_SHOWN_RELATED_JOBS]
    ids = child_ids if parent_id is None else [parent_id, *child_ids]
    jobs = {each.job_id: each for each in fetch_related_jobs(dict.fromkeys(ids, False), using)}
    return None if parent_id is None else jobs[parent_id], tuple(jobs[job_id] for job_id in child_ids)


def fetch_related_jobs(allow_failures: dict[int, bool], using: str) -> list[RelatedJob]:
    """Fetch the task and state of the jobs whose IDs are the keys of `allow_failures`, in ID order."""
    jobs = Job.objects.using(using).filter(pk__in=allow_failures)
    details_by_id = {
        job_id: (task, shown if awaited == State.DONE else awaited)
        for job_id, task, shown, awaited in jobs.values_list("pk", "task", SHOWN_STATE, STATE_FOR_WAITERS)
    }
    related_jobs = []
    for job_id in sorted(allow_failures):
        task, state = details_by_id.get(job_id, ("", ""))
        related_jobs.append(
            RelatedJob(job_id=job_id, allow_failure=allow_failures[job_id], task=task, state=state)
        )
    return related_jobs
