"""Decide which arguments of a stored job or schedule the admin and the commands hide, and name the others.

An argument is hidden if it was secret when the job was enqueued, or is secret now. The payload records the former,
under "sensitive" and "secret_positions". This process's version of the task decides the latter. If neither can tell,
the argument is hidden too.
"""

from collections.abc import Callable, Collection
from inspect import Parameter
from typing import Any

from ..compat import Task
from ..redaction import hide_sensitive_arguments
from .arguments import POSITIONAL_KINDS, check_task_arguments
from .options import get_extra_options
from .parameter_names import find_secret_positions, get_parameters, name_positional_arguments
from .registry import get_task_provider
from .sensitive import find_sensitive_arguments


def hide_and_name_arguments(
    path: str, payload: Any, find_task: Callable[[str], Task | None], *, trust_keywords: bool = False
) -> Any:
    """Return a copy of a payload for display, in which any secret that remains has a name such as `password`.

    The caller redacts by name. It must already have hidden the arguments that the payload lists as "sensitive".
    """
    if not isinstance(payload, dict):
        return payload
    payload = dict(payload)
    recorded = payload.pop("secret_positions", None)
    args, kwargs = payload.get("args", []), payload.get("kwargs", {})
    args, kwargs = args if isinstance(args, list) else [], kwargs if isinstance(kwargs, dict) else {}
    if not (args or kwargs):
        return payload
    task = find_task(path)
    if task is None:
        if not isinstance(recorded, list):
            # A secret keyword has a name such as `password`, or is among those that the sender has listed.
            return _hide(
                payload, [*range(len(args)), *(() if trust_keywords or "sensitive" in payload else kwargs)]
            )
        return _hide(payload, _select_filled(args, recorded))
    if provider := get_task_provider(path):
        args, kwargs = provider.prepare_arguments_for_display(path.partition(":")[2], args, kwargs)
        return payload | {"args": args, "kwargs": kwargs}

    secret_now = find_secret_positions(task, len(args), kwargs)
    was_secret = _select_filled(args, recorded) if isinstance(recorded, list) else []
    payload = _hide(
        payload,
        [
            *find_sensitive_arguments(task, args, kwargs),
            *_find_unmatched_arguments(task, args, kwargs),
            *{*was_secret}.difference(secret_now),
        ],
    )
    named = name_positional_arguments(path, payload, find_task=find_task)
    return _hide(payload, secret_now) if named is payload else named


def _hide(payload: dict[str, Any], arguments: Collection[str | int]) -> dict[str, Any]:
    if not arguments:
        return payload
    hidden = hide_sensitive_arguments(payload | {"sensitive": [*arguments]})
    return {name: value if name == "sensitive" else hidden[name] for name, value in payload.items()}


def _select_filled(args: list[Any], positions: list[Any]) -> list[int]:
    """Return the positions that have a value. Redaction by name also shows None and an empty string."""
    listed = {item for item in positions if isinstance(item, int)}
    return [position for position, value in enumerate(args) if position in listed and value not in (None, "")]


def _find_unmatched_arguments(task: Task, args: list[Any], kwargs: dict[str, Any]) -> list[str | int]:
    """Return the arguments that may be secret because the signature has changed, so that the call no longer fits."""
    try:
        check_task_arguments(task, args, kwargs)
    except TypeError:
        parameters = get_parameters(task)
    else:
        return []
    if get_extra_options(task).sensitive_arguments:
        return [*range(len(args)), *(name for name in kwargs if name not in parameters)]
    kinds = [item.kind for item in parameters.values()]
    has_lost_parameter = Parameter.VAR_POSITIONAL not in kinds and len(args) > sum(
        kind in POSITIONAL_KINDS for kind in kinds
    )
    return [*range(len(args))] if has_lost_parameter else []
