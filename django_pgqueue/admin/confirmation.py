"""The intermediate page on which an admin action asks for confirmation and for its parameters."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Any

from django import forms
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.core import signing
from django.core.exceptions import ValidationError
from django.http import HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from ..constants import MAX_QUEUE_NAME, PRIORITY, State
from ..db.routing import queue_database
from ..models import Job
from ..operations import queue_has_worker, transitions
from ..operations.jobs import place_given
from ..operations.transitions import Operation

CONFIRM_LABEL = gettext_lazy("Yes, I’m sure")
# What the page sends of the jobs that it asks about: how far each id is from the one before, and each generation.
# Signed for Django's own form of such lists, which is short for thousands of jobs.
CONFIRMED_JOBS_FIELD = "asked"


class RescheduleForm(forms.Form):
    """The time at which jobs are to run, in the time zone of the request."""

    run_after = forms.DateTimeField(
        label=gettext_lazy("Run after"), widget=forms.DateTimeInput(attrs={"type": "datetime-local"})
    )

    def get_operation(self) -> Operation:
        """Return what was asked for."""
        return transitions.rescheduling(self.cleaned_data["run_after"])

    def get_warning(self) -> str:
        """Return nothing: any time will come."""
        return ""


class MoveForm(forms.Form):
    """Where jobs are to wait."""

    queue = forms.CharField(
        label=gettext_lazy("Queue"),
        required=False,
        max_length=MAX_QUEUE_NAME,
        help_text=gettext_lazy("Empty: as it is."),
    )
    priority = forms.IntegerField(
        label=gettext_lazy("Priority"),
        required=False,
        min_value=PRIORITY.minimum,
        max_value=PRIORITY.maximum,
        help_text=gettext_lazy("From -100 to 100; higher runs first. Empty: as it is."),
    )

    def clean(self) -> dict[str, Any]:
        """Refuse a queue that `enqueue` would refuse, and an empty form."""
        cleaned_data: dict[str, Any] = super().clean() or self.cleaned_data
        if not self.errors:
            try:
                self.get_operation()
            except (TypeError, ValueError) as error:
                raise ValidationError(str(error)) from None
        return cleaned_data

    def get_operation(self) -> Operation:
        """Return what was asked for. Raises TypeError or ValueError for what is none."""
        return place_given(self.cleaned_data["queue"] or None, self.cleaned_data["priority"])

    def get_warning(self) -> str:
        """Say so if no worker serves the queue."""
        queue = self.cleaned_data["queue"]
        if not queue or queue_has_worker(queue, using=queue_database()):
            return ""
        return _("No worker serves queue %(queue)s now: the jobs wait for one.") % {"queue": queue}


# What is asked before these, by the verb's name.
ACTION_FORMS: dict[str, type[RescheduleForm | MoveForm]] = {"reschedule": RescheduleForm, "move": MoveForm}


def is_confirmed(request: HttpRequest) -> bool:
    """Whether the page was shown and answered."""
    return request.POST.get("post") == "yes"


def is_select_across(request: HttpRequest) -> bool:
    """Whether all rows of the list were chosen, also those on its other pages."""
    return request.POST.get("select_across") == "1"


def get_confirmed_jobs(request: HttpRequest) -> dict[int, int]:
    """Return the jobs that the answered page was about, with the generations that they had; empty without a page."""
    try:
        id_deltas, generations = signing.loads(request.POST.get(CONFIRMED_JOBS_FIELD, ""), salt=CONFIRMED_JOBS_FIELD)
    except signing.BadSignature:
        return {}
    return dict(zip(accumulate(id_deltas), generations, strict=True))


def _encode_job_generations(generations: Mapping[int, int]) -> str:
    """Return the jobs and their generations as the page sends them."""
    ids = sorted(generations)
    id_deltas = [job_id - previous_id for previous_id, job_id in pairwise([0, *ids])]
    return signing.dumps([id_deltas, [generations[job_id] for job_id in ids]], salt=CONFIRMED_JOBS_FIELD, compress=True)


def done_jobs_warning(job_ids: list[int]) -> str:
    """Say how many of the jobs a retry would run a second time although they are done; nothing if none."""
    count = Job.objects.using(queue_database()).filter(pk__in=job_ids, state=State.DONE).count()
    text = ngettext(
        "%(count)s job is done: it would do all that it did once more.",
        "%(count)s jobs are done: they would do all that they did once more.",
        count,
    )
    return text % {"count": count} if count else ""


def render_confirmation(
    model_admin: Any,
    request: HttpRequest,
    ids: Sequence[Any],
    *,
    title: Any,
    question: str,
    action: str,
    back_url: str,
    notes: Iterable[str] = (),
    form: forms.Form | None = None,
    include_generations: bool = False,
) -> HttpResponse:
    """Return the page. What it sends goes to the address that was asked; `action` is empty for a button's.

    A page about jobs names each with its generation, so that an answer that is sent twice counts once.
    """
    select_across = is_select_across(request)
    hidden = {"action": action, "seen_generation": request.POST.get("seen_generation", "")}
    if include_generations:
        jobs = Job.objects.using(queue_database()).filter(pk__in=ids).values_list("pk", "generation")
        generations = get_confirmed_jobs(request) or dict(jobs)
        hidden[CONFIRMED_JOBS_FIELD] = _encode_job_generations(generations)
    context = {
        **model_admin.admin_site.each_context(request),
        "title": title,
        "question": question,
        "notes": [note for note in notes if note],
        "form": form,
        "submit": title if form else CONFIRM_LABEL,
        "back": back_url,
        "select_across": "1" if select_across else "0",
        # The whole list is named by the address's filters; only ticked rows are named one by one.
        "ticked": [str(pk) for pk in (ids[:1] if select_across else ids)],
        "hidden": {name: value for name, value in hidden.items() if value},
        "action_checkbox_name": ACTION_CHECKBOX_NAME,
        "opts": model_admin.opts,
        "media": model_admin.media,
    }
    return TemplateResponse(request, "admin/django_pgqueue/ask.html", context)
