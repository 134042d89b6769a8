"""The query expressions with which the admin and the commands read a payload that may be large or sensitive."""

from django.db.models import Case, Func, IntegerField, TextField, When
from django.db.models.functions import Cast, Length
from django.db.models.lookups import LessThanOrEqual

from ..redaction import REDACTED
from ..serialization import LAYOUT_KEY
from .fields import ReadableJSONField


def build_payload_text_expression(max_size: int) -> Case:
    """Return a query expression that reads a job's stored arguments as JSON text.

    The result is NULL if the text is longer than `max_size` characters. The stored size is checked first, so
    that PostgreSQL does not read a large value only to measure it.
    """
    text = Cast("payload", TextField())
    stored_size = Func("payload", function="pg_column_size", output_field=IntegerField())
    text_if_short = Case(When(LessThanOrEqual(Length(text), max_size), then=text))
    return Case(When(LessThanOrEqual(stored_size, max_size), then=text_if_short))


class HideSensitiveArguments(Func):
    """A job's payload, with asterisks in place of the arguments that its "sensitive" key lists.

    This is the SQL equivalent of `redaction.hide_sensitive_arguments()`, for values that may be too large to
    transfer. It does not cover the failure callback.
    """

    output_field = ReadableJSONField()
    # Every reference to a large column reads and decompresses it again. `#> '{}'` makes one copy in memory, and
    # OFFSET 0 keeps the planner from inlining it. jsonb_each() would write a large value to a temporary file.
    # IN builds one hash table, whereas `@>` scans the list for each argument. IS TRUE prevents a nested loop join.
    template = f"""(
        SELECT CASE WHEN jsonb_typeof(sensitive) = 'array' THEN (document - '{LAYOUT_KEY}') || (
            CASE WHEN jsonb_typeof(args) = 'array' THEN jsonb_build_object('args', (
                SELECT COALESCE(jsonb_agg(
                    CASE WHEN to_jsonb(place) IN (SELECT jsonb_array_elements(sensitive))
                        THEN '"{REDACTED}"' ELSE args -> place END ORDER BY place
                ), '[]')
                FROM generate_series(0, jsonb_array_length(args) - 1) AS place
            )) ELSE '{{}}' END ||
            CASE WHEN jsonb_typeof(kwargs) = 'object' THEN jsonb_build_object('kwargs', kwargs || (
                SELECT COALESCE(jsonb_object_agg(keyword, '{REDACTED}'::text), '{{}}')
                FROM jsonb_object_keys(kwargs) AS keyword
                WHERE (to_jsonb(keyword) IN (SELECT jsonb_array_elements(sensitive))) IS TRUE
            )) ELSE '{{}}' END
        ) ELSE document END
        FROM (
            SELECT document, document -> 'sensitive', document -> 'args', document -> 'kwargs'
            FROM (SELECT %(expressions)s #> '{{}}' OFFSET 0) AS stored (document) OFFSET 0
        ) AS parts (document, sensitive, args, kwargs)
    )"""
