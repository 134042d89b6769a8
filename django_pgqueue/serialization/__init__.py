"""Convert job arguments, results and headers to and from their stored form.

The backend and the worker use this module. Values are normalized as in `django.tasks`, and rejected if
PostgreSQL cannot store them.

Tasks declared with `django_pgqueue.task` also accept the `EXTENDED_TYPES`, such as UUID and Decimal, which are
stored as JSON objects with a type tag. Decoding does not depend on the task, so it works without importing one.
The dictionaries of those tasks also keep their order and their keys' types, which `layouts` records.
"""

import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from types import MappingProxyType
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from django.utils.dateparse import parse_duration
from django.utils.duration import duration_iso_string

from ..constants import LIMIT_SOURCE_KEY, MAX_ARGUMENT_BYTES, MIN_RESULT_BYTES
from ..exceptions import InvalidPayload, UnsupportedType
from .layouts import describe_layout, format_key, restore_layout
from .normalization import EXTENDED_TYPES, LARGE_FLOAT, MAX_DEPTH, SURROGATE, Normalizer, SizeExceeded
from .normalization import TYPE_TAG as TYPE_TAG
from .normalization import get_class_path as get_class_path

LAYOUT_KEY = "__pgqueue_layout__"  # The key under which a payload stores the layout of its arguments.
MAX_EXPANSION = 4  # How many times their size limit arguments or a result may take when they are read back.

# A worker would try for ever to save a result that PostgreSQL refuses.
_MAX_JSONB_BYTES = 2**28 - 1
_ALWAYS_FITS_JSONB_BYTES = 32 * 1024**2

_STRING = re.compile(r'"(?:[^"\\]++|\\.)*+"')
_STRING_OR_NEGATIVE_EXPONENT = re.compile(rf"{_STRING.pattern}|e-([0-9]+)")


def normalize_arguments(
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    *,
    extended_types: bool = False,
    hide_keys: bool = False,
    max_bytes: int = MAX_ARGUMENT_BYTES.maximum,
) -> tuple[list[Any], dict[str, Any]]:
    """Convert a call's arguments to JSON types, as `django.tasks` does.

    Raise InvalidPayload for NUL characters, lone surrogates, NaN, NaT, infinity and arguments that are certain to
    exceed `max_bytes`, and UnsupportedType for other types. If `extended_types` is true, values of the EXTENDED_TYPES
    and the types of keys are left unchanged.
    """
    try:
        keywords = dict(**kwargs)
    except TypeError as error:  # "keywords must be strings"
        raise UnsupportedType(
            f"{error}, not {', '.join(sorted({get_class_path(name) for name in kwargs}))}"
        ) from None
    for name in keywords:
        if not name.isascii() or "\x00" in name:
            normalize_json(name, f"the name of kwargs[{name!r}]")
    normalizer = Normalizer(max_bytes, extended_types, keep_keys=extended_types)
    try:
        positional = normalizer.normalize(args, "args", -1, hide_keys)
        return positional, normalizer.normalize(keywords, "kwargs", -1, hide_keys) if keywords else keywords
    except SizeExceeded as error:
        raise build_size_error("the arguments", error.size, max_bytes, is_exact=False) from None


def encode_normalized_payload(
    args: list[Any],
    kwargs: dict[str, Any],
    *,
    max_bytes: int = MAX_ARGUMENT_BYTES.default,
    sensitive: Sequence[str | int] = (),
    secret_positions: Sequence[int] | None = None,
    run_after: datetime | None = None,
    run_in: timedelta | None = None,
    using: dict[str, Any] | None = None,
    on_failure: dict[str, Any] | None = None,
    retry_refusal: str | None = None,
    limit_source: str | None = None,
    keep_layout: bool = False,
    keep_keyword_order: bool = False,
) -> str:
    """Encode a job's payload as JSON, given arguments that `normalize_arguments()` has already validated.

    `sensitive` lists the keyword names and the positions of the arguments that operators must not see.
    `secret_positions` lists the arguments whose parameters have names such as `password`. Even if it is empty, it
    records that the sender knew the task.
    `retry_refusal` is a sentence that says why operators cannot retry the job. Raise InvalidPayload if the JSON is
    larger than `max_bytes`, or if tiny floats would expand it to several times that size. PostgreSQL does not
    preserve the sign of -0.0.

    `keep_layout` records the layout of the dictionaries among the arguments, and `keep_keyword_order` adds that of
    `kwargs` itself. The record does not count towards `max_bytes`.
    """
    payload: dict[str, Any] = {"args": args, "kwargs": kwargs}
    if sensitive:
        payload["sensitive"] = list(sensitive)
    if secret_positions is not None:
        payload["secret_positions"] = list(secret_positions)
    # Results report the start time that was requested, but the job's run_after column changes with each
    # retry.
    if run_after is not None:
        payload["run_after"] = run_after.isoformat()
    if run_in is not None:
        payload["delay"] = run_in.total_seconds()
    if using is not None:
        payload["using"] = using
    if on_failure is not None:
        payload["on_failure"] = on_failure
    if retry_refusal is not None:
        payload["retry_refusal"] = retry_refusal
    if limit_source is not None:
        payload[LIMIT_SOURCE_KEY] = limit_source
    text = _encode_json_with_size_limit(payload, "the arguments", max_bytes)
    _check_float_expansion(text, "the arguments", max_bytes)
    may_need_layout = keep_layout and (text.count("{") > 2 or (keep_keyword_order and len(kwargs) > 1))
    if may_need_layout and (layout := describe_argument_layout(args, kwargs, keep_keyword_order)):
        text = add_to_payload(text, LAYOUT_KEY, layout)
        _check_jsonb_size(text, len(text.encode()), "the arguments")
    return text


def describe_argument_layout(args: list[Any], kwargs: dict[str, Any], keep_keyword_order: bool) -> str | None:
    """Return the layout that `get_payload_arguments()` expects under LAYOUT_KEY, or None if the call needs none."""
    return describe_layout([args, kwargs if keep_keyword_order else _sort_like_jsonb(kwargs.items())])


def add_to_payload(payload: str, name: str, text: str) -> str:
    """Add an option to an encoded payload."""
    return f"{payload[:-1]},{_ENCODER.encode(name)}:{_ENCODER.encode(text)}}}"


def decode_payload(text: str) -> tuple[list[Any], dict[str, Any]]:
    """Parse a job's JSON payload, and return the task's positional and keyword arguments.

    Raise InvalidPayload if the payload is malformed. The error message does not reveal argument values.
    """
    try:
        payload = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise InvalidPayload(f"the payload cannot be read: {error}") from None
    if type(payload) is dict:
        args, kwargs = payload.get("args", []), payload.get("kwargs", {})
        if type(args) is list and type(kwargs) is dict:
            if TYPE_TAG in text:
                return get_payload_arguments(payload)
            restore_layout([args, kwargs], payload.get(LAYOUT_KEY))
            return args, kwargs
    raise InvalidPayload('the payload must be a JSON object of the form {"args": [...], "kwargs": {...}}')


# By default, Python cannot parse integers of more than 4,300 digits.
MAX_INT_DIGITS = 4000


def load_json_lenient(text: str) -> Any:
    """Parse stored JSON for display, even if it exceeds the limits of Python's JSON parser.

    JSON that is nested too deeply is returned as text. Integers with too many digits become strings.
    """
    try:
        return json.loads(text)
    except RecursionError:
        return text
    except ValueError:
        return json.loads(
            text, parse_int=lambda digits: int(digits) if len(digits) <= MAX_INT_DIGITS else digits
        )


def _decode_json_object_for_display(value: dict[str, Any]) -> Any:
    value.pop(LAYOUT_KEY, None)
    decoded = from_tagged_json(value) if TYPE_TAG in value else value
    return decoded if isinstance(decoded, dict) else str(decoded)


_DISPLAY_DECODER = json.JSONDecoder(
    object_hook=_decode_json_object_for_display,
    parse_int=lambda digits: int(digits) if len(digits) <= MAX_INT_DIGITS else digits,
)


def parse_json_for_display(text: str) -> Any:
    """Parse stored JSON, converting values such as UUIDs, decimals and dates to strings, and omitting layouts.

    Deeply nested input raises RecursionError.
    """
    return _DISPLAY_DECODER.decode(text)


def get_requested_start_time(payload: object) -> dict[str, datetime | timedelta | None] | None:
    """Return the start time (`run_after`) and delay (`run_in`) in a job's payload, or None if it has neither."""
    parts = payload if isinstance(payload, dict) else {}
    run_after, delay = parts.get("run_after"), parts.get("delay")
    try:
        if isinstance(run_after, str):
            return {"run_after": datetime.fromisoformat(run_after), "run_in": None}
        if isinstance(delay, int | float):
            return {"run_after": None, "run_in": timedelta(seconds=delay)}
    except ValueError, OverflowError:
        pass
    return None


def get_payload_arguments(payload: object) -> tuple[list[Any], dict[str, Any]]:
    """Return the args and kwargs of a decoded payload, substituting empty values if they are malformed."""
    parts = payload if isinstance(payload, dict) else {}
    args, kwargs = from_tagged_json(parts.get("args")), from_tagged_json(parts.get("kwargs"))
    restore_layout([args, kwargs], parts.get(LAYOUT_KEY))
    return args if isinstance(args, list) else [], kwargs if isinstance(kwargs, dict) else {}


def encode_result(
    value: Any,
    *,
    extended_types: bool = False,
    max_bytes: int = MAX_ARGUMENT_BYTES.default,
    label: str = "the return value",
) -> str | None:
    """Encode a task's result or a `once()` value as JSON, or return None if the value is None.

    If the value needs a layout, that follows on a second line. Call `split_result()` to store the two.

    `max_bytes` is the MAX_ARGUMENT_BYTES option, and counts as at least MIN_RESULT_BYTES. Raise InvalidPayload if the
    value cannot be stored.
    """
    if value is None:
        return None
    max_bytes = max(max_bytes, MIN_RESULT_BYTES)
    value = normalize_json(
        value, label, extended_types=extended_types, keep_keys=extended_types, max_bytes=max_bytes
    )
    text = _encode_json_with_size_limit(value, label, max_bytes)
    if len(text) > MIN_RESULT_BYTES:
        _check_float_expansion(text, label, max_bytes)
    layout = describe_layout(value) if extended_types and "{" in text else None
    return text if layout is None else f"{text}\n{layout}"


def split_result(text: str | None) -> tuple[str | None, str | None]:
    """Return the JSON and the layout in the output of `encode_result()`."""
    if text is None:
        return None, None
    document, _, layout = text.partition("\n")
    return document, layout or None


def decode_result(text: str | None) -> Any:
    """Return the value that `encode_result()` encoded, as it will be read from the database."""
    return restore_result(*load_result_columns(text))


def load_result_columns(text: str | None) -> tuple[Any, str | None]:
    """Return the `result` and `result_layout` that a model would have for the output of `encode_result()`."""
    document, layout = split_result(text)
    return None if document is None else load_like_jsonb(document), layout


def restore_result(stored: Any, layout: str | None) -> Any:
    """Return the value that a job or an effect has stored in `result` and `result_layout`."""
    return restore_layout(from_tagged_json(stored), layout)


def _sort_like_jsonb(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    return dict(sorted(pairs, key=lambda pair: (len(pair[0].encode()), pair[0])))


_JSONB_DECODER = json.JSONDecoder(
    object_pairs_hook=_sort_like_jsonb, parse_float=lambda digits: float(digits) or 0.0
)


def load_like_jsonb(text: str) -> Any:
    """Parse JSON as if PostgreSQL had stored it, which sorts keys by length and then by bytes, and has no -0.0."""
    return _JSONB_DECODER.decode(text)


# The class, formatter and parser for each tag. datetime is a subclass of date, so it must come first.
_CODECS: dict[str, tuple[type, Callable[[Any], str], Callable[[str], Any]]] = {
    "uuid": (UUID, UUID.__str__, UUID),
    "decimal": (Decimal, Decimal.__str__, Decimal),
    "datetime": (datetime, datetime.isoformat, datetime.fromisoformat),
    "date": (date, date.isoformat, date.fromisoformat),
    "time": (time, time.isoformat, time.fromisoformat),
    "timedelta": (timedelta, duration_iso_string, parse_duration),
}


def to_tagged_json(value: Any) -> Any:
    """Replace UUIDs, decimals, dates, times and durations with JSON objects that record their type and value.

    For example, `Decimal("1.50")` becomes `{"__pgqueue_type__": "decimal", "value": "1.50"}`. Keys in the
    user's data that start with `__pgqueue_type__` are escaped with a trailing underscore.
    """
    if isinstance(value, list):
        return [to_tagged_json(item) for item in value]
    if isinstance(value, dict):
        return {
            f"{key}_" if key.startswith(TYPE_TAG) else key: to_tagged_json(item)
            for key, item in zip(map(format_key, value), value.values(), strict=True)
        }
    return _encode_value_with_type_tag(value) if isinstance(value, EXTENDED_TYPES) else value


def from_tagged_json(value: Any, depth: int = -1) -> Any:
    """Restore the UUIDs, decimals, dates, times and durations that `to_tagged_json()` encoded.

    An object with an unknown type or a malformed value is left as a dictionary, without raising an error.
    """
    if depth > MAX_DEPTH + 1:  # Only raw SQL can store deeper data, which could exhaust the stack.
        return value
    if isinstance(value, list):
        return [from_tagged_json(item, depth + 1) for item in value]
    if not isinstance(value, dict):
        return value
    if TYPE_TAG in value:
        return _decode_value_with_type_tag(value)
    return {
        key.removesuffix("_") if key.startswith(TYPE_TAG) else key: from_tagged_json(item, depth + 1)
        for key, item in value.items()
    }


def _encode_value_with_type_tag(value: Any) -> dict[str, Any]:
    for name, (cls, format_value, _) in _CODECS.items():
        if isinstance(value, cls):
            tagged: dict[str, Any] = {TYPE_TAG: name, "value": format_value(value)}
            # ISO 8601 has only a UTC offset, which is not enough for arithmetic across a DST change.
            if isinstance(zone := getattr(value, "tzinfo", None), ZoneInfo) and zone.key:
                tagged["zone"] = zone.key
            if getattr(value, "fold", 0):
                tagged["fold"] = 1
            return tagged
    raise TypeError(f"Unsupported type: {type(value)}")


def _decode_value_with_type_tag(tagged: dict[str, Any]) -> Any:
    try:
        _, _, parse = _CODECS[tagged[TYPE_TAG]]
        value = parse(tagged["value"])
        if "zone" in tagged:
            with suppress(ZoneInfoNotFoundError, OSError):  # The UTC offset still identifies the instant.
                value = value.replace(tzinfo=ZoneInfo(tagged["zone"]))
        if "fold" in tagged:
            value = value.replace(fold=tagged["fold"])
    except ArithmeticError, AttributeError, KeyError, TypeError, ValueError:
        return tagged
    return tagged if value is None else value


# Reused because json.dumps() creates a new encoder on every call with non-default options.
_ENCODER = json.JSONEncoder(
    ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_encode_value_with_type_tag
)
_MARKED_FLOAT = re.compile(r'"\\u0000(-?[0-9]+\.0)"')


def _encode_json(value: Any, label: str, *, tagged: bool) -> str:
    try:
        text = _ENCODER.encode(value)
        if tagged and TYPE_TAG in text:  # Otherwise there are no user keys to escape.
            value = to_tagged_json(value)
            text = _ENCODER.encode(value)
        if "e+" in text:
            text = _MARKED_FLOAT.sub(r"\1", _ENCODER.encode(_replace_large_floats_with_placeholders(value)))
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidPayload(f"{label} cannot be encoded as JSON: {error}") from error
    return text


def _encode_json_with_size_limit(value: Any, label: str, max_bytes: int) -> str:
    text = _encode_json(value, label, tagged=True)
    if (size := len(text) if text.isascii() else len(text.encode())) > max_bytes:
        raise build_size_error(label, size, max_bytes)
    _check_jsonb_size(text, size, label)
    return text


def _check_jsonb_size(text: str, size: int, label: str) -> None:
    if size > _ALWAYS_FITS_JSONB_BYTES and _estimate_jsonb_bytes(text, size) > _MAX_JSONB_BYTES:
        raise InvalidPayload(
            f"{label}: {size} bytes of JSON have more items than PostgreSQL can store in one value; store the data"
            " elsewhere and pass its ID"
        )


def _estimate_jsonb_bytes(text: str, size: int) -> int:
    """Estimate the size of a jsonb value, in which each item and key has a header. A digit can take 12 bytes."""
    skeleton = _STRING.sub("", text)
    return size + 14 * sum(map(skeleton.count, ",[{")) + 4 * skeleton.count(":")


def _check_float_expansion(text: str, label: str, max_bytes: int) -> None:
    # PostgreSQL writes out the zeros of a negative exponent, which makes a float up to 55 times as long.
    if len(text) * 55 > max_bytes * MAX_EXPANSION and "e-" in text:
        exponents = filter(None, _STRING_OR_NEGATIVE_EXPONENT.findall(text))
        size = len(text.encode()) + sum(int(digits) - len(digits) - 1 for digits in exponents)
        if size > max_bytes * MAX_EXPANSION:
            raise InvalidPayload(
                f"{label}: PostgreSQL would expand tiny floats, such as 1e-300, to about {size} bytes of JSON, over"
                f" {MAX_EXPANSION} times the limit of {max_bytes}; round them, pass them as strings"
                f"{_suggest_higher_limit(size / MAX_EXPANSION)}"
            )


def build_size_error(label: str, size: int, max_bytes: int, *, is_exact: bool = True) -> InvalidPayload:
    """Build the error for a value that takes `size` bytes of JSON, or at least that many."""
    return InvalidPayload(
        f"{label}: {'' if is_exact else 'at least '}{size} bytes of JSON exceed the limit of {max_bytes}; "
        f"store the data elsewhere and pass its ID{_suggest_higher_limit(size)}"
    )


def _suggest_higher_limit(required_bytes: float) -> str:
    if required_bytes > MAX_ARGUMENT_BYTES.maximum:
        return ""
    return ", or increase MAX_ARGUMENT_BYTES in the OPTIONS of TASKS"


def _replace_large_floats_with_placeholders(value: Any) -> Any:
    """Mark large floats so that they can be written to JSON without an exponent.

    PostgreSQL's jsonb turns 1e+23 into an integer, but preserves 100000000000000000000000.0. Each large float
    becomes a decimal string prefixed with NUL, which cannot occur in validated text. The caller then
    removes the prefix and the quotes.
    """
    if isinstance(value, float) and abs(value) >= LARGE_FLOAT:
        return f"\x00{Decimal(float.__repr__(value)):f}.0"
    if isinstance(value, list | tuple):
        return [_replace_large_floats_with_placeholders(item) for item in value]
    if isinstance(value, dict):
        return {key: _replace_large_floats_with_placeholders(item) for key, item in value.items()}
    return value


def sanitize_text(text: str, limit: int) -> str:
    """Make text safe to store in PostgreSQL, and truncate its middle if it exceeds `limit` characters.

    NUL characters become U+2400 and lone surrogates become U+FFFD.
    """
    if len(text) > limit:
        half = limit // 2
        text = f"{text[:half]}\n… {len(text) - 2 * half:,} characters left out …\n{text[-half:]}"
    return SURROGATE.sub("\ufffd", text.replace("\x00", "\u2400"))


def normalize_json(
    value: Any,
    path: str,
    *,
    depth: int = 0,
    extended_types: bool = False,
    keep_keys: bool = False,
    max_bytes: int = MAX_ARGUMENT_BYTES.maximum,
) -> Any:
    """Convert a value to the types that it would have after a JSON round trip.

    Mappings become dictionaries, sequences become lists, and bytes are decoded as UTF-8. `path` identifies
    the value in errors. Raise UnsupportedType for other non-JSON types, and InvalidPayload for NUL
    characters, lone surrogates, NaN, NaT, infinity, excessive nesting, colliding keys and a value that is certain to
    exceed `max_bytes`. If `extended_types` is true, values of the EXTENDED_TYPES are accepted and left unchanged.
    With `keep_keys`, so are keys that are numbers, booleans or None.
    """
    try:
        return Normalizer(max_bytes, extended_types, keep_keys=keep_keys).normalize(value, path, depth)
    except SizeExceeded as error:
        raise build_size_error(path, error.size, max_bytes, is_exact=False) from None


def reject_oversized_text(value: object, label: str) -> None:
    """Raise InvalidPayload if a list, tuple or dictionary is so large that `str()` could exhaust the memory."""
    if not isinstance(value, list | tuple | Mapping):
        return
    try:
        with suppress(InvalidPayload):  # The value need not be JSON.
            Normalizer(MAX_ARGUMENT_BYTES.default, True).normalize(value, label)
    except SizeExceeded as error:
        raise InvalidPayload(
            f"{label} must be a short string, not at least {error.size} bytes of data"
        ) from None


MAX_HEADERS_BYTES = 4096
NO_HEADERS: Mapping[str, Any] = MappingProxyType({})


def merge_headers(first: Mapping[str, Any] | None, second: Mapping[str, Any] | None) -> Any:
    """Merge two header mappings, with `second` taking precedence.

    If `second` is not a mapping, return it unchanged for the caller to validate.
    """
    if second is None or not isinstance(second, Mapping):
        return second
    return {**(first or {}), **second}


def encode_headers(headers: object) -> str:
    """Encode a job's headers as JSON.

    Raise InvalidPayload if they are not a mapping, cannot be encoded or exceed MAX_HEADERS_BYTES. The message
    does not reveal header values.
    """
    if not isinstance(headers, Mapping):
        raise InvalidPayload(
            f"headers must be a dict, such as {{'tenant': 42}}, not a {get_class_path(headers)}"
        )
    try:
        # The room to spare lets the error give the exact size of headers that are only somewhat too large.
        normalized = Normalizer(16 * MAX_HEADERS_BYTES, False).normalize(headers, "headers")
    except SizeExceeded as error:
        size = f"at least {error.size}"
    else:
        text = _encode_json(normalized, "headers", tagged=False)
        if len(text.encode()) <= MAX_HEADERS_BYTES:
            return text
        size = str(len(text.encode()))
    raise InvalidPayload(
        f"headers take {size} bytes as JSON, more than {MAX_HEADERS_BYTES}. Pass large values as task arguments."
    )


def decode_headers(text: str | None) -> Mapping[str, Any]:
    """Decode a job's headers into a read-only mapping, which is empty unless they are a JSON object."""
    return NO_HEADERS if text is None else freeze_headers(load_json_lenient(text))


def freeze_headers(headers: object) -> Mapping[str, Any]:
    """Return a read-only view of the headers, or an empty mapping if they are not a dictionary."""
    return MappingProxyType(headers) if isinstance(headers, dict) else NO_HEADERS
