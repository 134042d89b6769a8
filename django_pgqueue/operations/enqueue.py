"""Enqueue a task by hand, for the admin's form.

The task's path and arguments come from a person, so the path is only looked up, never imported.
"""

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from django.db import transaction
from django.db.models import Max
from django.tasks.exceptions import InvalidTask
from django.utils.translation import gettext as _
from django.views.decorators.debug import sensitive_variables

from ..compat import Task
from ..constants import MAX_ACTOR, EventKind
from ..db.errors import first_line_of_error
from ..exceptions import InvalidPayload
from ..log import log_extra, logger
from ..models import Event
from ..redaction import REDACTED
from ..serialization import normalize_arguments, sanitize_text
from ..tasks.arguments import check_task_arguments, get_task_signature
from ..tasks.backends import get_database_for_new_jobs
from ..tasks.base import PgTask
from ..tasks.parameter_names import get_parameters
from ..tasks.registry import find_discovered_task

# The annotations that are checked, each with an example.
_PLAIN_TYPES = {int: "42", float: "1.5", str: '"text"', bool: "true"}


class CannotEnqueue(ValueError):
    """The reason why a job cannot be enqueued by hand, in the active language."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EnqueueResult:
    """The result of `enqueue_task()`.

    Attributes:
        job_id: The ID of the new job, or of the job that already held the unique key.
        database: The alias of the job's database.
        outcome: `"enqueued"` for a new job, `"duplicate"` if the existing job kept its arguments, or `"replaced"`
            if it received the new ones.
    """

    job_id: int
    database: str
    outcome: Literal["enqueued", "duplicate", "replaced"]


@sensitive_variables()
def enqueue_task(
    path: str, /, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None, *, by: str = ""
) -> EnqueueResult:
    """Enqueue a discovered task with JSON arguments, and record who did it.

    The task's options, limits, unique key and middleware apply as they do to its own `enqueue()`.
    Raise CannotEnqueue if the task is refused or the arguments are invalid.
    """
    task = find_task_to_enqueue(path)
    try:
        args, kwargs = normalize_arguments(args, kwargs or {})
        check_placeholders(args, kwargs)
        check_task_arguments(task, args, kwargs)
        check_argument_types(task, args, kwargs)
        return _enqueue_and_record(task, args, kwargs, by=by)
    except (InvalidPayload, InvalidTask, TypeError) as error:
        message = _("The job was not enqueued: %(error)s.") % {"error": str(error).removesuffix(".")}
        raise CannotEnqueue(message) from error


@sensitive_variables()
def check_argument_types(task: Task, args: list[Any], kwargs: dict[str, Any]) -> None:
    """Raise CannotEnqueue if an argument of a valid call contradicts an `int`, `float`, `str` or `bool` annotation."""
    signature = get_task_signature(task.func, task.takes_context)
    # Without a signature, a decorator may add positional arguments, so only the keywords have known parameters.
    values = signature.bind(*args, **kwargs).arguments if signature else kwargs
    for name, item in (signature.parameters if signature else get_parameters(task)).items():
        if (
            name not in values
            or values[name] is item.default
            or item.kind in (item.VAR_POSITIONAL, item.VAR_KEYWORD)
        ):
            continue
        for plain, example in _PLAIN_TYPES.items():
            accepted = (int, float) if plain is float else (plain,)
            if item.annotation in (plain, plain.__name__) and type(values[name]) not in accepted:
                text = _("The argument %(name)s must be of type %(type)s, such as %(example)s.")
                raise CannotEnqueue(text % {"name": name, "type": plain.__name__, "example": example})


def _enqueue_and_record(
    task: PgTask[..., Any], args: list[Any], kwargs: dict[str, Any], *, by: str
) -> EnqueueResult:
    database = get_database_for_new_jobs(task.backend)
    events = Event.objects.using(database)
    with transaction.atomic(using=database):
        last_event_id = events.aggregate(id=Max("pk", default=0))["id"]
        try:
            result = task.enqueue(*args, **kwargs)
        except InvalidPayload, InvalidTask, TypeError:
            raise
        except Exception as error:  # Middleware and key functions can raise anything.
            logger.exception("Could not enqueue %s.", task.module_path, extra=log_extra("not_enqueued"))
            raise InvalidTask(f"{type(error).__name__}: {first_line_of_error(error)}") from error
        job_id = int(result.id)
        outcome: Literal["enqueued", "duplicate", "replaced"] = "enqueued"
        if result.existing:  # Only this event tells a replaced job from an unchanged one.
            replacements = events.filter(job_id=job_id, kind=EventKind.REPLACED, pk__gt=last_event_id)
            outcome = "replaced" if replacements.exists() else "duplicate"
        if outcome != "duplicate":
            actor = sanitize_text(str(by)[:MAX_ACTOR], MAX_ACTOR)
            events.create(job_id=job_id, generation=result.attempts, kind=EventKind.ENQUEUED, actor=actor)
    return EnqueueResult(job_id=job_id, database=database, outcome=outcome)


def get_enqueue_refusal(path: str) -> CannotEnqueue | None:
    """Return the reason why a task cannot be enqueued by hand, or None if it can."""
    task = find_discovered_task(path)
    if ":" in path:
        template = _(
            "%(task)s belongs to an integration, so it cannot be enqueued here. Use that integration's own tools."
        )
    elif task is None:
        template = _("%(task)s cannot be enqueued here, because this process has not discovered such a task.")
    elif not (isinstance(task, PgTask) and getattr(task.get_backend(), "has_workers", False)):
        template = _("%(task)s cannot be enqueued here, because its backend is not this queue.")
    elif task.sensitive_arguments:
        template = _(
            "%(task)s has sensitive arguments, so it cannot be enqueued here. Enqueue it from your code."
        )
    elif task.takes_context and task.schedule:
        template = _(
            "%(task)s is periodic, and its context would have no scheduled time. Run its schedule now instead."
        )
    else:
        return None
    return CannotEnqueue(template % {"task": path[:200]})


def find_task_to_enqueue(path: str) -> PgTask[..., Any]:
    """Return the task with this path. Raise CannotEnqueue if it cannot be enqueued."""
    task = find_discovered_task(path)
    if refusal := get_enqueue_refusal(path):
        raise refusal
    assert isinstance(task, PgTask)  # Any other task is refused.
    return task


@sensitive_variables()
def parse_json_arguments(text: str, expected: type[list[Any] | dict[str, Any]]) -> Any:
    """Parse the JSON array or object that a person has typed. Blank text is empty. Raise CannotEnqueue if invalid."""
    try:
        value = json.loads(text, object_pairs_hook=_build_json_object) if text.strip() else expected()
    except (ValueError, RecursionError) as error:
        raise CannotEnqueue(_("This is not valid JSON: %(error)s.") % {"error": error}) from None
    if not isinstance(value, expected):
        example = '[42, "text"]' if expected is list else '{"order_id": 42}'
        template = _("Expected JSON such as %(example)s, got %(text)s.")
        raise CannotEnqueue(template % {"example": example, "text": text.strip()[:50]})
    return value


def _build_json_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for name, value in pairs:
        if name in values:
            raise ValueError(f"the key {name!r:.50} appears twice")
        values[name] = value
    return values


def find_placeholders(args: list[Any], kwargs: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the location, such as `options['url']`, and the text of each string in a call that contains REDACTED."""
    for location, value in (("args", args), *kwargs.items()):
        yield from _find_placeholders(location, value)


def _find_placeholders(location: str, value: Any) -> Iterator[tuple[str, str]]:
    if isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            # Without a limit, a long key would be copied for each item under it.
            yield from _find_placeholders(f"{location:.500}[{key!r}]", item)
    elif isinstance(value, str) and REDACTED in value:
        yield location, value


def check_placeholders(
    args: list[Any], kwargs: dict[str, Any], stored: Collection[tuple[str, str]] = ()
) -> None:
    """Raise CannotEnqueue if arguments still contain the text that hid their values, unless it is `stored` so."""
    if names := ", ".join(found[0] for found in find_placeholders(args, kwargs) if found not in stored):
        raise CannotEnqueue(_("Redacted values must be typed again: %(names)s.") % {"names": names[:500]})
