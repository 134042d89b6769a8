"""Find the alias of the database that holds the queue, for callers that were not given one.

A project can run an independent queue in each of several databases, so a job ID alone does not identify a job.
The *selected* database resolves such IDs. `use_database()` selects one, as do workers and the admin.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from shlex import quote
from typing import Any

from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, connections, router
from django.db.models import Model

from ..conf import Options, get_configured_database_alias, is_databases_option_set, iter_valid_backend_options

SELECTED_DATABASE: ContextVar[str | None] = ContextVar("django_pgqueue_database", default=None)


@contextmanager
def use_database(alias: str) -> Iterator[None]:
    """Select one of the queue's databases for the duration of a `with` block.

    In the block, job IDs and `operations` refer to that database, and backends with the `DATABASES` option
    enqueue their jobs there. A worker selects its own database for each job.

    Args:
        alias: The alias of the database.

    Raises:
        ValueError: If `alias` is not in the `DATABASES` setting.

    Example::

        with use_database("shard2"):
            result = send_receipt.get_result(job_id)
    """
    if alias not in connections:
        raise ValueError(f"There is no alias {alias!r} in DATABASES ({', '.join(connections)}).")
    with SELECTED_DATABASE.set(alias):
        yield


class QueueRouter:
    """A database router that the `DATABASES` option requires as the first entry of `DATABASE_ROUTERS`.

    It keeps a job and its related rows in the database that they were loaded from, and sends other queries
    on the queue's models to the database that `use_database()` or the worker has selected. The project's
    routers decide in all other cases.
    """

    def db_for_write(self, model: type[Model], **hints: Any) -> str | None:
        """Choose the database for a query. `db_for_read()` is the same method.

        Args:
            model: The model to query.
            **hints: Django's routing hints.

        Returns:
            A database alias, or None to let the next router decide.
        """
        if model._meta.app_label != "django_pgqueue":
            return None
        loaded_from: str | None = hints["instance"]._state.db if hints.get("instance") else None
        return (
            loaded_from if loaded_from and loaded_from in iter_queue_databases() else SELECTED_DATABASE.get()
        )

    db_for_read = db_for_write


def get_queue_database(using: str | None = None) -> str:
    """Return the alias of the database that stores the jobs.

    This is `using` if given, or else the selected database or the task backend's DATABASE option. If none is
    set, Django's database routers decide. Raise ValueError if the queue has several databases and the routers
    choose none of them.
    """
    if alias := using or SELECTED_DATABASE.get() or get_configured_database_alias():
        return alias
    alias = get_database_from_routers()
    if not is_databases_option_set() or alias in (aliases := iter_queue_databases() or [alias]):
        return alias
    # Outside a shard, routers usually fall back to "default". It may have the queue's tables, but no workers.
    if len(aliases) > 1:
        raise ValueError(
            f"The routers chose the database {alias!r}, which is not one of the queue's ({', '.join(aliases)})."
            " Select one with `with django_pgqueue.use_database(alias):`."
        )
    return aliases[0]


def require_queue_database(using: str | None, caller: str) -> str:
    """Like `get_queue_database()`, but raise ValueError if the queue has several databases and nothing chooses one."""
    if using or len(aliases := iter_queue_databases()) < 2:
        return get_queue_database(using)
    # Unlike `router.db_for_write()`, this does not fall back to "default". Routers choose only among shards.
    job = apps.get_model("django_pgqueue", "Job")
    routers = router.routers if is_databases_option_set() else []
    choices = (each.db_for_write(job) for each in routers if hasattr(each, "db_for_write"))
    if (alias := SELECTED_DATABASE.get() or next(filter(None, choices), "")) in aliases:
        return alias
    raise ValueError(
        f"{caller} is ambiguous, because each of the databases {', '.join(aliases)} has its own jobs. Pass `using`,"
        " or select one with `with django_pgqueue.use_database(alias):`."
    )


def get_database_from_routers() -> str:
    """Return the alias that the database routers choose for writing jobs."""
    return router.db_for_write(apps.get_model("django_pgqueue", "Job"))


def get_backend_databases(options: Options) -> Sequence[str]:
    """Return the aliases of the databases in which a backend with these options stores jobs."""
    return options.databases or [options.database or get_database_from_routers()]


def iter_queue_databases() -> list[str]:
    """Return the distinct database aliases of all task backends, skipping backends whose options are invalid."""
    # If the package is imported but is not in INSTALLED_APPS, it has no tables or models to route.
    if not apps.is_installed("django_pgqueue"):
        return []
    aliases = (alias for _, each in iter_valid_backend_options() for alias in get_backend_databases(each))
    return list(dict.fromkeys(aliases))


def may_be_replica(alias: str) -> bool:
    """Return whether a database may be read-only on purpose, unlike the default one and the queue's."""
    return alias != DEFAULT_DB_ALIAS and alias not in iter_queue_databases()


def format_command(command: str, using: str) -> str:
    """Return a `manage.py` command line for a hint, with `--database` if the queue has several databases."""
    option = f" --database {quote(using)}" if len(iter_queue_databases()) > 1 else ""
    return f"manage.py {command}{option}"


def require_selected_database(aliases: Sequence[str], subject: str) -> str:
    """Return the selected database, or raise ValueError if it is not among `aliases`.

    `subject` names what the caller needs to find, such as "Job 42".
    """
    selected = SELECTED_DATABASE.get()
    if selected is None or selected not in aliases:
        raise ValueError(
            f"{subject} is ambiguous, because each of the databases {', '.join(aliases)} has its own job IDs."
            " Select one with `with django_pgqueue.use_database(alias):`."
        )
    return selected
