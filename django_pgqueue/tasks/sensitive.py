"""Validate the `sensitive_arguments` option, and find the arguments of a call to which it applies.

The backend stores their positions and keywords in the job's payload. The admin and the commands can then hide the
values without importing the task.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from inspect import Parameter
from typing import TYPE_CHECKING, Any, cast

from django.tasks.exceptions import InvalidTask

from ..compat import Task, get_signature
from ..serialization import load_json_lenient
from .arguments import POSITIONAL_KINDS, get_placeholder_names
from .options import ExtraOptions

if TYPE_CHECKING:
    from .base import PgTask

_KEYWORD = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)


@dataclass(frozen=True, slots=True, kw_only=True)
class _SensitiveParameter:
    """The positions and keywords with which a caller can pass a value for one sensitive parameter."""

    name: str
    positions: range = range(0)
    other_keywords: frozenset[str] | None = None  # For `**kwargs`, the keywords that it does not collect.

    def receives(self, argument: str | int) -> bool:
        if isinstance(argument, int):
            return argument in self.positions
        return argument == self.name if self.other_keywords is None else argument not in self.other_keywords


def find_sensitive_arguments(
    task: Task | None, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> list[str | int]:
    """Return the positions and keywords of the arguments in a call that the task declares sensitive."""
    if not isinstance(task, ExtraOptions) or not task.sensitive_arguments:
        return []
    return _select_sensitive(cast("PgTask[..., Any]", task), [*range(len(args)), *kwargs])


def is_payload_sensitive(payload: str) -> bool:
    """Return whether a job's payload has the "sensitive" key, even if that lists none of the job's own arguments."""
    if '"sensitive"' not in payload:
        return False
    decoded = load_json_lenient(payload)
    return not isinstance(decoded, dict) or "sensitive" in decoded


def validate_sensitive_arguments(names: object) -> tuple[str, ...]:
    """Return the `sensitive_arguments` option as a tuple. Raise InvalidTask unless it is a list of strings."""
    if not isinstance(names, list | tuple) or not all(isinstance(name, str) for name in names):
        raise InvalidTask(
            f"sensitive_arguments must be a list of parameter names, such as ['password'], not {names!r:.100}."
        )
    return tuple(names)


def check_sensitive_arguments(task: PgTask[..., Any], **key_rules: object) -> None:
    """Raise InvalidTask if a sensitive parameter does not exist, or if a key's template would reveal its value."""
    _select_sensitive(task, ())
    for option, rule in key_rules.items():
        if isinstance(rule, str) and (names := _select_sensitive(task, get_placeholder_names(rule))):
            raise InvalidTask(
                f"{option}={rule!r} would reveal {names[0]}, a sensitive argument of {task.name}, because a key is"
                " copied to notifications and to the limit's row. Build the key from another argument, such as an ID."
            )


def select_sensitive_arguments(
    func: Callable[..., Any],
    names: Iterable[str],
    arguments: Iterable[str | int],
    *,
    takes_context: bool = False,
) -> list[str | int]:
    """Return the positions and keywords in `arguments` that can pass a value to one of the parameters `names`.

    Raise InvalidTask if `func` has no such parameter.
    """
    parameters = [_find_parameter(func, takes_context, name) for name in names]
    return [argument for argument in arguments if any(item.receives(argument) for item in parameters)]


def _select_sensitive(task: PgTask[..., Any], arguments: Iterable[str | int]) -> list[str | int]:
    return select_sensitive_arguments(
        task.func, task.sensitive_arguments, arguments, takes_context=task.takes_context
    )


@lru_cache(maxsize=4096)
def _find_parameter(func: Callable[..., Any], takes_context: bool, name: str) -> _SensitiveParameter:
    """Work out how callers can pass the parameter `name`. Raise InvalidTask if they cannot."""
    own = _get_parameters(func, takes_context)
    kinds = {item.kind for item in own.values()}
    available = own
    if kinds & {Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD}:  # A decorator may pass these arguments on.
        wrapped = func
        while wrapped := getattr(wrapped, "__wrapped__", None):  # type: ignore[assignment]
            available = available | _get_parameters(wrapped, takes_context)
    if name not in available:
        raise InvalidTask(
            f"sensitive_arguments contains {name!r}, which is not a parameter of {func.__name__}. Use one of its"
            f" parameters ({', '.join(available) or 'it has none'}). The name of a *args or **kwargs parameter"
            " hides all the arguments that it collects."
        )
    positional = [item.name for item in own.values() if item.kind in POSITIONAL_KINDS]
    kind = available[name].kind
    if name in positional:
        position = positional.index(name)
        return _SensitiveParameter(name=name, positions=range(position, position + 1))
    if kind == Parameter.VAR_KEYWORD:
        named = frozenset(item.name for item in own.values() if item.kind in _KEYWORD)
        return _SensitiveParameter(name=name, other_keywords=named)
    if kind == Parameter.KEYWORD_ONLY:
        return _SensitiveParameter(name=name)
    # This is *args, or a parameter behind a decorator's *args. A decorator can add or remove arguments, so the
    # value could be in any position.
    return _SensitiveParameter(name=name, positions=range(len(positional), sys.maxsize))


def _get_parameters(func: Callable[..., Any], takes_context: bool) -> dict[str, Parameter]:
    parameters = list(get_signature(func, follow_wrapped=False).parameters.values())
    has_context = takes_context and parameters and parameters[0].kind in POSITIONAL_KINDS
    return {item.name: item for item in (parameters[1:] if has_context else parameters)}
