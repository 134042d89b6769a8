"""Build the readable copy of a message's arguments that the admin and the commands show.

The copy is taken before Celery serializes the message, so it works with any serializer and never loads a pickle. The
worker does not read it.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import lru_cache
from inspect import Parameter, Signature
from itertools import islice
from pathlib import PurePath
from typing import Any, NamedTuple

from celery import signals

from ...compat import get_signature
from ...exceptions import InvalidPayload
from ...redaction import REDACTED
from ...serialization import get_class_path, normalize_json, sanitize_text
from . import internals

MAX_CHARS = 1000
MAX_ITEMS = 100
MAX_DEPTH = 5


class MessageBody(NamedTuple):
    """The body of a task message before it is serialized. `workflow` has its callbacks, chain and chord."""

    args: Any
    kwargs: Mapping[str, Any]
    workflow: Mapping[str, Any]


# The Celery ID and the body of the message that is being published.
_outgoing: ContextVar[tuple[str, MessageBody] | None] = ContextVar("django_pgqueue_celery_body", default=None)


def connect_receivers() -> None:
    """Keep each message's body while Celery publishes the message."""
    signals.before_task_publish.connect(_remember_body)
    signals.after_task_publish.connect(_forget_body)


def _remember_body(body: Any, headers: Mapping[str, Any], **kwargs: Any) -> None:
    if isinstance(body, tuple):  # Protocol 1 uses a dictionary.
        _outgoing.set((headers["id"], MessageBody(*body)))


def _forget_body(**kwargs: Any) -> None:
    _outgoing.set(None)


def get_outgoing_body(celery_id: str) -> MessageBody | None:
    """Return the body of the message that is being published, or None if kombu was called without Celery."""
    outgoing = _outgoing.get()
    return outgoing[1] if outgoing is not None and outgoing[0] == celery_id else None


def build_readable_arguments(
    app: Any, headers: Mapping[str, Any], body: MessageBody
) -> tuple[list[Any], dict[str, Any]]:
    """Return a shortened copy of a message's `(args, kwargs)` that can be stored as JSON.

    Positional arguments are named after their parameters if the task is known, so that they are redacted by name.
    The task's `sensitive_arguments` are left out, and so are those that `argsrepr` or `kwargsrepr` hides.
    """
    args, kwargs = list(body.args), dict(body.kwargs)
    args_repr, kwargs_repr = internals.get_default_reprs(app, body.args, body.kwargs)
    if headers.get("argsrepr") != args_repr:
        args = [REDACTED] * len(args)
    if headers.get("kwargsrepr") != kwargs_repr:
        kwargs = dict.fromkeys(kwargs, REDACTED)
    if (celery_task := app.tasks.get(headers["task"])) is not None:
        args, kwargs = _name_and_hide_arguments(celery_task, args, kwargs)
    return _describe(args), _describe(kwargs)


def _name_and_hide_arguments(
    celery_task: Any, args: list[Any], kwargs: dict[str, Any]
) -> tuple[list[Any], dict[str, Any]]:
    sensitive = getattr(celery_task, "sensitive_arguments", ())
    try:
        signature = _get_task_signature(celery_task)
        arguments = signature.bind_partial(*args, **kwargs).arguments
    except (TypeError, ValueError):  # Any argument might be a sensitive one.
        return ([REDACTED] * len(args), dict.fromkeys(kwargs, REDACTED)) if sensitive else (args, kwargs)
    named: dict[str, Any] = {}
    for name, value in arguments.items():
        is_keywords = signature.parameters[name].kind is Parameter.VAR_KEYWORD and name not in sensitive
        named.update(value if is_keywords else {name: value})
    return [], {name: REDACTED if name in sensitive else value for name, value in named.items()}


@lru_cache(maxsize=4096)
def _get_task_signature(celery_task: Any) -> Signature:
    return get_signature(celery_task.run)


def _describe(value: Any, depth: int = 0) -> Any:
    """Return a JSON value that resembles `value`. Other objects show only their class, as a repr may hold secrets."""
    if isinstance(value, Mapping) and "subtask_type" in value:
        value = f"<signature of {value.get('task')}>"
    elif is_dataclass(value) and not isinstance(value, type):
        value = {field.name: getattr(value, field.name, None) for field in fields(value) if field.repr}
    if isinstance(value, Enum):
        value = f"{type(value).__name__}.{value.name}"
    if isinstance(value, str | PurePath):
        return sanitize_text(str(value), MAX_CHARS)
    if isinstance(value, Mapping | list | tuple) and depth > MAX_DEPTH:
        return "…"
    if isinstance(value, Mapping):
        items = islice(value.items(), MAX_ITEMS)
        described = {_describe(str(key)): _describe(item, depth + 1) for key, item in items}
        return described | ({"…": "…"} if len(value) > MAX_ITEMS else {})
    if isinstance(value, list | tuple):
        return [_describe(item, depth + 1) for item in value[:MAX_ITEMS]] + ["…"] * (len(value) > MAX_ITEMS)
    if not hasattr(value, "__len__"):
        with suppress(InvalidPayload):
            return normalize_json(value, "argument", extended_types=True)
    return f"<{get_class_path(value)}>"
