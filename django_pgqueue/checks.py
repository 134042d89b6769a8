"""System checks for the queue's settings and databases, registered when the app is loaded.

`check_queue()` needs no database. `check_encoding()` runs with `migrate` and `check --database`.

The deployment checks report configurations that work but are unsafe. They run with `manage.py check
--deploy`, and query the server if `--database` is given.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from datetime import timedelta
from typing import Any, NamedTuple

import django
from django.apps import apps
from django.core.checks import CheckMessage, Error, Tags, Warning, register
from django.core.exceptions import ImproperlyConfigured
from django.core.management import find_commands
from django.db import connections, models, router

from . import constants
from .conf import Options, backend_aliases, is_debug, get_backend_queues, get_queues_setting_error, raw_options, read_options
from .db.connections import is_direct, server_encoding
from .db.readiness import obstacle
from .db.routing import queue_database, queue_databases
from .db.sessions import small_pools

APP = "django_pgqueue"

_APP_MISSING_MESSAGE = "TASKS[%(alias)r] keeps its jobs in the tables of %(app)s, which is not in INSTALLED_APPS."
_APP_MISSING_HINT = "Add %(app)r to INSTALLED_APPS, and run manage.py migrate."

# Then this was imported by a view's module, say, and Django has gathered the checks that it runs.
_IMPORTED_AFTER_SETUP = apps.ready

# Below it any pause does it: a failover, a new connection, a host that swaps.
MIN_SAFE_LEASE = timedelta(seconds=5)
# The worker's own statements last for milliseconds, and on a busy server for hundreds of them.
MIN_SAFE_TIMEOUT = timedelta(seconds=1)

_TIMEOUTS = ("statement_timeout", "transaction_timeout", "idle_in_transaction_session_timeout")
_DURABILITY = ("fsync", "full_page_writes", "synchronous_commit")
_AUTOVACUUM = ("autovacuum", "track_counts")
# What a worker sets on sessions of its own, and docs/howto/pgbouncer.md asks of the role behind a pooler.
_ROLE_TIMEOUTS = {
    "idle_in_transaction_session_timeout": "'30s'",
    "client_connection_check_interval": "'2s'",
}
_ROLE_TCP_TIMEOUTS = {
    "tcp_keepalives_idle": "'15s'",
    "tcp_keepalives_interval": "'5s'",
    "tcp_keepalives_count": "3",
    "tcp_user_timeout": "'30s'",
}
_ISOLATION = "default_transaction_isolation"


@register
def check_queue(app_configs: Any = None, **kwargs: Any) -> list[CheckMessage]:
    """Check the backends in TASKS and what stands around them. Makes no query."""
    if problem := get_tasks_framework_error():
        return [Error(problem, hint="pip install django-tasks, or Django 6.", id="django_pgqueue.E007")]
    is_installed = apps.is_installed(APP)
    if not is_installed and (django.VERSION >= (6, 0) or apps.is_installed("django_tasks")):
        return []  # their own check asks the backend, which says so
    messages: list[CheckMessage] = []
    for alias in backend_aliases():
        messages += check_backend(alias)
    if is_installed:
        messages += _check_shared_queues()
        messages += _check_foreign_keys_to_jobs()
        messages += _check_runworker_conflict()
    messages += _check_pool_sizes()
    messages += _check_task_aliases()
    messages += _check_shared_limits()
    messages += _check_schedule_names()
    return messages


@register(Tags.database)
def check_encoding(
    app_configs: Any = None, databases: Sequence[str] | None = None, **kwargs: Any
) -> list[Error]:
    """Check that the queue's databases use UTF-8. This runs with `migrate` and `check --database`."""
    return [
        Error(
            f"DATABASES[{using!r}], which holds the queue's jobs, has the encoding {encoding}, not UTF8.",
            hint="Recreate the database with ENCODING 'UTF8', or set the DATABASE option to a UTF8 database.",
            id="django_pgqueue.E008",
        )
        for using in _databases_to_check(databases)
        if (encoding := server_encoding(using)) != "UTF8"
    ]


@register(deploy=True)
def check_deployment(app_configs: Any = None, **kwargs: Any) -> list[CheckMessage]:
    """Check the settings of a deployment. Makes no query."""
    messages: list[CheckMessage] = []
    aliases = backend_aliases() if apps.is_installed(APP) else []
    if aliases and is_debug():
        messages.append(
            Warning(
                (
                    "DEBUG is on: a worker keeps the text of up to 9,000 queries of each running job in memory, and"
                    " logs each job that is done."
                ),
                hint="Set DEBUG = False where workers run for long.",
                id="django_pgqueue.W011",
            )
        )
    for alias in aliases:
        try:
            lease = read_options(alias, raw_options(alias)).lease
        except ImproperlyConfigured:
            continue  # another check says so
        if lease < MIN_SAFE_LEASE:
            text = (
                "LEASE of TASKS[%(alias)r] is %(seconds)s s: a failover or a new connection may take longer than its"
                " heartbeats can wait, and then running jobs are started again elsewhere."
            )
            hint = "Let it be at least %(seconds)s s; 30 s is the default."
            messages.append(
                Warning(
                    text % {"alias": alias, "seconds": f"{lease.total_seconds():g}"},
                    hint=hint % {"seconds": f"{MIN_SAFE_LEASE.total_seconds():g}"},
                    id="django_pgqueue.W012",
                )
            )
    return messages


@register(Tags.database, deploy=True)
def check_servers(
    app_configs: Any = None, databases: Sequence[str] | None = None, **kwargs: Any
) -> list[CheckMessage]:
    """Check the server settings and the role of each queue database that `check --database` names."""
    return [message for using in _databases_to_check(databases) for message in _check_server(using)]


def _databases_to_check(databases: Sequence[str] | None) -> list[str]:
    """Return the aliases in `databases` that hold a queue on PostgreSQL."""
    aliases = sorted({*queue_databases()} & {*(databases or ())})
    return [using for using in aliases if connections[using].vendor == "postgresql"]


def get_tasks_framework_error() -> str | None:
    """Say what to install if there is nothing that tasks could come from."""
    try:
        from . import compat  # noqa: F401  # raises then
    except ImproperlyConfigured as error:
        return str(error)
    return None


def require_app(alias: str) -> None:
    """Raise ImproperlyConfigured if the app is not installed and no system check can say so any more."""
    if _IMPORTED_AFTER_SETUP and not apps.is_installed(APP) and not apps.is_installed("django_tasks"):
        params = {"alias": alias, "app": APP}
        raise ImproperlyConfigured(f"{_APP_MISSING_MESSAGE % params} {_APP_MISSING_HINT % params}")


def check_backend(alias: str) -> list[CheckMessage]:
    """Check the options and the database of one backend, and that the app is installed at all."""
    if messages := check_settings(alias):
        return messages
    options = read_options(alias, raw_options(alias))
    return [*_check_database(alias, queue_database(options.database)), *_check_retention_queues(alias, options)]


def check_settings(alias: str) -> list[CheckMessage]:
    """Check the options and the queues of one backend, whatever its database, and that the app is installed at all."""
    messages: list[CheckMessage] = []
    if not apps.is_installed(APP):
        params = {"alias": alias, "app": APP}
        messages.append(Error(_APP_MISSING_MESSAGE % params, hint=_APP_MISSING_HINT % params, id="django_pgqueue.E005"))
    try:
        read_options(alias, raw_options(alias))
    except ImproperlyConfigured as error:
        hint = "See docs/reference/settings.md for the available options."
        return [*messages, Error(str(error), hint=hint, id="django_pgqueue.E001")]
    if problem := get_queues_setting_error(alias):
        hint = "Write a list, such as ['default', 'emails']; an empty one allows any name."
        messages.append(Error(problem, hint=hint, id="django_pgqueue.E004"))
    return messages


def _check_retention_queues(alias: str, options: Options) -> Iterator[CheckMessage]:
    known = get_backend_queues(alias)
    if known and (unknown := sorted(options.retention_queue_names - known)):
        text = "TASKS[%(alias)r] says for how long jobs of %(queues)s are kept, which is not in its QUEUES."
        yield Warning(
            text % {"alias": alias, "queues": ", ".join(unknown)},
            hint="Write the queue as QUEUES has it; '*' is for all that are not named.",
            id="django_pgqueue.W020",
        )


def _check_database(alias: str, database: str) -> Iterator[CheckMessage]:
    if connections[database].vendor != "postgresql":
        yield Error(
            f"TASKS[{alias!r}] keeps its jobs in DATABASES[{database!r}], which is not PostgreSQL.",
            hint="Set the DATABASE option to an alias of a PostgreSQL database.",
            id="django_pgqueue.E002",
        )
        return
    if not connections[database].settings_dict["AUTOCOMMIT"]:
        yield Warning(
            f"DATABASES[{database!r}], which holds the jobs of TASKS[{alias!r}], turns AUTOCOMMIT off.",
            hint=(
                "Workers commit all the same; what this project enqueues is there once it calls"
                " transaction.commit(). Leave AUTOCOMMIT on, and use transaction.atomic()."
            ),
            id="django_pgqueue.W002",
        )
    yield from _check_routers(alias, database)


def _check_routers(alias: str, database: str) -> Iterator[CheckMessage]:
    job, params = apps.get_model(APP, "Job"), {"alias": alias, "database": database, "app": APP}
    for model in apps.get_app_config(APP).get_models():
        if not router.allow_migrate_model(database, model):
            text = (
                "%(router)s in DATABASE_ROUTERS keeps the table of %(model)s out of"
                " DATABASES[%(database)r], which holds the jobs of TASKS[%(alias)r]."
            )
            hint = (
                "Let its allow_migrate() return True for the app label %(app)r on %(database)r, then run"
                " manage.py migrate --database=%(database)s. If that was run before, its migrations are recorded"
                " without their tables: first run manage.py migrate %(app)s zero --fake --database=%(database)s."
            )
            yield Error(
                text % {**params, "router": _get_denying_router(database, model), "model": model._meta.label},
                hint=hint % params,
                id="django_pgqueue.E006",
            )
            return
    write_database = router.db_for_write(job)
    if write_database != database and not (job._meta.can_migrate(write_database) and router.allow_migrate_model(write_database, job)):
        text = (
            "No router in DATABASE_ROUTERS sends the models of %(app)s to DATABASES[%(database)r], which holds the"
            " jobs of TASKS[%(alias)r]: dumpdata, and queries without using(), look for them in"
            " DATABASES[%(asked)r], where they have no tables."
        )
        hint = (
            "Add a router that for the app label %(app)r returns %(database)r from db_for_read() and"
            " db_for_write(), and db == %(database)r from allow_migrate()."
        )
        yield Warning(text % {**params, "asked": write_database}, hint=hint % params, id="django_pgqueue.W003")


def _get_denying_router(database: str, model: type[models.Model]) -> str:
    """Return the path of the router that decides about the model's table."""
    for candidate in router.routers:
        allow = getattr(candidate, "allow_migrate", None)
        name = model._meta.model_name
        if allow and allow(database, APP, model_name=name, model=model) is not None:
            return f"{type(candidate).__module__}.{type(candidate).__qualname__}"
    return "A router"


def _check_foreign_keys_to_jobs() -> Iterator[CheckMessage]:
    """Warn of foreign keys that keep jobs from being pruned: the database knows nothing of Django's `on_delete`."""
    job = apps.get_model(APP, "Job")
    for model in apps.get_models(include_auto_created=True):
        if model._meta.app_label == APP or not model._meta.managed:
            continue
        for key in model._meta.local_fields:
            if not isinstance(key, models.ForeignKey) or key.remote_field.model is not job:
                continue
            has_constraint: bool = key.db_constraint  # type: ignore[attr-defined]  # the stubs forget it
            if has_constraint and not hasattr(key.remote_field.on_delete, "on_delete_sql"):
                text = "%(field)s refers to jobs by a constraint: those with such rows are not pruned, however old."
                hint = (
                    "Set db_constraint=False on it (and expect ids of jobs that are gone), or from Django 6.1 on"
                    " on_delete=models.DB_SET_NULL with null=True."
                )
                text %= {"field": f"{model._meta.label}.{key.name}"}
                yield Warning(text, hint=hint, id="django_pgqueue.W004", obj=model)


def _check_shared_queues() -> Iterable[CheckMessage]:
    owners: dict[tuple[str, str], str] = {}
    for alias in backend_aliases():
        try:
            database = queue_database(read_options(alias, raw_options(alias)).database)
        except ImproperlyConfigured:
            continue
        for queue in sorted(get_backend_queues(alias)):
            other = owners.setdefault((database, queue), alias)
            if other != alias:
                yield Error(
                    f"The backends {other!r} and {alias!r} in TASKS share the queue {queue!r} in one database.",
                    hint="Give each backend queues of its own, or it is open whose options hold for a job.",
                    id="django_pgqueue.E003",
                )


def _check_runworker_conflict() -> Iterable[CheckMessage]:
    for config in apps.get_app_configs():
        if config.name != APP and "runworker" in find_commands(f"{config.path}/management"):
            yield Warning(
                f"{config.label} has a command runworker too, and only one of them can be found.",
                hint="Run this queue's workers with manage.py pgqueue runworker.",
                id="django_pgqueue.W001",
                obj=config.label,
            )


def _check_task_aliases() -> Iterable[CheckMessage]:
    """Refuse an alias at which a task of its own still stands, as far as the modules are imported."""
    from .tasks.registry import (
        all_aliases,  # imports tasks, which may come from nowhere
        find_imported_task,
    )

    for alias, path in all_aliases():
        existing_task = find_imported_task(alias)
        if existing_task is not None and existing_task.module_path == alias:
            text = (
                "%(task)s has the alias %(alias)r, where another task still stands:"
                " jobs of that path run the old one."
            )
            hint = "Remove the task %(task)s, or leave its path out of the aliases."
            yield Error(
                text % {"task": path, "alias": alias},
                hint=hint % {"task": alias},
                id="django_pgqueue.E012",
            )


def _check_shared_limits() -> Iterable[CheckMessage]:
    """Refuse two rules for one shared key, as far as the tasks' modules are imported."""
    from .tasks.limits import find_conflicting_limits  # imports tasks, which may come from nowhere

    for path, other, limit, other_limit in find_conflicting_limits():
        text = "%(one)s and %(other)s share the limit %(key)r with two rules: %(limit)s and %(different)s."
        params = {"one": path, "other": other, "key": limit.key, "limit": limit, "different": other_limit}
        yield Error(
            text % params,
            hint="Give both the same Limit, from one place; or keys of their own.",
            id="django_pgqueue.E013",
        )


def _check_schedule_names() -> Iterable[CheckMessage]:
    """Refuse one name for the schedules of two tasks, as far as the tasks' modules are imported."""
    from .tasks.schedules import find_duplicate_schedule_names  # imports tasks, which may come from nowhere

    for path, other, name in find_duplicate_schedule_names():
        text = "%(one)s and %(other)s both have a schedule with the name %(name)r: only the first would ever be due."
        hint = "Give each schedule a name of its own, as %(example)s."
        yield Error(
            text % {"one": path, "other": other, "name": name},
            hint=hint % {"example": "Cron('0 3 * * *', name='nightly')"},
            id="django_pgqueue.E014",
        )


def _check_pool_sizes() -> Iterable[CheckMessage]:
    slots = constants.CONCURRENCY.default
    for alias, size in small_pools(slots):
        text = (
            "The pool of DATABASES[%(alias)r] has at most %(size)s sessions, but a worker runs %(slots)s jobs at a time"
            " unless told otherwise: %(waiting)s of them may wait for one."
        )
        yield Warning(
            text % {"alias": alias, "size": size, "slots": slots, "waiting": slots - size},
            hint="Let max_size be at least the workers' --concurrency; or leave it out, and they make room.",
            id="django_pgqueue.W010",
        )


def _check_server(using: str) -> Iterator[CheckMessage]:
    database_label = f"DATABASES[{using!r}]"
    if problem := obstacle(using):
        yield Warning(
            f"No worker can start on {database_label}: {problem}",
            hint="Do that before workers are started.",
            id="django_pgqueue.W014",
        )
    server = _fetch_server_config(using)
    if not is_direct(using) and (missing := _get_missing_role_settings(server)):
        alter = " ".join(
            f"ALTER ROLE {server.role} SET {name} = {value};" for name, value in missing.items()
        )
        text = (
            "%(where)s is behind a pooler, where workers set nothing on their sessions, and the role %(role)s has"
            " no guard of its own against a host that is gone: %(settings)s."
        )
        hint = "Run %(statements)s Then let the pooler reconnect. See docs/howto/pgbouncer.md."
        yield Warning(
            text % {"where": database_label, "role": server.role, "settings": ", ".join(missing)},
            hint=hint % {"statements": alter},
            id="django_pgqueue.W013",
        )
    yield from _check_server_settings(database_label, server)


def _check_server_settings(database_label: str, server: ServerConfig) -> Iterator[CheckMessage]:
    role, settings = server.role, server.settings
    params = {"where": database_label, "role": role}
    if server.is_read_only:
        hint = "Name the primary server, not a standby; on it, run %(statement)s."
        yield Warning(
            f"{database_label} is read-only for the role {role}: no job can be enqueued or run there.",
            hint=hint % {"statement": f"ALTER ROLE {role} RESET default_transaction_read_only"},
            id="django_pgqueue.W019",
        )
    if disabled := [name for name in _DURABILITY if settings.get(name) == "off"]:
        text = (
            "%(where)s may lose what it has committed when its server crashes (%(off)s): jobs that were enqueued are"
            " gone, and jobs that were done run again."
        )
        yield Warning(
            text % {**params, "off": _format_disabled_settings(disabled)},
            hint="Turn it on, for the role of the workers and for that of the website.",
            id="django_pgqueue.W015",
        )
    disabled = [name for name in _AUTOVACUUM if settings.get(name) == "off"]
    if disabled := disabled or [f"autovacuum_enabled of {table}" for table in server.tables_without_autovacuum]:
        text = (
            "Autovacuum leaves the queue's tables in %(where)s alone (%(off)s): each job leaves dead rows, and"
            " claims get slower and slower."
        )
        yield Warning(
            text % {**params, "off": _format_disabled_settings(disabled)},
            hint="Turn it on; ALTER TABLE … RESET (autovacuum_enabled) does so for a table.",
            id="django_pgqueue.W016",
        )
    short_timeouts = [
        name for name in _TIMEOUTS if 0 < int(settings.get(name, 0)) < MIN_SAFE_TIMEOUT.total_seconds() * 1000
    ]
    if short_timeouts:
        limits = ", ".join(f"{name} = {settings[name]} ms" for name in short_timeouts)
        text = (
            "The role %(role)s in %(where)s has limits that also end what a worker does itself: %(limits)s."
        )
        hint = "Give workers a role of their own, or run %(statement)s."
        yield Warning(
            text % {**params, "limits": limits},
            hint=hint % {"statement": f"ALTER ROLE {role} SET {short_timeouts[0]} = '30s'"},
            id="django_pgqueue.W017",
        )
    if server.is_superuser:
        text = (
            "The role %(role)s in %(where)s is a superuser: whoever can make a job run SQL of theirs"
            " has the whole server."
        )
        yield Warning(
            text % params,
            hint="Use a role that owns this database, or has SELECT, INSERT, UPDATE and DELETE on its tables.",
            id="django_pgqueue.W018",
        )


def _format_disabled_settings(names: list[str]) -> str:
    return ", ".join(f"{name} is off" for name in names)


def _get_missing_role_settings(server: ServerConfig) -> dict[str, str]:
    recommended = {**_ROLE_TIMEOUTS, **(_ROLE_TCP_TIMEOUTS if server.is_remote else {})}
    missing = {name: value for name, value in recommended.items() if server.settings.get(name) == "0"}
    if server.settings[_ISOLATION] != "read committed":
        missing[_ISOLATION] = "'read committed'"
    return missing


class ServerConfig(NamedTuple):
    """The columns of DEPLOYED."""

    settings: dict[str, str]
    role: str
    is_superuser: bool
    is_remote: bool
    is_read_only: bool
    tables_without_autovacuum: list[str]


# What the role's next session starts with (each of `names`, in the server's own units), who it is and whether it may do
# everything, whether it comes over TCP, whether it can write nothing (on a standby, say), and which of `tables`
# autovacuum leaves alone.
SERVER_CONFIG_SQL = """
    SELECT (SELECT jsonb_object_agg(name, reset_val) FROM pg_settings WHERE name = ANY (%(names)s))::text,
           quote_ident(current_user), rolsuper, inet_client_addr() IS NOT NULL,
           current_setting('transaction_read_only')::boolean,
           ARRAY(SELECT relname::text FROM pg_class CROSS JOIN LATERAL pg_options_to_table(reloptions)
                 WHERE oid = ANY (SELECT to_regclass(t) FROM unnest(%(tables)s::text[]) AS t)
                   AND option_name = 'autovacuum_enabled' AND NOT option_value::boolean
                 ORDER BY relname)
    FROM pg_roles WHERE rolname = current_user
"""


def _fetch_server_config(using: str) -> ServerConfig:
    names = [*_TIMEOUTS, *_DURABILITY, *_AUTOVACUUM, *_ROLE_TIMEOUTS, *_ROLE_TCP_TIMEOUTS, _ISOLATION]
    tables = [model._meta.db_table for model in apps.get_app_config(APP).get_models()]
    with connections[using].cursor() as cursor:
        cursor.execute(SERVER_CONFIG_SQL, {"names": names, "tables": tables})
        settings, *rest = cursor.fetchone()
    return ServerConfig(json.loads(settings), *rest)
