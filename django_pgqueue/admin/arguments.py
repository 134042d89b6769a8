"""Read a job's arguments and format them as one line of redacted text, for the job list and its search."""

import sys
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from django.db.models import Case, DateTimeField, Func, TextField, When
from django.db.models.functions import Coalesce, Now
from django.db.models.lookups import LessThan
from django.utils.translation import gettext as _

from ..models.payloads import HideSensitiveArguments, build_payload_text_expression
from ..monitoring.arguments import JobValueReader
from .display import truncate

if TYPE_CHECKING:
    from .rows import JobRow

MAX_ARGUMENT_CHARS = 60


class JsonTextIfShort(Func):
    """A JSON expression as text, or NULL if it exceeds `max_size` characters. It is evaluated only once."""

    output_field = TextField()
    template = """(
        SELECT content FROM (SELECT %(expressions)s::text OFFSET 0) AS converted (content)
        WHERE length(content) <= %(max_size)d
    )"""


def build_listed_payload_expression(max_size: int, time_limit: timedelta) -> Coalesce:
    """Like `build_payload_text_expression()`, but also read a payload that is short without its sensitive values.

    PostgreSQL must read a whole payload to remove those values. It stops doing so, and returns NULL for the
    remaining large payloads, once the statement has run for `time_limit`.
    """
    text = JsonTextIfShort(HideSensitiveArguments("payload"), max_size=max_size)
    text_if_sensitive = Case(When(payload__has_key="sensitive", then=text))
    has_time = LessThan(Func(function="clock_timestamp", output_field=DateTimeField()), Now() + time_limit)
    return Coalesce(build_payload_text_expression(max_size), Case(When(has_time, then=text_if_sensitive)))


def format_listed_arguments(job: JobRow, reader: JobValueReader) -> str:
    """Format the arguments of a job that has the job list's `payload_text` annotation."""
    if job.payload_text is None:
        return _("The arguments are too large to list.")
    return format_arguments(job.task, job.payload_text, reader, max_value_chars=MAX_ARGUMENT_CHARS)


def format_arguments(
    task: str, payload_text: str, reader: JobValueReader, *, max_value_chars: int = sys.maxsize
) -> str:
    """Format a JSON payload like the arguments of a call, such as `order_id=42, email="ada@example.com"`.

    Each argument is redacted and then shortened to `max_value_chars`. Strings are not escaped, so that a
    search finds text that contains quotes or backslashes.
    """
    try:
        match reader.read(payload_text, task=task):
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
    if isinstance(value, dict | frozendict):
        items = [f'"{name}": {format_value(item)}' for name, item in value.items()]
        return f"{{{', '.join(items)}}}"
    return str(value)
