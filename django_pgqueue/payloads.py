"""What may be enqueued, and renderings of outcomes that can always be stored."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Any

from .exceptions import InvalidPayload, UnsupportedType
from .plain import SURROGATE, name_of, plain
from .tracebacks import format_plain_stack, get_builtin_attribute, text_of

MAX_PAYLOAD_BYTES = 1024 * 1024
UNRENDERABLE = "<could not be rendered>"
MAX_MESSAGE_CHARS = 4_000
MAX_TRACEBACK_CHARS = 40_000
# Python refuses to read more than 4300.
LONGEST_INT = 4000

_LARGE_FLOAT = 1e16
_SPELLED = re.compile(r'"\\u0000(-?[0-9]+\.0)"')
_JSON_NAMES = {
    dict: "an object",
    list: "an array",
    str: "a string",
    int: "a number",
    float: "a number",
    bool: "a boolean",
    type(None): "null",
}
# Made once: json.dumps makes one for every call with arguments like these.
_SCAN: Any = vars(json.JSONDecoder())["scan_once"]  # what `json.loads` does, without what it does around it
_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))


@dataclass(frozen=True, slots=True, kw_only=True)
class ErrorText:
    """A rendering of an exception that PostgreSQL can store."""

    exception_class: str
    message: str
    traceback: str
    is_fallback: bool = False  # Whether formatting the exception raised an error.


def plain_arguments(args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[list[Any], dict[str, Any]]:
    """Return the arguments as the task will get them: normalised as `django.tasks` does, in the types of JSON.

    Raises InvalidPayload, naming the argument, for what JSON or PostgreSQL cannot hold: NUL, lone surrogates, NaN and
    Infinity; for another type UnsupportedType, which is a TypeError too.
    """
    try:
        named = dict(**kwargs)
    except TypeError as error:  # "keywords must be strings"
        raise UnsupportedType(
            f"{error}, not {', '.join(sorted({name_of(name) for name in kwargs}))}"
        ) from None
    for name in named:
        if not name.isascii() or "\x00" in name:
            plain(name, f"the name of kwargs[{name!r}]")
    return plain(args, "args", depth=-1), plain(named, "kwargs", depth=-1)


def encode_payload(args: Sequence[Any], kwargs: Mapping[str, Any], **more: Any) -> str:
    """Return the JSON text of a job's arguments, and of its `run_after`, `run_in` or `using` if there is one.

    Raises InvalidPayload as `plain_arguments` does, and for more than MAX_PAYLOAD_BYTES bytes of JSON. PostgreSQL
    does not keep the order of the keys of a dict, nor the sign of -0.0.
    """
    return write_payload(*plain_arguments(args, kwargs), **more)


def write_payload(
    args: list[Any],
    kwargs: dict[str, Any],
    *,
    run_after: datetime | None = None,
    run_in: timedelta | None = None,
    using: dict[str, Any] | None = None,
) -> str:
    """Do as `encode_payload` with arguments that are plain already."""
    payload: dict[str, Any] = {"args": args, "kwargs": kwargs}
    # For results, which name the task as it was enqueued: the row's own time moves with each retry.
    if run_after is not None:
        payload["run_after"] = run_after.isoformat()
    if run_in is not None:
        payload["delay"] = run_in.total_seconds()
    if using is not None:
        payload["using"] = using
    return _dump(payload, "the arguments")


def decode_payload(text: str) -> tuple[list[Any], dict[str, Any]]:
    """Return the positional and keyword arguments in a payload.

    Raises InvalidPayload for another shape, which plain SQL may have written, and for what Python cannot read. It says
    what is wrong, never what was in it.
    """
    try:
        payload, end = _SCAN(text, 0)
        if end == len(text) and type(payload) is dict:
            args, kwargs = payload.get("args"), payload.get("kwargs")
            if type(args) is list and type(kwargs) is dict:
                return args, kwargs  # almost every payload
    except (StopIteration, ValueError, RecursionError):
        pass  # it says why below
    try:
        payload = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise InvalidPayload(f"the payload cannot be read: {error}") from None
    args, kwargs = arguments_in(payload)
    if (
        type(payload) is dict
        and payload.get("args", args) is args
        and payload.get("kwargs", kwargs) is kwargs
    ):
        return args, kwargs
    raise InvalidPayload(f'the payload must be {{"args": [...], "kwargs": {{...}}}}, not {_shape(payload)}')


def _shape(payload: object) -> str:
    """Say of which types a payload is."""
    if not isinstance(payload, dict):
        return _JSON_NAMES[type(payload)]
    parts = [
        f'"{name}": {_JSON_NAMES[type(payload[name])]}' for name in ("args", "kwargs") if name in payload
    ]
    return f"{{{', '.join(parts)}}}"


def readable(text: str) -> Any:
    """Return the value of a JSON text, for showing: the text itself where that has more levels than Python reads.

    A number with more digits than Python reads is the text of them. Plain SQL may have written either.
    """
    try:
        return json.loads(text)
    except RecursionError:
        return text
    except ValueError:
        return json.loads(
            text, parse_int=lambda digits: int(digits) if len(digits) <= LONGEST_INT else digits
        )


def times_in(payload: object) -> dict[str, datetime | timedelta | None] | None:
    """Return `run_after` and `run_in` as a task was enqueued with them; None if the payload tells of neither."""
    parts = payload if isinstance(payload, dict) else {}
    run_after, delay = parts.get("run_after"), parts.get("delay")
    try:
        if isinstance(run_after, str):
            return {"run_after": datetime.fromisoformat(run_after), "run_in": None}
        if isinstance(delay, int | float):
            return {"run_after": None, "run_in": timedelta(seconds=delay)}
    except (ValueError, OverflowError):
        pass
    return None


def arguments_in(payload: object) -> tuple[list[Any], dict[str, Any]]:
    """Return the arguments in a decoded payload, for showing: empty ones where it has another shape."""
    parts = payload if isinstance(payload, dict) else {}
    args, kwargs = parts.get("args"), parts.get("kwargs")
    return args if isinstance(args, list) else [], kwargs if isinstance(kwargs, dict) else {}


def encode_result(value: Any) -> str | None:
    """Return the JSON text of a task's return value, None for None; normalised as arguments are.

    Raises InvalidPayload as `encode_payload` does.
    """
    return None if value is None else encode(value, "the return value")


def encode(value: Any, what: str) -> str:
    """Return the JSON text of any value; `what` names it in errors. Raises InvalidPayload as `encode_payload` does."""
    return _dump(plain(value, what), what)


def _dump(value: Any, what: str) -> str:
    try:
        text = _json(value)
        if "e+" in text:
            text = _SPELLED.sub(r"\1", _json(_spelled(value)))
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidPayload(f"{what} cannot be written as JSON: {error}") from error
    size = len(text.encode())
    if size > MAX_PAYLOAD_BYTES:
        raise InvalidPayload(
            f"{what}: {size} bytes as JSON are more than {MAX_PAYLOAD_BYTES}; pass a reference instead"
        )
    return text


def _json(value: Any) -> str:
    return _ENCODER.encode(value)


def _spelled(value: Any) -> Any:
    """Mark the large floats: jsonb keeps 1e+23 as a whole number, but 100000000000000000000000.0 as it is.

    The mark is a NUL, which no text that got this far contains.
    """
    if isinstance(value, float) and abs(value) >= _LARGE_FLOAT:
        return f"\x00{Decimal(float.__repr__(value)):f}.0"
    if isinstance(value, list | tuple):
        return [_spelled(item) for item in value]
    if isinstance(value, dict):
        return {key: _spelled(item) for key, item in value.items()}
    return value


def render_exception(error: BaseException) -> ErrorText:
    """Return a bounded rendering of an exception that PostgreSQL can store. Never raises.

    If the traceback cannot be formatted, a plain list of frames is used, without chained exceptions or notes.
    """
    # django.tasks records an unsupported type as a TypeError.
    recorded = TypeError() if issubclass(type(error), UnsupportedType) else error
    name = _rendered(lambda: name_of(recorded), 500)
    message = _rendered(lambda: str(error), MAX_MESSAGE_CHARS)
    traceback = _rendered(lambda: text_of(error), MAX_TRACEBACK_CHARS)
    is_fallback = UNRENDERABLE in (name, message, traceback)
    if traceback == UNRENDERABLE:
        traceback = _rendered(lambda: f"{format_plain_stack(error)}{name}: {message}\n", MAX_TRACEBACK_CHARS)
    return ErrorText(exception_class=name, message=message, traceback=traceback, is_fallback=is_fallback)


def get_loggable_exception(error: BaseException | None, text: ErrorText | None) -> BaseException | None:
    """Return `error`, or a placeholder with the same frames if its rendering `text` needed a fallback.

    Log handlers format the exception again. They would hit the same error and lose the record.
    """
    if error is None or text is None or not text.is_fallback:
        return error
    placeholder = RuntimeError(f"{text.exception_class}: {text.message}")
    return placeholder.with_traceback(get_builtin_attribute(error, "__traceback__"))


def storable(text: str, limit: int) -> str:
    """Return `text` as PostgreSQL can hold it: NUL shown as U+2400, lone surrogates as U+FFFD, the middle cut."""
    if len(text) > limit:
        half = limit // 2
        text = f"{text[:half]}\n… {len(text) - 2 * half} characters left out …\n{text[-half:]}"
    return SURROGATE.sub("\ufffd", text.replace("\x00", "\u2400"))


def _rendered(render: Any, limit: int) -> str:
    try:
        return storable(str.__str__(render()), limit)
    except BaseException:  # a __str__ of the user's may raise anything; the outcome must still be stored
        return UNRENDERABLE
