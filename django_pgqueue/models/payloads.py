"""The query expression with which the admin and the commands read a job's payload without its sensitive values."""

from __future__ import annotations

from django.db.models import Func

from ..redaction import REDACTED
from .fields import ReadableJSONField


class HideSensitiveArguments(Func):
    """A job's payload, with asterisks in place of the arguments that its "sensitive" key lists.

    This is the SQL equivalent of `redaction.hide_sensitive_arguments()`, for values that may be too large to
    transfer. It does not cover nested calls.
    """

    output_field = ReadableJSONField()
    # Every reference to a large column reads and decompresses it again. `#> '{}'` makes one copy in memory, and
    # OFFSET 0 keeps the planner from inlining it. jsonb_each() would write a large value to a temporary file.
    template = f"""(
        SELECT CASE WHEN jsonb_typeof(sensitive) = 'array' THEN document || (
            CASE WHEN jsonb_typeof(args) = 'array' THEN jsonb_build_object('args', (
                SELECT COALESCE(jsonb_agg(
                    CASE WHEN sensitive @> to_jsonb(place) THEN '"{REDACTED}"' ELSE args -> place END ORDER BY place
                ), '[]')
                FROM generate_series(0, jsonb_array_length(args) - 1) AS place
            )) ELSE '{{}}' END ||
            CASE WHEN jsonb_typeof(kwargs) = 'object' THEN jsonb_build_object('kwargs', kwargs || (
                SELECT COALESCE(jsonb_object_agg(keyword, '{REDACTED}'::text), '{{}}')
                FROM jsonb_object_keys(kwargs) AS keyword WHERE sensitive @> to_jsonb(keyword)
            )) ELSE '{{}}' END
        ) ELSE document END
        FROM (
            SELECT document, document -> 'sensitive', document -> 'args', document -> 'kwargs'
            FROM (SELECT %(expressions)s #> '{{}}' OFFSET 0) AS stored (document) OFFSET 0
        ) AS parts (document, sensitive, args, kwargs)
    )"""
