"""Record who has changed a queue, limit, worker or schedule, for the admin's history, which outlives those rows.

The admin's own changes are in Django's log, whose entries need a user account. The commands and `operations` have
only a name, so they add an `Event` that belongs to no job.
"""

from typing import Any

from django.db.models import Model, QuerySet, Value
from django.db.models.functions import StrIndex, Substr

from ..constants import MAX_ACTOR
from ..db.routing import get_queue_database
from ..models import Event
from ..serialization import sanitize_text


def record_change(model: type[Model], object_id: str, text: str, *, by: str, using: str | None) -> None:
    """Record a change that one line of `text` describes, if `by` names its author."""
    if actor := sanitize_text(str(by)[:MAX_ACTOR], MAX_ACTOR):
        Event.objects.using(get_queue_database(using)).create(
            job_id=0, generation=0, kind=model.__name__, actor=actor, note=f"{text}\n{object_id}"
        )


def select_changes(model: type[Model], *, using: str) -> QuerySet[Any]:
    """Return a model's recorded changes, newest first, each with its row's primary key as `object_id`."""
    events = Event.objects.using(using).filter(job_id=0, kind=model.__name__).order_by("-pk")
    return events.annotate(object_id=Substr("note", StrIndex("note", Value("\n")) + 1))
