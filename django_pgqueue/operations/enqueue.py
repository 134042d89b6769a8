"""Enqueue a task by hand, for the admin's forms and `pgqueue enqueue`.

The task's path and arguments come from a person, so the path is only looked up, never imported.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from difflib import get_close_matches
from itertools import takewhile
from typing import Any, Literal, NamedTuple

from django.core.exceptions import ImproperlyConfigured
from django.db import transaction
from django.db.models import Exists, Max, OuterRef, TextField
from django.db.models.functions import Cast, Left
from django.utils.translation import gettext, gettext_noop
from django.views.decorators.debug import sensitive_variables

from ..compat import InvalidTask
from ..constants import EXTERNAL_ID_HEADER, MAX_ACTOR, PARENT_JOB_HEADER, EventKind
from ..db.routing import iter_queue_databases, use_database
from ..exceptions import InvalidPayload
from ..models import Event, Job, Prerequisite
from ..redaction import REDACTED
from ..serialization import (
    EXTENDED_TYPES,
    decode_payload,
    get_payload_arguments,
    normalize_arguments,
    parse_as_type_of,
    sanitize_text,
)
from ..tasks.arguments import check_task_arguments
from ..tasks.base import WORKER_OVERRIDES, PgTask, decode_option_overrides
from ..tasks.middleware import Middleware
from ..tasks.parameter_names import name_positional_arguments
from ..tasks.registry import find_discovered_task, get_imported_task_paths
from .base import JobReference, get_job_id_and_database

# A form with a larger payload could exceed the default DATA_UPLOAD_MAX_MEMORY_SIZE.
MAX_EDITABLE_PAYLOAD_CHARS = 100_000
# These headers identify the original job or its schedule.
UNCOPIED_HEADERS = (EXTERNAL_ID_HEADER, "schedule", "scheduled_for", "manual_run")


class CannotEnqueue(ValueError):
    """The reason why a job cannot be enqueued by hand. `str()` gives it in English."""

    def __init__(self, template: str, /, **values: object) -> None:
        super().__init__(template % values)
        self.template, self.values = template, values

    def translate(self) -> str:
        """Return the reason in the active language."""
        return gettext(self.template) % self.values


@dataclass(frozen=True, slots=True, kw_only=True)
class EnqueueResult:
    """The result of `enqueue_task()`.

    Attributes:
        job_id: The ID of the new job, or of the job that already held the unique key.
        task: The task's current path.
        database: The alias of the job's database.
        outcome: `"enqueued"` for a new job, `"duplicate"` if the existing job kept its arguments, or `"replaced"`
            if it received the new ones.
    """

    job_id: int
    task: str
    database: str
    outcome: Literal["enqueued", "duplicate", "replaced"]


@sensitive_variables()
def enqueue_task(
    path: str,
    /,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    *,
    rerun_of: JobReference | None = None,
    by: str = "",
    using: str | None = None,
) -> EnqueueResult:
    """Enqueue a discovered task with JSON arguments, and record who did it.

    The task's options, limits, unique key and middleware apply as they do to its own `enqueue()`.

    Args:
        path: The task's dotted path, or one of its aliases.
        args: The positional arguments, which can contain only JSON types.
        kwargs: The keyword arguments, which can contain only JSON types.
        rerun_of: A job of the same task. The new job links to it and takes its options, its headers and the types
            of its arguments. See :ref:`run-again`.
        by: The name to record in `Event.actor`.
        using: The database alias. Defaults to the database of `rerun_of`, or else of the task's backend.

    Returns:
        The job's ID, and whether the job is new.

    Raises:
        ValueError: If the task is unknown or has sensitive arguments, the arguments are invalid, or `rerun_of`
            cannot be run again.

    Example:
        `operations.enqueue_task("shop.tasks.send_receipt", kwargs={"order_id": 42}, by="anna")`
    """
    task = find_task_to_enqueue(path)
    original = None if rerun_of is None else load_job_to_rerun(rerun_of, using=using)
    try:
        args, kwargs = normalize_arguments(args, kwargs or {})
        _check_for_placeholders(args, kwargs, original)
        if original:
            if original.task.module_path != task.module_path:
                raise InvalidTask(f"job {original.job_id} belongs to {original.task.module_path}")
            task, using = original.task, original.database
            args, kwargs = _rebuild_call(original, args, kwargs)
        check_task_arguments(task, args, kwargs)
        with use_database(using) if using else nullcontext():
            note = f"rerun of job {original.job_id}" if original else ""
            return _enqueue_and_record(task, args, kwargs, by=by, note=note, using=using)
    except (InvalidPayload, InvalidTask, TypeError) as error:
        raise CannotEnqueue(
            gettext_noop("The job was not enqueued: %(error)s."), error=str(error).removesuffix(".")
        ) from error


def _enqueue_and_record(
    task: PgTask[..., Any], args: list[Any], kwargs: dict[str, Any], *, by: str, note: str, using: str | None
) -> EnqueueResult:
    backend: Any = task.get_backend()
    database = backend.database
    if using and using != database:
        raise InvalidTask(f"{task.name} stores its jobs in the database {database!r}, not in {using!r}")
    events = Event.objects.using(database)
    with transaction.atomic(using=database):
        last_event_id = events.aggregate(id=Max("pk", default=0))["id"]
        result = task.enqueue(*args, **kwargs)
        job_id = int(result.id)
        outcome: Any = "enqueued"
        if result.existing:  # Only this event tells a replaced job from an unchanged one.
            replacements = events.filter(job_id=job_id, kind=EventKind.REPLACED, pk__gt=last_event_id)
            outcome = "replaced" if replacements.exists() else "duplicate"
        if outcome != "duplicate":
            actor = sanitize_text(str(by)[:MAX_ACTOR], MAX_ACTOR)
            events.create(
                job_id=job_id, generation=result.attempts, kind=EventKind.ENQUEUED, actor=actor, note=note
            )
    return EnqueueResult(job_id=job_id, task=task.module_path, database=database, outcome=outcome)


def can_enqueue_task(path: str, /) -> bool:
    """Return whether `enqueue_task()` accepts a task. This runs no query, so a page can call it for each row.

    Args:
        path: The task's dotted path, or one of its aliases.

    Returns:
        False if the task is unknown, has sensitive arguments, belongs to an integration, has no workers, or is
        periodic and takes a context.
    """
    return get_enqueue_refusal(path) is None


def get_enqueue_refusal(path: str) -> CannotEnqueue | None:
    """Return the reason why a task cannot be enqueued by hand, or None if it can."""
    task = find_discovered_task(path)
    if ":" in path:
        template = gettext_noop(
            "%(task)s belongs to an integration, so it cannot be enqueued here. Use that integration's own tools."
        )
    elif task is None:
        template = gettext_noop(
            "%(task)s cannot be enqueued here, because this process has not discovered such a task."
        )
    elif not (isinstance(task, PgTask) and getattr(task.get_backend(), "has_workers", False)):
        template = gettext_noop("%(task)s cannot be enqueued here, because its backend is not this queue.")
    elif task.sensitive_arguments:
        template = gettext_noop(
            "%(task)s has sensitive arguments, so it cannot be enqueued or edited here. Enqueue it from your code."
        )
    elif task.takes_context and task.schedule:
        template = gettext_noop(
            "%(task)s is periodic, and its context would have no scheduled time. Run its schedule now instead."
        )
    else:
        return None
    return CannotEnqueue(template, task=path[:200])


def find_task_to_enqueue(path: str) -> PgTask[..., Any]:
    """Return the task with this path. Raise CannotEnqueue, suggesting similar paths, if it cannot be enqueued."""
    task: Any = find_discovered_task(path)
    if task is None and ":" not in path and (matches := _find_similar_paths(path[:200])):
        raise CannotEnqueue(
            gettext_noop("There is no task %(task)s. Did you mean %(matches)s?"),
            task=path[:200],
            matches=", ".join(matches),
        )
    if refusal := get_enqueue_refusal(path):
        raise refusal
    return task  # type: ignore[no-any-return]


def _find_similar_paths(text: str) -> list[str]:
    paths = [path for path in get_imported_task_paths() if ":" not in path]
    names = get_close_matches(text.rpartition(".")[2], {path.rpartition(".")[2] for path in paths})
    return [path for name in names for path in paths if path.endswith(f".{name}")][:3]


@sensitive_variables()
def parse_json_arguments(text: str, expected: type[list[Any] | dict[str, Any]]) -> Any:
    """Parse the JSON array or object that a person has typed. Blank text is empty. Raise CannotEnqueue if invalid."""
    try:
        value = json.loads(text, object_pairs_hook=_build_json_object) if text.strip() else expected()
    except (ValueError, RecursionError) as error:
        raise CannotEnqueue(gettext_noop("This is not valid JSON: %(error)s."), error=error) from None
    if not isinstance(value, expected):
        raise CannotEnqueue(
            gettext_noop("Expected JSON such as %(example)s, got %(text)s."),
            example='[42, "text"]' if expected is list else '{"order_id": 42}',
            text=text.strip()[:50],
        )
    return value


def _build_json_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for name, value in pairs:
        if name in values:
            raise ValueError(f"the key {name!r:.50} appears twice")
        values[name] = value
    return values


def iter_argument_values(args: list[Any], kwargs: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the location, such as `options['url']`, and the value of everything in a call except its containers."""
    for location, value in (("args", args), *kwargs.items()):
        yield from _iter_values(location, value)


def _iter_values(location: str, value: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _iter_values(f"{location}[{key!r}]", item)
    else:
        yield location, value


def build_placeholder_error(locations: Sequence[str]) -> CannotEnqueue:
    """Return the error for arguments that still contain the text that hid their values."""
    return CannotEnqueue(
        gettext_noop("Redacted values must be typed again: %(names)s."), names=", ".join(locations)[:500]
    )


def _check_for_placeholders(args: list[Any], kwargs: dict[str, Any], original: OriginalJob | None) -> None:
    stored = iter_argument_values(original.call.args, original.call.kwargs) if original else ()
    genuine = {value for _, value in stored if isinstance(value, str)}  # A text may really contain asterisks.
    if locations := [
        location
        for location, value in iter_argument_values(args, kwargs)
        if isinstance(value, str) and REDACTED in value and value not in genuine
    ]:
        raise build_placeholder_error(locations)


class NamedCall(NamedTuple):
    """A call whose leading positional arguments, listed in `positional_names`, have been moved into `kwargs`."""

    args: list[Any]
    kwargs: dict[str, Any]
    positional_names: list[str]


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class OriginalJob:
    """A job that can be run again. `task` has the options and headers for the new job, and `call` is not redacted."""

    job_id: int
    database: str
    task: PgTask[..., Any]
    call: NamedCall


class _KeepHeadersMiddleware(Middleware):
    """Stop other middleware from replacing the original's headers, such as its tenant, with the operator's."""

    def add_headers(self, task: Any, headers: dict[str, Any]) -> None:
        headers.update(task.headers or {})


def _keep_headers(task: Any) -> Any:
    if not isinstance(task, PgTask):
        return task
    middleware = (*task.middleware, _KeepHeadersMiddleware)
    return replace(task, middleware=middleware, on_failure=_keep_headers(task.on_failure))


@sensitive_variables()
def load_job_to_rerun(job: JobReference, *, using: str | None = None) -> OriginalJob:
    """Load a job in order to run it again with other arguments. Raise CannotEnqueue if that would not be safe."""
    job_id, using = get_job_id_and_database(job, using, iter_queue_databases())
    rows = Job.objects.using(using).annotate(
        payload_text=Left(Cast("payload", TextField()), MAX_EDITABLE_PAYLOAD_CHARS + 1),
        has_prerequisites=Exists(Prerequisite.objects.filter(job_id=OuterRef("pk"))),
    )
    row: Any = None if job_id is None else rows.filter(pk=job_id).defer("payload", "result").first()
    if row is None:
        raise CannotEnqueue(gettext_noop("The job no longer exists."))
    task = find_task_to_enqueue(row.task)
    payload = _parse_editable_payload(row.payload_text)
    headers = row.headers if isinstance(row.headers, dict) else {}
    if task.takes_context and (row.has_prerequisites or "schedule" in headers):
        raise CannotEnqueue(
            gettext_noop(
                "The job's context comes from a workflow or a schedule, and a new job would lack it. Retry the job,"
                " or run its workflow or schedule again."
            )
        )
    args, kwargs = get_payload_arguments(payload)
    headers = {name: value for name, value in headers.items() if name not in UNCOPIED_HEADERS}
    overrides = decode_option_overrides(payload, WORKER_OVERRIDES)
    try:
        if _has_typed_values(args, kwargs):  # The types could not be matched to a signature that has changed.
            check_task_arguments(task, args, kwargs)
        task = task.using(
            queue_name=row.queue,
            priority=row.priority,
            backend=row.backend,
            max_attempts=row.max_attempts,
            headers=headers | {PARENT_JOB_HEADER: row.pk},
            **{name: overrides[name] for name in overrides.get("overridden", ())},
        )
        if not getattr(task.get_backend(), "has_workers", False):
            raise InvalidTask(f"the backend {row.backend!r} is not this queue")
    except (ImproperlyConfigured, InvalidTask, TypeError) as error:
        raise CannotEnqueue(
            gettext_noop("The job no longer matches its task or the settings: %(error)s."),
            error=str(error).removesuffix("."),
        ) from None
    return OriginalJob(
        job_id=row.pk, database=using, task=_keep_headers(task), call=_name_call(task, args, kwargs)
    )


def _parse_editable_payload(text: str) -> Any:
    try:
        if len(text) > MAX_EDITABLE_PAYLOAD_CHARS:
            raise InvalidPayload
        normalize_arguments(*decode_payload(text), extended_types=True)
    except InvalidPayload:
        raise CannotEnqueue(
            gettext_noop("The job's arguments are too large to edit here, or are malformed.")
        ) from None
    payload = json.loads(text)
    if "sensitive" in payload:  # The list is empty for a failure callback, which can read the failed job.
        raise CannotEnqueue(
            gettext_noop("The job has sensitive arguments, so it cannot be enqueued or edited here.")
        )
    if payload.get("retry_refusal"):
        raise CannotEnqueue(gettext_noop("The job must not run again. %(why)s"), why=payload["retry_refusal"])
    return payload


def _has_typed_values(args: list[Any], kwargs: dict[str, Any]) -> bool:
    return any(isinstance(value, EXTENDED_TYPES) for _, value in iter_argument_values(args, kwargs))


def _name_call(task: PgTask[..., Any], args: list[Any], kwargs: dict[str, Any]) -> NamedCall:
    named = name_positional_arguments(task.module_path, {"args": args, "kwargs": kwargs})
    return NamedCall(named["args"], named["kwargs"], [name for name in named["kwargs"] if name not in kwargs])


def _unname_call(call: NamedCall) -> tuple[list[Any], dict[str, Any]]:
    names = list(takewhile(call.kwargs.__contains__, call.positional_names))
    if call.args and names and names != call.positional_names:  # Another argument would take its place.
        raise TypeError(f"the argument {call.positional_names[len(names)]!r} is missing")
    kwargs = {name: value for name, value in call.kwargs.items() if name not in names}
    return [*(call.kwargs[name] for name in names), *call.args], kwargs


def _rebuild_call(
    original: OriginalJob, args: list[Any], kwargs: dict[str, Any]
) -> tuple[list[Any], dict[str, Any]]:
    """Pass edited arguments by position where the original did, and give them the original's types.

    Positional-only parameters need their positions, and so may a decorator or a key function.
    """
    stored = original.call
    call = _name_call(original.task, *_unname_call(NamedCall(args, kwargs, stored.positional_names)))
    kwargs = {
        name: _restore_types(name, value, stored.kwargs.get(name)) for name, value in call.kwargs.items()
    }
    return _unname_call(call._replace(args=_restore_types("args", call.args, stored.args), kwargs=kwargs))


def _restore_types(location: str, value: Any, stored: Any) -> Any:
    """Convert the text in `value` wherever `stored` has a UUID, decimal, date, time or duration."""
    if isinstance(stored, EXTENDED_TYPES) and value is not None:
        if (parsed := parse_as_type_of(stored, value)) is None:
            raise CannotEnqueue(
                gettext_noop(
                    "%(name)s must be a string with a %(type)s in the same format as before, got %(value)s."
                ),
                name=location,
                type=type(stored).__name__,
                value=json.dumps(value)[:100],
            )
        return parsed
    if isinstance(value, dict) and isinstance(stored, dict):
        return {
            key: _restore_types(f"{location}[{key!r}]", item, stored.get(key)) for key, item in value.items()
        }
    if not (isinstance(value, list) and isinstance(stored, list) and _has_typed_values(stored, {})):
        return value
    if len(value) != len(stored):
        if not (isinstance(stored[0], EXTENDED_TYPES) and len(set(map(type, stored))) == 1):
            raise CannotEnqueue(
                gettext_noop(
                    "%(name)s must keep its length, because JSON cannot show the types of its items."
                ),
                name=location,
            )
        stored = stored[:1] * len(value)
    return [_restore_types(f"{location}[{index}]", item, stored[index]) for index, item in enumerate(value)]
