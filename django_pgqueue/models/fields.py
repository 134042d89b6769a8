"""A field and an index that Django has only in an app of its own, and a field that reads whatever its column holds."""

from __future__ import annotations

from contextlib import suppress
from json import JSONDecodeError
from typing import TYPE_CHECKING, Any

from django.db import models

from ..serialization import readable

if TYPE_CHECKING:  # Django's class takes no parameters when the program runs
    Field = models.Field[list[Any], list[Any]]
else:
    Field = models.Field


class _ArrayField(Field):
    """A column of lists.

    Django's ArrayField needs `django.contrib.postgres` in INSTALLED_APPS (a check error since 6.1); this app
    asks for one line only, and needs neither lookups nor forms for it.
    """

    def get_internal_type(self) -> str:
        """Return a name that no backend maps to something else."""
        return type(self).__name__

    def value_to_string(self, obj: models.Model) -> Any:
        """Return the list itself, which serializers can write."""
        return self.value_from_object(obj)


class TextArrayField(_ArrayField):
    """A PostgreSQL `text[]`, a list of str in Python."""

    description = "list of text"

    def db_type(self, connection: Any) -> str:
        """Return the column's type."""
        return "text[]"


class IntegerArrayField(_ArrayField):
    """A PostgreSQL `integer[]`, a list of int in Python."""

    description = "list of whole numbers"

    def db_type(self, connection: Any) -> str:
        """Return the column's type."""
        return "integer[]"


class ReadableJSONField(models.JSONField):
    """A JSONField that gives something to show for every `jsonb`, where Django's raises for what Python cannot read.

    One such row, which plain SQL may have written, would break each query that finds it.
    """

    def from_db_value(self, value: Any, expression: Any, connection: Any) -> Any:
        """Return the value of the column's JSON text."""
        if isinstance(value, str):
            with suppress(JSONDecodeError):
                return readable(value)
        return value

    def deconstruct(self) -> Any:
        """Return the field as Django's, which it is for migrations."""
        name, _, args, kwargs = super().deconstruct()
        return name, "django.db.models.JSONField", args, kwargs


class GinIndex(models.Index):
    """An index over what is inside a column's values; Django's needs `django.contrib.postgres` as its field does."""

    def create_sql(self, model: Any, schema_editor: Any, using: str = "", **kwargs: Any) -> Any:
        """Return the statement."""
        return super().create_sql(model, schema_editor, using=" USING gin", **kwargs)
