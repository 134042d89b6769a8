"""Read a job's arguments and format them as one line of redacted text, for the job list and its search."""

from __future__ import annotations

import sys
from collections.abc import Callable
from datetime import timedelta
from typing import Any

from django.db.models import Case, DateTimeField, Func, IntegerField, TextField, When
from django.db.models.functions import Cast, Coalesce, Length, Now
from django.db.models.lookups import LessThan, LessThanOrEqual

from ..models.payloads import HideSensitiveArguments
from ..redaction import hide_sensitive_arguments
from .display import parse_json, truncate


class JsonTextIfShort(Func):
    """A JSON expression as text, or NULL if it exceeds `max_size` characters. It is evaluated only once."""

    output_field = TextField()
    template = """(
        SELECT content FROM (SELECT %(expressions)s::text OFFSET 0) AS converted (content)
        WHERE length(content) <= %(max_size)d
    )"""


def build_payload_text_expression(max_size: int) -> Case:
    """Return a query expression that reads a job's stored arguments as JSON text.

    The result is NULL if the text is longer than `max_size` characters. The stored size is checked first, so
    that PostgreSQL does not read a large value only to measure it.
    """
    text = Cast("payload", TextField())
    stored_size = Func("payload", function="pg_column_size", output_field=IntegerField())
    text_if_short = Case(When(LessThanOrEqual(Length(text), max_size), then=text))
    return Case(When(LessThanOrEqual(stored_size, max_size), then=text_if_short))


def build_listed_payload_expression(max_size: int, time_limit: timedelta) -> Coalesce:
    """Like `build_payload_text_expression()`, but also read a payload that is short without its sensitive values.

    PostgreSQL must read a whole payload to remove those values. It stops doing so, and returns NULL for the
    remaining large payloads, once the statement has run for `time_limit`.
    """
    text = JsonTextIfShort(HideSensitiveArguments("payload"), max_size=max_size)
    text_if_sensitive = Case(When(payload__has_key="sensitive", then=text))
    has_time = LessThan(Func(function="clock_timestamp", output_field=DateTimeField()), Now() + time_limit)
    return Coalesce(build_payload_text_expression(max_size), Case(When(has_time, then=text_if_sensitive)))


def parse_json_and_hide_sensitive_arguments(text: str) -> Any:
    """Parse stored JSON for display. Use this before `redact()`, so that an override never sees a sensitive value."""
    value = parse_json(text)
    return hide_sensitive_arguments(value) if '"sensitive"' in text else value


def format_arguments(
    payload_text: str, redact: Callable[[Any], Any], *, max_value_chars: int = sys.maxsize
) -> str:
    """Format a JSON payload like the arguments of a call, such as `42, email="ada@example.com"`.

    Each argument is redacted and then shortened to `max_value_chars`. Strings are not escaped, so that a
    search finds text that contains quotes or backslashes.
    """
    try:
        match redact(parse_json_and_hide_sensitive_arguments(payload_text)):
            case {"args": list(args), "kwargs": dict(kwargs)}:
                parts = [truncate(format_value(value), max_value_chars) for value in args]
                for name, value in kwargs.items():
                    parts.append(f"{name}={truncate(format_value(value), max_value_chars)}")
                return ", ".join(parts)
            case payload:  # Raw SQL or a custom redact() can produce any JSON value.
                return format_value(payload)
    except RecursionError:
        return "…"


def format_value(value: Any) -> str:
    """Format a parsed JSON value on one line, without escaping its strings."""
    if isinstance(value, str):
        return f'"{value}"'
    if isinstance(value, list):
        return f"[{', '.join([format_value(item) for item in value])}]"
    if isinstance(value, dict):
        items = [f'"{name}": {format_value(item)}' for name, item in value.items()]
        return f"{{{', '.join(items)}}}"
    return str(value)
