"""The options of `runworker`, and the settings that they make."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import CommandParser

from .. import constants
from ..conf import Options, backend_aliases, queues_of, raw_options, read_options
from ..db.routing import queue_database
from ..worker.options import Address, PoolKind, WorkerSettings, worker_id
from ..worker.pools.spawn import memory
from .base import address, misused, queue_alias, queue_names, seconds, whole_number


def add_worker_arguments(parser: CommandParser) -> None:
    """Add the options; their values are checked in `worker_settings`, to answer nonsense with one line."""
    add = parser.add_argument
    add(
        "-Q",
        "--queue-name",
        default="*",
        metavar="A,B",
        help="Queues to work on, or * for every queue (default).",
    )
    add("--exclude-queues", default="", metavar="A,B", help="Queues to leave alone.")
    slots = constants.CONCURRENCY.default
    at_once = "Jobs run at the same time (default: %(slots)s)."
    add("-c", "--concurrency", default=slots, metavar="N", help=at_once % {"slots": slots})
    add(
        "--prefetch",
        default=constants.PREFETCH.default,
        metavar="N",
        help=(
            "Claim at most N short jobs before a slot is free;"
            f" 0 disables prefetch (default: {constants.PREFETCH.default})."
        ),
    )
    pools = "|".join(PoolKind)
    add("--pool", default=PoolKind.THREADS, metavar=pools, help="What runs the jobs (default: threads).")
    add("--lease", metavar="SECONDS", help="Length of a lease (default: the LEASE option).")
    add("--interval", metavar="SECONDS", help="Longest pause between polls (default: POLL_INTERVAL).")
    add("--batch", action="store_true", help="Run what is due, then exit.")
    add("--max-tasks", metavar="N", help="Exit after having run N jobs.")
    add("--max-memory", metavar="MB", help="Be replaced after the running jobs once it has more memory.")
    add("--max-tasks-per-child", metavar="N", help="Replace a child of --pool processes after N jobs.")
    add("--worker-id", metavar="NAME", help="A name for this worker; a random suffix is added.")
    add("--backend", metavar="ALIAS", help="The backend in TASKS whose options hold.")
    add("--no-listen", action="store_true", help="Poll only: for a transaction-mode pooler.")
    drain = constants.SHUTDOWN_TIMEOUT.default.total_seconds()
    longest = "Longest drain (default: %(seconds)s)."
    add("--shutdown-timeout", default=drain, metavar="SECONDS", help=longest % {"seconds": f"{drain:g}"})
    add(
        "--health-port",
        metavar="[HOST:]PORT",
        help="Answer /healthz and /readyz there (HOST: 127.0.0.1).",
    )
    add(
        "--health-file",
        metavar="PATH",
        help="Touch this file every few seconds while the worker is alive.",
    )
    add(
        "--metrics-port",
        metavar="[HOST:]PORT",
        help="Answer /metrics there, for Prometheus (HOST: 127.0.0.1).",
    )
    add("--reload", action="store_true", help="Restart when code changes, after running jobs have ended.")
    add("--no-reload", action="store_false", dest="reload", help="Do not (default).")


def worker_settings(options: dict[str, Any]) -> WorkerSettings:
    """Return the worker's settings. Raises CommandError with exit code 2 for a value out of its domain."""
    backend, own, using = backend_options(options["backend"])
    lease = own.lease
    if options["lease"] is not None:
        lease = seconds("--lease", options["lease"], constants.LEASE)
    interval = own.poll_interval
    if options["interval"] is not None:
        interval = seconds("--interval", options["interval"], constants.POLL_INTERVAL)
    max_tasks = None
    if options["max_tasks"] is not None:
        max_tasks = whole_number("--max-tasks", options["max_tasks"], constants.MAX_TASKS)
    pool = _pool(options["pool"])
    queues, excluded = _queues(backend, using, options)
    return WorkerSettings(
        using=using,
        options=own,
        backend=backend,
        id=worker_id(_name(options["worker_id"])),
        queues=queues,
        excluded=excluded,
        concurrency=whole_number("--concurrency", options["concurrency"], constants.CONCURRENCY),
        prefetch=whole_number("--prefetch", options["prefetch"], constants.PREFETCH),
        pool=pool,
        lease=lease,
        interval=interval,
        shutdown_timeout=seconds(
            "--shutdown-timeout", options["shutdown_timeout"], constants.SHUTDOWN_TIMEOUT
        ),
        batch=options["batch"],
        listen=own.listen and not options["no_listen"],
        max_tasks=max_tasks,
        max_memory=_max_memory(options["max_memory"]),
        max_tasks_per_child=_max_tasks_per_child(options["max_tasks_per_child"], pool),
        health_port=address("--health-port", options["health_port"]),
        health_file=_health_file(options["health_file"]),
        metrics_port=_metrics_port(options["metrics_port"]),
    )


def unknown_queues(settings: WorkerSettings) -> list[str]:
    """Return the given queues that the backend does not list: a retired queue to be emptied, or a mistake."""
    known = queues_of(settings.backend)
    return [name for name in settings.queues or () if known and name not in known]


def backend_options(given: str | None) -> tuple[str, Options, str]:
    """Return the backend's alias, its options and the alias of its database. Raises CommandError (exit code 2)."""
    backend = _backend(given)
    own = _options_of(backend)
    return backend, own, queue_alias(own.database)


def _health_file(given: str | None) -> Path | None:
    if given is not None and not (given and given.isprintable()):
        raise misused("--health-file must be a path, not %(value)r", value=given[:100])
    return None if given is None else Path(given).absolute()


def _metrics_port(given: str | None) -> Address | None:
    if given is not None and find_spec("prometheus_client") is None:
        raise misused(
            "--metrics-port needs prometheus_client: %(command)s",
            command="pip install 'django-pgqueue-leases[metrics]'",
        )
    return address("--metrics-port", given)


def _pool(given: str) -> PoolKind:
    try:
        return PoolKind(given)
    except ValueError:
        raise misused("--pool must be threads or processes, not %(value)r", value=given) from None


def _max_memory(given: str | None) -> int | None:
    if given is None:
        return None
    most, least = whole_number("--max-memory", given, constants.MAX_MEMORY), memory()
    if most <= least:  # a supervisor would start one after the other
        raise misused(
            (
                "--max-memory must be more than the %(least)s MB that this worker has before its first job,"
                " not %(value)s"
            ),
            least=least,
            value=most,
        )
    return most


def _max_tasks_per_child(given: str | None, pool: PoolKind) -> int | None:
    if given is None:
        return None
    most = whole_number("--max-tasks-per-child", given, constants.MAX_TASKS)
    if pool != PoolKind.PROCESSES:
        raise misused(
            "--max-tasks-per-child needs --pool processes: with %(pool)s there are no children. Use --max-tasks",
            pool=pool,
        )
    return most


def _backend(given: str | None) -> str:
    aliases = backend_aliases()
    known = ", ".join(aliases) or "none"
    if given is not None and given not in aliases:
        text = "--backend must be an alias in TASKS with this queue's backend (%(known)s), not %(value)r"
        raise misused(text, known=known, value=given)
    if given is not None:
        return given
    if not aliases:
        text = "no backend in TASKS is %(backend)s"
        raise misused(text, backend="django_pgqueue.backend.PgQueueBackend")
    if len(aliases) > 1 and "default" not in aliases:
        raise misused(
            "--backend is needed: TASKS has several of this queue's backends (%(known)s)", known=known
        )
    return "default" if "default" in aliases else aliases[0]


def _options_of(backend: str) -> Options:
    try:
        return read_options(backend, raw_options(backend))
    except ImproperlyConfigured as error:
        raise misused("%(error)s", error=error) from None


def _queues(backend: str, using: str, options: dict[str, Any]) -> tuple[list[str] | None, frozenset[str]]:
    names = queue_names("--queue-name", options["queue_name"])
    excluded: set[str] = set()
    if options["exclude_queues"]:
        listed = queue_names("--exclude-queues", options["exclude_queues"])
        if listed is None:
            raise misused("--exclude-queues must name queues, not *")
        excluded.update(listed)
    if names is None:
        excluded |= _queues_of_others(backend, using)
    elif not set(names) - excluded:
        raise misused("--exclude-queues leaves no queue to work on")
    return names, frozenset(excluded)


def _queues_of_others(backend: str, using: str) -> set[str]:
    """Return the queues that only other backends on the same database list: their jobs have other options."""
    others: set[str] = set()
    for alias in backend_aliases():
        if alias != backend and queue_database(_options_of(alias).database) == using:
            others |= queues_of(alias)
    return others - queues_of(backend)


def _name(given: str | None) -> str | None:
    if given is not None and (not given.strip() or len(given) > 100 or not given.isprintable()):
        raise misused("--worker-id must be 1 to 100 printable characters, not %(value)r", value=given[:100])
    return given
