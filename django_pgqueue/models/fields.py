"""Custom fields for the queue's models.

Django's `ArrayField` requires `django.contrib.postgres` in INSTALLED_APPS. The minimal versions
in this module do not.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from django.db import models

from ..serialization import load_json_lenient

if TYPE_CHECKING:  # Field is generic only in django-stubs.
    Field = models.Field[list[Any], list[Any]]
else:
    Field = models.Field


class _ArrayField(Field):
    """Base class for PostgreSQL array columns, without array lookups or form fields."""

    def value_to_string(self, obj: models.Model) -> str:
        """Return the list as JSON text for a fixture. The XML serializer accepts only text."""
        return json.dumps(self.value_from_object(obj))

    def to_python(self, value: Any) -> Any:
        """Convert the JSON text in a fixture to a list."""
        return json.loads(value) if isinstance(value, str) else value


class TextArrayField(_ArrayField):
    """A list of strings, stored as a PostgreSQL `text[]`."""

    description = "List of strings"

    def db_type(self, connection: Any) -> str:
        return "text[]"


class IntegerArrayField(_ArrayField):
    """A list of integers, stored as a PostgreSQL `integer[]`."""

    description = "List of integers"

    def db_type(self, connection: Any) -> str:
        return "integer[]"


class ReadableJSONField(models.JSONField):
    """A JSONField that returns a displayable substitute for JSON that Python cannot decode.

    Raw SQL can store such values in a `jsonb` column. With Django's JSONField, one such row would make every query
    that loads it raise an exception.
    """

    def from_db_value(self, value: Any, expression: Any, connection: Any) -> Any:
        """Decode the column's JSON text."""
        if isinstance(value, str):
            with suppress(json.JSONDecodeError):
                return load_json_lenient(value)
        return value

    def deconstruct(self) -> Any:
        """Appear in migrations as Django's JSONField, which has the same column type."""
        name, _, args, kwargs = super().deconstruct()
        return name, "django.db.models.JSONField", args, kwargs
