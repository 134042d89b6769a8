"""Keep the unique keys of different tenants apart, in projects that use django-tenants or django-pgschemas.

All tenants share the job table, but each has its own order 42. A key that is built in a tenant's schema is therefore
stored as "[schema] order-42". The backend adds the schema, and results and test helpers remove it.
"""

import re
import sys
from urllib.parse import quote

from django.db import connections

from .arguments import shorten_key
lazy from ..db.session_state import has_tenants

_SCHEMA_PREFIX = re.compile(r"\A\[[^\]]*\] ")


def add_schema_to_key(key: str) -> str:
    """Return the unique key to store for a job that is enqueued in the current schema."""
    schema = _get_current_schema()
    # A key in the public schema stays as it is, unless it could be mistaken for a tenant's.
    if schema is None or not (schema or _SCHEMA_PREFIX.match(key)):
        return key
    return shorten_key(f"[{quote(schema)}] {key}")


def remove_schema_from_key(key: str) -> str:
    """Return a stored unique key without the schema that `add_schema_to_key()` has added."""
    return key if _get_current_schema() is None else _SCHEMA_PREFIX.sub("", key)


def get_schema_prefix(key: str) -> str:
    """Return the text that `add_schema_to_key()` may have put before a stored unique key, in any schema."""
    return key.removesuffix(_SCHEMA_PREFIX.sub("", key))


def _get_current_schema() -> str | None:
    """Return the current tenant's schema, "" for the public schema, or None if the project has no tenants."""
    if utils := sys.modules.get("django_tenants.utils"):
        connection = connections[utils.get_tenant_database_alias()]
        if has_tenants(connection):
            schema = str(connection.schema_name)  # type: ignore[attr-defined]
            return "" if schema == utils.get_public_schema_name() else schema
    if pgschemas := sys.modules.get("django_pgschemas.schema"):
        schema = str(pgschemas.get_current_schema().schema_name)
        return "" if schema == "public" else schema
    return None
