"""Find the alias of the database that holds the queue, for callers that were not given one."""

from __future__ import annotations

from collections.abc import Iterator

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import router

from ..conf import backend_aliases, configured_database, raw_options, read_options


def queue_database(using: str | None = None) -> str:
    """Return the alias of the queue's database: `using`, the DATABASE option, or what the routers say for jobs."""
    return using or configured_database() or routed_database()


def routed_database() -> str:
    """Return what the routers say for jobs: that of a backend without the DATABASE option."""
    return router.db_for_write(apps.get_model("django_pgqueue", "Job"))


def queue_databases() -> Iterator[str]:
    """Give the alias of each backend's database, for the system checks: none of one whose options are wrong."""
    # Where this was only imported there are no tables, nor a model to route.
    if not apps.is_installed("django_pgqueue"):
        return
    for alias in backend_aliases():
        try:
            yield queue_database(read_options(alias, raw_options(alias)).database)
        except ImproperlyConfigured:
            continue  # another check says so
