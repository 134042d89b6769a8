"""The intermediate page on which an admin action asks for confirmation and for its parameters."""

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import accumulate, pairwise
from typing import Any

from django import forms
from django.contrib import messages
from django.contrib.admin import AdminSite
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.contrib.admin.options import IS_POPUP_VAR
from django.core import signing
from django.core.exceptions import ValidationError
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from django.utils.functional import Promise, cached_property
from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from ..conf import get_allowed_queues
from ..constants import ALL_QUEUES, FINISHED_STATES, MAX_QUEUE_NAME, PRIORITY, WAITING_STATES
from ..db.routing import get_queue_database
from ..models import Job
from ..monitoring.arguments import JobValueReader
from ..monitoring.keys import mask_job_keys
from ..monitoring.overview import fetch_queue_overviews
from ..operations.jobs import validate_and_build_move_operation
from ..operations.selection import SelectedJob
from ..operations.transitions import JobOperation
from ..operations.workers import queue_has_worker
from ..text.formatting import format_number
from . import display
from .arguments import format_listed_arguments
from .base import ReadOnlyAdmin, WholeNumberField, describe_change, get_job_redactor

CONFIRM_LABEL = gettext_lazy("Yes, I’m sure")
# The hidden fields that record what a page showed. They use signing.dumps() for its compression, which keeps the
# value short for thousands of rows.
LISTED_JOBS_FIELD = "listed_jobs"
CONFIRMED_JOBS_FIELD = "confirmed_jobs"
CONFIRMED_ROWS_FIELD = "confirmed_rows"  # The primary keys, for models other than Job.
MAX_COUNT_ROWS = 10
MAX_SAMPLE_JOBS = 5
MAX_SAMPLE_CHARS = 200


class MoveJobsForm(forms.Form):
    """The form for moving jobs to another queue or priority. It shows the current values of `job_ids`."""

    queue = forms.CharField(
        label=gettext_lazy("Queue"),
        required=False,
        max_length=MAX_QUEUE_NAME,
        widget=forms.TextInput({"list": "pgqueue-queues", "autocomplete": "off"}),
        help_text=gettext_lazy("Leave blank to keep the current value."),
    )
    priority = WholeNumberField(
        label=gettext_lazy("Priority"),
        required=False,
        min_value=PRIORITY.minimum,
        max_value=PRIORITY.maximum,
        help_text=gettext_lazy("From -100 to 100; higher runs first. Leave blank to keep the current value."),
    )

    def __init__(self, data: Any, *, job_ids: Sequence[int]) -> None:
        super().__init__(data)
        jobs = Job.objects.using(get_queue_database()).filter(pk__in=job_ids, state__in=WAITING_STATES)
        for name, field in self.fields.items():
            values = jobs.order_by(name).values_list(name, flat=True).distinct()[: MAX_COUNT_ROWS + 1]
            texts = [str(value) if place < MAX_COUNT_ROWS else "…" for place, value in enumerate(values)]
            current = _("Currently: %(values)s.") % {"values": ", ".join(texts)}
            field.help_text = format_html(
                "{} {}", current, field.help_text
            )  # Django does not escape a help text.

    @cached_property
    def queue_names(self) -> list[str]:
        """The queues to suggest: those in the settings or, if any name is allowed, those in use."""
        if (names := get_allowed_queues()) or display.hides_rows("job", "queue"):
            return sorted(names)
        return sorted(fetch_queue_overviews(using=get_queue_database()).keys() - {ALL_QUEUES})

    def clean(self) -> dict[str, Any]:
        """Require a queue or a priority, and validate the queue name as `enqueue()` does."""
        cleaned_data: dict[str, Any] = super().clean() or self.cleaned_data
        if not self.errors:
            try:
                self.build_job_operation()
            except (TypeError, ValueError) as error:
                raise ValidationError(str(error)) from None
        return cleaned_data

    def build_job_operation(self) -> JobOperation:
        """Return the operation that moves the jobs. Invalid input raises TypeError or ValueError."""
        return validate_and_build_move_operation(
            self.cleaned_data["queue"] or None, self.cleaned_data["priority"]
        )

    def describe_move(self) -> str:
        """Return the entry for the admin history of each moved job."""
        changes = [
            describe_change(field.label, self.cleaned_data[name])
            for name, field in self.fields.items()
            if self.cleaned_data[name] not in field.empty_values
        ]
        return " ".join(changes)

    def get_warning_message(self) -> str:
        """Return a warning if no worker serves the target queue, and an empty string otherwise."""
        queue = self.cleaned_data["queue"]
        if not queue or queue_has_worker(queue, using=get_queue_database()):
            return ""
        return _("No worker is serving queue %(queue)s. The jobs will wait until a worker is available.") % {
            "queue": queue
        }


def is_action_confirmed(request: HttpRequest) -> bool:
    """Return whether the request was submitted from the confirmation page."""
    return request.POST.get("post") == "yes"


def is_select_all_requested(request: HttpRequest) -> bool:
    """Return whether the user chose "Select all", which includes rows on other pages."""
    return bool(forms.BooleanField().to_python(request.POST.get("select_across")))  # As Django reads it.


def get_confirmed_job_ids(request: HttpRequest) -> set[int]:
    """Return the IDs of the jobs that the user confirmed."""
    return {job.id for job in decode_jobs(request, CONFIRMED_JOBS_FIELD)}


def decode_jobs(request: HttpRequest, field: str) -> list[SelectedJob]:
    """Return the jobs of a signed hidden field. The list is empty if the field is missing or invalid."""
    try:
        id_deltas, generations, finished = signing.loads(request.POST.get(field, ""), salt=field)
    except signing.BadSignature:
        return []
    return list(map(SelectedJob, accumulate(id_deltas), generations, finished, strict=True))


def encode_jobs(jobs: Iterable[SelectedJob], field: str) -> str:
    """Encode jobs as the signed value of a hidden field."""
    jobs = sorted(jobs)
    id_deltas = [job_id - previous_id for previous_id, job_id in pairwise([0, *(job.id for job in jobs)])]
    lists = [id_deltas, [job.generation for job in jobs], [job.was_finished for job in jobs]]
    return signing.dumps(lists, salt=field, compress=True)


def encode_listed_jobs(jobs: Iterable[Job]) -> str:
    """Encode the rows of the job list, so that an action knows how the user saw the checked jobs."""
    listed = (SelectedJob(job.pk, job.generation, job.state in FINISHED_STATES) for job in jobs)
    return encode_jobs(listed, LISTED_JOBS_FIELD)


def select_rows(request: HttpRequest, queryset: QuerySet[Any]) -> list[Any]:
    """Return the workers or schedules for an action, and show a warning if some of the selected ones have gone.

    Rows that "Select all" matches now, but that the confirmation page did not count, are left out.
    """
    selected = [] if is_select_all_requested(request) else request.POST.getlist(ACTION_CHECKBOX_NAME)
    if CONFIRMED_ROWS_FIELD in request.POST:
        try:
            selected = signing.loads(request.POST[CONFIRMED_ROWS_FIELD], salt=CONFIRMED_ROWS_FIELD)
        except signing.BadSignature:
            return []
        queryset = queryset.filter(pk__in=selected)
    rows = list(queryset)
    if (missing := len(set(selected)) - len(rows)) > 0:
        text = ngettext(
            "%(count)s selected row was left out, because it is no longer in the list.",
            "%(count)s selected rows were left out, because they are no longer in the list.",
            missing,
        )
        messages.warning(request, text % {"count": format_number(missing)})
    return rows


def render_confirmation_page(
    model_admin: ReadOnlyAdmin,
    request: HttpRequest,
    ids: Sequence[Any],
    *,
    title: str | Promise,
    question: str,
    action: str,
    back_url: str,
    notes: Iterable[str] = (),
    form: forms.Form | None = None,
    jobs: Sequence[SelectedJob] = (),
    filters: Sequence[str] = (),
) -> HttpResponse:
    """Render the page that asks the user to confirm an admin action.

    The form posts back to the current URL. `action` is the name of the change list action, or empty if the
    user clicked a button instead. For an action on `jobs`, the form stores how each job was selected, so that the
    action can skip the jobs that change before the user confirms. The page then also summarizes the jobs, below the
    `filters` that selected them.
    """
    select_across = is_select_all_requested(request)
    hidden = {"action": action, "seen_generation": request.POST.get("seen_generation", "")}
    summary: dict[str, Any] = {}
    if jobs:
        hidden[CONFIRMED_JOBS_FIELD] = encode_jobs(jobs, CONFIRMED_JOBS_FIELD)
        queryset = Job.objects.using(get_queue_database()).filter(pk__in=ids)
        rows: list[Any] = list(queryset.values_list("pk", "task", "limit_key", named=True))
        counts = Counter(row.limit_key for row in rows if row.limit_key)
        job_ids = {row.limit_key: row.pk for row in rows}
        listed = [(job_ids[key], key) for key, _count in counts.most_common(MAX_COUNT_ROWS)]
        shown = mask_job_keys(listed, using=queryset.db, redact=get_job_redactor(model_admin.admin_site))
        summary = {
            "filters": filters,
            "task_counts": _format_counts(Counter(row.task for row in rows), _("Other tasks")),
            "limit_counts": _format_counts(counts, _("Other limits"), names=shown),
            "sample_jobs": _fetch_sample_jobs(model_admin.admin_site, request, sorted(ids)),
        }
    elif select_across:
        hidden[CONFIRMED_ROWS_FIELD] = signing.dumps(list(ids), salt=CONFIRMED_ROWS_FIELD, compress=True)
    context = {
        **summary,
        "title": title,
        "question": question,
        "notes": [note for note in notes if note],
        "form": form,
        "submit": title if form else CONFIRM_LABEL,
        "back_url": back_url,
        "select_across": "1" if select_across else "0",
        # Django accepts only 1,000 fields. If a signed field names the rows, one ID is enough to run the action.
        "selected_ids": [str(pk) for pk in (ids[:1] if jobs or select_across else ids)],
        "hidden": {name: value for name, value in hidden.items() if value},
        "action_checkbox_name": ACTION_CHECKBOX_NAME,
        "is_popup": IS_POPUP_VAR in request.GET,  # The widget of a foreign key deletes a job in a popup.
    }
    return model_admin.render_page(request, "action_confirmation.html", context)


def _format_counts(counts: Counter[str], rest_label: str, names: Sequence[str] = ()) -> list[tuple[str, str]]:
    """Return the largest counts and the sum of the others. `names` replaces the names of the former."""
    rows = counts.most_common(MAX_COUNT_ROWS)
    if names:
        rows = [(name, count) for name, (_key, count) in zip(names, rows, strict=True)]
    if rest := counts.total() - sum(count for _name, count in rows):
        rows.append((rest_label, rest))
    return [(name, format_number(count)) for name, count in rows]


def _fetch_sample_jobs(site: AdminSite, request: HttpRequest, ids: Sequence[int]) -> list[dict[str, Any]]:
    """Describe a few jobs from all parts of the selection, as the site's job admin would show them to this user."""
    job_admin = site.get_model_admin(Job) if site.is_registered(Job) else None
    if not (isinstance(job_admin, ReadOnlyAdmin) and job_admin.has_view_permission(request) and ids):
        return []
    places = {(len(ids) - 1) * step // (MAX_SAMPLE_JOBS - 1) for step in range(MAX_SAMPLE_JOBS)}
    reader = JobValueReader(job_admin.redact)
    return [
        {
            "link": display.render_job_link(job.pk),
            "state": display.state(job),
            "task": job.task,
            "arguments": display.truncate(format_listed_arguments(job, reader), MAX_SAMPLE_CHARS),
        }
        for job in job_admin.prepare_changelist_rows(request, [ids[place] for place in sorted(places)])
    ]
