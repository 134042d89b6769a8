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

SURE = gettext_lazy("Yes, I’m sure")
# What the page sends of the jobs that it asks about: how far each id is from the one before, and each generation.
# Signed for Django's own form of such lists, which is short for thousands of jobs.
ASKED = "asked"


class TimeForm(forms.Form):
    """The time at which jobs are to run, in the time zone of the request."""

    run_after = forms.DateTimeField(
        label=gettext_lazy("Run after"), widget=forms.DateTimeInput(attrs={"type": "datetime-local"})
    )

    def operation(self) -> Operation:
        """Return what was asked for."""
        return transitions.rescheduling(self.cleaned_data["run_after"])

    def warning(self) -> str:
        """Return nothing: any time will come."""
        return ""


class PlaceForm(forms.Form):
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
        given: dict[str, Any] = super().clean() or self.cleaned_data
        if not self.errors:
            try:
                self.operation()
            except (TypeError, ValueError) as error:
                raise ValidationError(str(error)) from None
        return given

    def operation(self) -> Operation:
        """Return what was asked for. Raises TypeError or ValueError for what is none."""
        return place_given(self.cleaned_data["queue"] or None, self.cleaned_data["priority"])

    def warning(self) -> str:
        """Say so if no worker serves the queue."""
        queue = self.cleaned_data["queue"]
        if not queue or queue_has_worker(queue, using=queue_database()):
            return ""
        return _("No worker serves queue %(queue)s now: the jobs wait for one.") % {"queue": queue}


# What is asked before these, by the verb's name.
FORMS: dict[str, type[TimeForm | PlaceForm]] = {"reschedule": TimeForm, "move": PlaceForm}


def is_sure(request: HttpRequest) -> bool:
    """Whether the page was shown and answered."""
    return request.POST.get("post") == "yes"


def is_whole_list(request: HttpRequest) -> bool:
    """Whether all rows of the list were chosen, also those on its other pages."""
    return request.POST.get("select_across") == "1"


def asked_about(request: HttpRequest) -> dict[int, int]:
    """Return the jobs that the answered page was about, with the generations that they had; empty without a page."""
    try:
        steps, generations = signing.loads(request.POST.get(ASKED, ""), salt=ASKED)
    except signing.BadSignature:
        return {}
    return dict(zip(accumulate(steps), generations, strict=True))


def _packed(asked: Mapping[int, int]) -> str:
    """Return the jobs and their generations as the page sends them."""
    ids = sorted(asked)
    steps = [job_id - before for before, job_id in pairwise([0, *ids])]
    return signing.dumps([steps, [asked[job_id] for job_id in ids]], salt=ASKED, compress=True)


def done_note(job_ids: list[int]) -> str:
    """Say how many of the jobs a retry would run a second time although they are done; nothing if none."""
    count = Job.objects.using(queue_database()).filter(pk__in=job_ids, state=State.DONE).count()
    text = ngettext(
        "%(count)s job is done: it would do all that it did once more.",
        "%(count)s jobs are done: they would do all that they did once more.",
        count,
    )
    return text % {"count": count} if count else ""


def ask(
    model_admin: Any,
    request: HttpRequest,
    ids: Sequence[Any],
    *,
    title: Any,
    question: str,
    action: str,
    back: str,
    notes: Iterable[str] = (),
    form: forms.Form | None = None,
    about_jobs: bool = False,
) -> HttpResponse:
    """Return the page. What it sends goes to the address that was asked; `action` is empty for a button's.

    A page about jobs names each with its generation, so that an answer that is sent twice counts once.
    """
    is_whole = is_whole_list(request)
    hidden = {"action": action, "seen_generation": request.POST.get("seen_generation", "")}
    if about_jobs:
        jobs = Job.objects.using(queue_database()).filter(pk__in=ids).values_list("pk", "generation")
        asked = asked_about(request) or dict(jobs)
        hidden[ASKED] = _packed(asked)
    context = {
        **model_admin.admin_site.each_context(request),
        "title": title,
        "question": question,
        "notes": [note for note in notes if note],
        "form": form,
        "submit": title if form else SURE,
        "back": back,
        "select_across": "1" if is_whole else "0",
        # The whole list is named by the address's filters; only ticked rows are named one by one.
        "ticked": [str(chosen) for chosen in (ids[:1] if is_whole else ids)],
        "hidden": {name: value for name, value in hidden.items() if value},
        "action_checkbox_name": ACTION_CHECKBOX_NAME,
        "opts": model_admin.opts,
        "media": model_admin.media,
    }
    return TemplateResponse(request, "admin/django_pgqueue/ask.html", context)
