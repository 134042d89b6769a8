"""Find the alias of the database that holds the queue, for callers that were not given one."""

from __future__ import annotations

from collections.abc import Iterator

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import router

from ..conf import backend_aliases, get_configured_database_alias, raw_options, read_options


def queue_database(using: str | None = None) -> str:
    """Return the alias of the database that stores the jobs.

    This is `using` if given, or else the task backend's DATABASE option. If neither is set, Django's database
    routers decide.
    """
    return using or get_configured_database_alias() or get_database_from_routers()


def get_database_from_routers() -> str:
    """Return the alias that the database routers choose for writing jobs."""
    return router.db_for_write(apps.get_model("django_pgqueue", "Job"))


def queue_databases() -> Iterator[str]:
    """Yield the database alias of each task backend, skipping backends whose options are invalid."""
    # If the package is imported but is not in INSTALLED_APPS, it has no tables or models to route.
    if not apps.is_installed("django_pgqueue"):
        return
    for alias in backend_aliases():
        try:
            yield queue_database(read_options(alias, raw_options(alias)).database)
        except ImproperlyConfigured:
            continue  # Another system check reports this.
