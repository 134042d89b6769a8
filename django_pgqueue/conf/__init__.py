"""Read and validate the queue's Django settings. Other modules access settings only through this package.

The settings for email are in `conf.email`.
"""

import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields
from datetime import datetime, timedelta
from functools import lru_cache
from typing import Any
from zoneinfo import ZoneInfo

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils import timezone
from django.utils.module_loading import import_string

from .. import constants
from ..constants import ALL_QUEUES, MAX_QUEUE_NAME, FencingMode
from ..retry import DEFAULT_BACKOFF, RetryPolicy, get_retry_policy_error

BACKEND_PATH = "django_pgqueue.backend.PgQueueBackend"
SMTP_BACKEND_PATH = "django.core.mail.backends.smtp.EmailBackend"
_DURATIONS = {
    "lease": constants.LEASE,
    "heartbeat_interval": constants.HEARTBEAT_INTERVAL,
    "poll_interval": constants.POLL_INTERVAL,
    "timeout": constants.TIMEOUT,
    "timeout_grace": constants.TIMEOUT_GRACE,
    "unknown_task_grace": constants.UNKNOWN_TASK_GRACE,
}
_INTEGERS = {"max_attempts": constants.MAX_ATTEMPTS, "max_argument_bytes": constants.MAX_ARGUMENT_BYTES}
_OPTIONAL = ("heartbeat_interval", "timeout")
# Each of these accepts one duration, or a dictionary by queue name with an optional ALL_QUEUES fallback.
_RETENTION_OPTIONS = {
    "keep_done": constants.KEEP_DONE,
    "keep_failed": constants.KEEP_FAILED,
    "keep_cancelled": constants.KEEP_CANCELLED,
}
RetentionOption = timedelta | None | Mapping[str, timedelta | None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Thresholds:
    """The durations and counts above which health monitoring reports a problem with the queue.

    Args:
        behind_after: How long a job can be due before its queue is `behind`, or before an `unserved` queue
            becomes critical. A queue is `stuck` if a lease has been expired for this long.
        stuck_after: A queue is `stuck` if a job has been due for this long and no job was claimed in that
            time, although a worker has free slots. A paused queue causes a warning if a job has been due this long.
        long_running_after: How long a job can run without reporting progress before it causes a warning.
        stalled_limit_after: How long a job can wait for a concurrency limit without a warning, if the same jobs
            occupy the limit throughout that time and report no progress.
        schedule_overdue_after: How long a schedule can be overdue before it causes a critical problem.
        schedule_failed_after: How long a schedule's runs can keep failing before they cause a warning.
        snapshot_after: How long a database snapshot can be held before it causes a warning.
        failures: The number of failures in one hour, with the same task and cause, that causes a warning.
    """

    behind_after: timedelta = timedelta(minutes=1)
    stuck_after: timedelta = timedelta(minutes=5)
    long_running_after: timedelta = timedelta(hours=1)
    stalled_limit_after: timedelta = timedelta(minutes=10)
    schedule_overdue_after: timedelta = timedelta(minutes=1)
    schedule_failed_after: timedelta = timedelta(0)
    snapshot_after: timedelta = timedelta(minutes=10)
    failures: int = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The validated contents of `TASKS[alias]["OPTIONS"]`, with lowercase names.

    An invalid value raises ImproperlyConfigured.
    """

    #: The alias of the database that stores the jobs. By default, the database routers choose it.
    database: str | None = None
    #: Instead of `DATABASE`, the aliases of several databases that each store an independent queue. The database
    #: routers choose one for each job. See [sharding](../howto/scaling.md#one-queue-per-shard).
    databases: Sequence[str] = ()
    #: How long a claim lasts without a heartbeat.
    lease: timedelta = constants.LEASE.default
    #: The interval between lease renewals. Defaults to one third of `LEASE`, and must not exceed half of it.
    heartbeat_interval: timedelta | None = constants.HEARTBEAT_INTERVAL.default
    #: The maximum number of attempts per job, including the first.
    max_attempts: int = constants.MAX_ATTEMPTS.default
    #: The maximum size of a job's arguments, of its result and of each `once()` value, in bytes of JSON. Results and
    #: `once()` values may always take 1 MiB. See [Size limits](size-limits.md).
    max_argument_bytes: int = constants.MAX_ARGUMENT_BYTES.default
    #: The delay before a retry: a `Backoff`, or a function of (attempt, exception) that returns a `timedelta`, or
    #: `None` to stop retrying. Functions are not called after a timeout or a crash. See the
    #: [default delays](../topics/retries.md#exponential-backoff).
    backoff: RetryPolicy = DEFAULT_BACKOFF
    #: With `"token"`, a late completion is accepted if its claim is still current. `"strict"` also requires
    #: an unexpired lease.
    fencing: FencingMode = FencingMode.TOKEN
    #: The maximum time between an idle worker's checks for ready jobs. By default, checks for new schedules, and
    #: for delayed or limited jobs without a notification, are up to five seconds apart.
    poll_interval: timedelta = constants.POLL_INTERVAL.default
    #: Whether to wake workers with `NOTIFY` when a job is committed. Workers poll in either case.
    listen: bool = True
    #: Whether workers keep PostgreSQL connections open between jobs, even if `CONN_MAX_AGE` is 0. `False` gives every
    #: job new connections.
    reuse_connections: bool = True
    #: How long to keep done jobs, or `None` to keep them indefinitely. Also accepts a dictionary by queue
    #: name, with `"*"` for all other queues.
    keep_done: RetentionOption = constants.KEEP_DONE.default
    #: Like `KEEP_DONE`, for failed jobs, for the events and rejections of all jobs, and for Celery's revocations.
    keep_failed: RetentionOption = constants.KEEP_FAILED.default
    #: Like `KEEP_DONE`, for cancelled jobs, including jobs that expired before starting.
    keep_cancelled: RetentionOption = constants.KEEP_CANCELLED.default
    #: Whether to store the [last log lines](../howto/monitoring.md#what-a-failed-job-logged) of a failed attempt with
    #: its failure. Your log handlers' filters and formatters do not apply to them.
    store_logs: bool = False
    #: When the admin, the commands and the metrics report a problem: a dictionary of `Thresholds` arguments, such
    #: as `{"long_running_after": timedelta(hours=6)}`. The first backend that sets this option decides for all
    #: backends.
    health_thresholds: Mapping[str, Any] | None = None
    #: The maximum duration of an attempt, or `None` for no limit. See the `timeout` option of `@task`.
    timeout: timedelta | None = constants.TIMEOUT.default
    #: How long a job may clean up after its timeout or its cancellation, before the worker terminates it. With zero,
    #: the job is terminated immediately. With `--pool threads`, it applies only to timeouts.
    timeout_grace: timedelta = constants.TIMEOUT_GRACE.default
    #: The dotted paths of `Middleware` subclasses that apply to all of the backend's jobs, outermost first.
    middleware: Sequence[str] = ()
    #: Modules and packages from which workers may import tasks, in addition to installed apps and the
    #: project's package. Each is imported at startup, like an app's `tasks` module, so that its schedules are found.
    #: A package's submodules are not imported automatically.
    task_modules: Sequence[str] = ()
    #: The dotted path of a function that each child of the process pool calls before `django.setup()`. Its module
    #: must not import models or read settings. With this option, children are always spawned.
    child_initializer: str | None = None
    #: How long a job waits for a worker that has its task, and whose version of the task accepts the job's
    #: arguments, before it fails.
    unknown_task_grace: timedelta = constants.UNKNOWN_TASK_GRACE.default
    #: Periodic tasks by schedule name. Each entry is a dictionary with `"task"` (an import path) and `"schedule"`
    #: (a cron expression, `timedelta`, `Cron` or `Every`), and optionally `"args"`, `"kwargs"` and `"queue"`.
    schedules: Mapping[str, Mapping[str, Any]] = field(default_factory=dict, hash=False, repr=False)
    #: Whether workers enqueue the jobs of schedules. `False` on any backend turns off all of the project's
    #: schedules, for example on a staging site.
    schedules_enabled: bool = True
    #: The dotted path of the email backend through which workers deliver [queued email](../topics/email.md). It is
    #: not used with `MAILERS`.
    email_delivery_backend: str = SMTP_BACKEND_PATH
    #: The queue for the jobs of the email backend.
    email_queue: str = "default"

    def __post_init__(self) -> None:
        for problem in self._iter_validation_errors():
            raise ImproperlyConfigured(problem)
        object.__setattr__(self, "fencing", FencingMode(self.fencing))  # Settings contain a plain string.
        for name, bound in _RETENTION_OPTIONS.items():
            if isinstance(by_queue := getattr(self, name), Mapping):
                object.__setattr__(self, name, {ALL_QUEUES: bound.default, **by_queue})

    @property
    def effective_heartbeat_interval(self) -> timedelta:
        """The interval between lease renewals: `HEARTBEAT_INTERVAL`, or one third of `LEASE`."""
        return self.heartbeat_interval or self.lease / 3

    @property
    def queues_with_custom_retention(self) -> set[str]:
        """The names of the queues that have their own retention period in a KEEP_* option."""
        values = [getattr(self, name) for name in _RETENTION_OPTIONS]
        return {queue for retention in values if isinstance(retention, Mapping) for queue in retention} - {
            ALL_QUEUES
        }

    def _iter_validation_errors(self) -> Iterator[str]:
        for name, bound in _DURATIONS.items():
            value = getattr(self, name)
            if value is None and name in _OPTIONAL:
                continue
            yield from _iter_duration_errors(name.upper(), value, bound)
        for name, bound in _RETENTION_OPTIONS.items():
            yield from _iter_retention_errors(name.upper(), getattr(self, name), bound)
        if self.health_thresholds is not None:
            yield from _iter_threshold_errors(self.health_thresholds)
        if self.heartbeat_interval is not None and self.heartbeat_interval * 2 > self.lease:
            yield (
                f"HEARTBEAT_INTERVAL ({self.heartbeat_interval}) must be at most half of LEASE ({self.lease}), "
                "or a healthy job would lose its lease. The default is one third of LEASE."
            )
        for name, limits in _INTEGERS.items():
            value = getattr(self, name)
            if not isinstance(value, int) or isinstance(value, bool):
                yield f"{name.upper()} must be an integer, not {value!r}"
            elif not limits.contains(value):
                yield f"{name.upper()} must be between {limits.minimum} and {limits.maximum}, not {value}"
        if self.fencing not in FencingMode.values:
            yield f"FENCING must be one of {', '.join(FencingMode.values)}, not {self.fencing!r}"
        for name in ("listen", "reuse_connections", "store_logs", "schedules_enabled"):
            if not isinstance(value := getattr(self, name), bool):
                yield f"{name.upper()} must be True or False, not {value!r}"
        for name in ("email_delivery_backend", "email_queue"):
            if not (isinstance(value := getattr(self, name), str) and value):
                yield f"{name.upper()} must be a non-empty string, not {value!r}"
        if (problem := get_retry_policy_error(self.backoff)) is not None:
            yield f"BACKOFF {problem}"
        if not _is_list_of_names(self.middleware):
            yield f"MIDDLEWARE must be a list of dotted paths to Middleware subclasses, not {self.middleware!r}"
        if not _is_list_of_names(self.task_modules):
            yield f"TASK_MODULES must be a tuple of module names, such as ('company.jobs',), not {self.task_modules!r}"
        initializer = self.child_initializer
        if initializer is not None and not (isinstance(initializer, str) and "." in initializer):
            yield f"CHILD_INITIALIZER must be a dotted path, such as 'shop.startup.prepare', not {initializer!r}"
        if not isinstance(self.schedules, Mapping):  # The entries are validated once tasks can be imported.
            yield f"SCHEDULES must be a dict with schedule names as keys, not {self.schedules!r:.100}"
        if self.database is not None and self.database not in list(settings.DATABASES):
            yield f"DATABASE must be one of DATABASES ({', '.join(settings.DATABASES)}), not {self.database!r}"
        listed = self.databases
        if not _is_list_of_names(listed) or len({*listed} & {*settings.DATABASES}) != len(listed):
            yield (
                f"DATABASES must be a list of distinct database aliases ({', '.join(settings.DATABASES)}),"
                f" not {self.databases!r}"
            )
        elif self.databases and self.database is not None:
            yield "DATABASE and DATABASES cannot both be set"


def _iter_duration_errors(name: str, value: object, bound: constants.DurationRange) -> Iterator[str]:
    if not isinstance(value, timedelta):
        yield f"{name} must be a datetime.timedelta, not {value!r}"
    elif not bound.contains(value):
        yield f"{name} must be at least {bound.minimum} and at most {bound.maximum}, not {value}"


def _iter_retention_errors(name: str, value: object, bound: constants.DurationRange) -> Iterator[str]:
    by_queue = value if isinstance(value, Mapping) else {ALL_QUEUES: value}
    for queue, retention in by_queue.items():
        if not (isinstance(queue, str) and 0 < len(queue) <= MAX_QUEUE_NAME):
            yield (
                f"{name} must have queue names as keys, or {ALL_QUEUES!r} for all other queues, not {queue!r}"
            )
        elif retention is not None:  # None keeps jobs indefinitely.
            yield from _iter_duration_errors(
                f"{name}[{queue!r}]" if by_queue is value else name, retention, bound
            )


def _iter_threshold_errors(thresholds: object) -> Iterator[str]:
    if not isinstance(thresholds, Mapping):
        yield f"HEALTH_THRESHOLDS must be a dict, not {thresholds!r}"
        return
    names = [item.name for item in fields(Thresholds)]
    for name, value in thresholds.items():
        if name not in names:
            yield f"HEALTH_THRESHOLDS has the unknown key {name!r}; the keys are {', '.join(names)}"
        elif name != "failures":
            yield from _iter_duration_errors(
                f"HEALTH_THRESHOLDS[{name!r}]", value, constants.HEALTH_THRESHOLD
            )
        elif type(value) is not int or value < 1:
            yield f"HEALTH_THRESHOLDS['failures'] must be a positive integer, not {value!r}"


def iter_valid_backend_options() -> Iterator[tuple[str, Options]]:
    """Yield the alias and options of each queue backend, skipping invalid ones so that monitoring remains available.

    A system check reports the invalid options.
    """
    for alias in backend_aliases():
        try:
            yield alias, parse_backend_options(alias, get_raw_backend_options(alias))
        except ImproperlyConfigured:
            continue


def get_health_thresholds() -> Thresholds:
    """Return the thresholds of the first backend that sets HEALTH_THRESHOLDS, or the default thresholds."""
    for _alias, options in iter_valid_backend_options():
        if options.health_thresholds is not None:
            return Thresholds(**options.health_thresholds)
    return Thresholds()


def parse_backend_options(alias: str, raw: Mapping[str, Any]) -> Options:
    """Validate and return the OPTIONS of the backend `alias`. Raise ImproperlyConfigured if any is invalid."""
    field_names = {item.name.upper(): item.name for item in fields(Options)}
    if not isinstance(raw, Mapping):
        raise ImproperlyConfigured(f"TASKS[{alias!r}]['OPTIONS'] must be a dict, not {raw!r}")
    unknown = sorted(str(key) for key in raw if key not in field_names)
    try:
        if unknown:
            raise ImproperlyConfigured(
                f"unknown option {', '.join(unknown)}; the options are {', '.join(sorted(field_names))}"
            )
        return Options(**{field_names[key]: value for key, value in raw.items()})
    except ImproperlyConfigured as error:
        raise ImproperlyConfigured(f"TASKS[{alias!r}]['OPTIONS']: {error}") from None


def backend_aliases() -> list[str]:
    """Return the aliases in TASKS that use PgQueueBackend, or a subclass whose jobs are run by workers.

    Raise ImproperlyConfigured if TASKS is malformed.
    """
    tasks = getattr(settings, "TASKS", None) or {}
    if not isinstance(tasks, Mapping) or not all(isinstance(params, Mapping) for params in tasks.values()):
        raise ImproperlyConfigured(f"TASKS must be a dict of dicts, each with a BACKEND, not {tasks!r:.200}")
    return [alias for alias, params in tasks.items() if _is_pgqueue_backend(params.get("BACKEND"))]


@lru_cache(maxsize=32)
def _is_pgqueue_backend(path: str | None) -> bool:
    if path is None or path == BACKEND_PATH:
        return path == BACKEND_PATH
    try:
        backend = import_string(path)
    except ImportError:
        return False  # Django reports the import error when the backend is used.
    return inherits_from(backend, BACKEND_PATH) and bool(backend.has_workers)


def inherits_from(value: object, path: str) -> bool:
    """Return whether `value` is the class at the dotted `path` or a subclass, without importing that class."""
    return any(f"{base.__module__}.{base.__qualname__}" == path for base in getattr(value, "__mro__", ()))


def get_backend_queues(alias: str) -> set[str]:
    """Return the QUEUES of one backend; an empty set means that any queue name is allowed."""
    return set(_get_raw_queues_setting(alias)) if get_queues_setting_error(alias) is None else set()


def get_allowed_queues() -> set[str]:
    """Return the QUEUES of all backends; an empty set means that any queue name is allowed."""
    listed = [get_backend_queues(alias) for alias in backend_aliases()]
    return set().union(*listed) if all(listed) else set()


def get_queues_setting_error(alias: str) -> str | None:
    """Return an error message if a backend's QUEUES setting is invalid, otherwise None.

    A string is invalid because Django would treat each character as a queue name.
    """
    queues = _get_raw_queues_setting(alias)
    is_list = isinstance(queues, list | tuple | set | frozenset)
    if is_list and all(isinstance(name, str) and 0 < len(name) <= MAX_QUEUE_NAME for name in queues):
        return None
    return f"TASKS[{alias!r}]['QUEUES'] must be a list of names of 1 to {MAX_QUEUE_NAME} characters, not {queues!r}"


def _get_raw_queues_setting(alias: str) -> Any:
    return settings.TASKS[alias].get("QUEUES", ["default"])


def get_raw_backend_options(alias: str) -> Mapping[str, Any]:
    """Return the OPTIONS of one backend as written in the settings."""
    params: Mapping[str, Any] = settings.TASKS[alias]
    options: Mapping[str, Any] = params.get("OPTIONS", {})
    return options


def find_misplaced_options(alias: str) -> list[str]:
    """Return the names of the options that a backend sets beside BACKEND, instead of in OPTIONS."""
    return [name for item in fields(Options) if (name := item.name.upper()) in settings.TASKS[alias]]


def get_middleware_by_backend() -> dict[str, Sequence[str]]:
    """Return a dictionary that maps each queue backend's alias to its MIDDLEWARE option."""
    return {alias: get_raw_backend_options(alias).get("MIDDLEWARE", ()) for alias in backend_aliases()}


def get_store_logs_by_backend() -> dict[str, bool]:
    """Return a dictionary that maps each queue backend's alias to its STORE_LOGS option."""
    return {alias: get_raw_backend_options(alias).get("STORE_LOGS", False) for alias in backend_aliases()}


def get_max_argument_bytes_by_backend() -> dict[str, int]:
    """Return a dictionary that maps each queue backend's alias to its MAX_ARGUMENT_BYTES option, if that is valid."""
    allowed = constants.MAX_ARGUMENT_BYTES
    values = dict.fromkeys(backend_aliases(), allowed.default) | dict(
        _iter_raw_option_values("MAX_ARGUMENT_BYTES")
    )
    return {
        alias: value for alias, value in values.items() if isinstance(value, int) and allowed.contains(value)
    }


def get_project_module_names() -> set[str]:
    """Return the names of the modules, besides installed apps, from which workers may import tasks.

    These are the top-level packages of the settings module and ROOT_URLCONF, and each backend's TASK_MODULES.
    """
    module_paths = [getattr(settings, name, None) for name in ("SETTINGS_MODULE", "ROOT_URLCONF")]
    # override_settings() hides SETTINGS_MODULE.
    module_paths.append(os.environ.get("DJANGO_SETTINGS_MODULE"))
    packages = {name.partition(".")[0] for name in module_paths if isinstance(name, str) and name}
    return packages | {*get_task_modules()}


def get_forced_script_prefix() -> str:
    """Return the script prefix that `django.setup()` sets."""
    return settings.FORCE_SCRIPT_NAME or "/"


def get_root_urlconf() -> object:
    """Return the ROOT_URLCONF setting, or None if the project has none."""
    return getattr(settings, "ROOT_URLCONF", None)


def get_settings_module_name() -> str | None:
    """Return the name of the settings module, or None if the settings were configured without one."""
    return getattr(settings, "SETTINGS_MODULE", None) or os.environ.get("DJANGO_SETTINGS_MODULE")


def get_task_modules() -> list[str]:
    """Return the module names in every backend's TASK_MODULES option, ignoring invalid options."""
    options = _iter_raw_option_values("TASK_MODULES")
    return [name for _alias, modules in options if _is_list_of_names(modules) for name in modules]


def iter_schedule_settings() -> Iterator[tuple[str, str, object]]:
    """Yield `(backend alias, schedule name, entry)` for each entry in a SCHEDULES option, without validating it."""
    for alias, schedules in _iter_raw_option_values("SCHEDULES"):
        if isinstance(schedules, Mapping):
            yield from ((alias, name, entry) for name, entry in schedules.items())


def are_schedules_enabled() -> bool:
    """Return False if any backend turns off SCHEDULES_ENABLED.

    The option applies to the whole project, because a worker runs the schedules of every backend in its database.
    """
    return all(enabled for _alias, enabled in _iter_raw_option_values("SCHEDULES_ENABLED"))


def _iter_raw_option_values(name: str) -> Iterator[tuple[str, Any]]:
    """Yield `(backend alias, unvalidated value)` for each backend that sets the option `name`."""
    for alias in backend_aliases():
        options = get_raw_backend_options(alias)
        if isinstance(options, Mapping) and name in options:
            yield alias, options[name]


def _is_list_of_names(value: object) -> bool:
    return isinstance(value, list | tuple) and all(isinstance(name, str) and name for name in value)


def find_celery_transport_setting() -> str | None:
    """Return the name of a setting that makes this queue Celery's broker, in any of Celery's namespaces."""
    suffixes = ("BROKER_TRANSPORT", "BROKER_URL", "BROKER_WRITE_URL")
    prefixes = ("django_pgqueue.contrib.celery", "pgqueue")
    names = (name for name in dir(settings) if name.endswith(suffixes))
    return next((name for name in names if str(getattr(settings, name, "")).startswith(prefixes)), None)


def has_logging_setting() -> bool:
    """Return whether the project defines `LOGGING`."""
    return bool(settings.LOGGING)


def get_default_zone() -> ZoneInfo | None:
    """Return the zone of TIME_ZONE, which may be None. Python then uses the system's zone, but Django raises."""
    return timezone.get_default_timezone() if settings.TIME_ZONE else None


def ensure_aware(value: datetime) -> datetime:
    """Return an aware datetime unchanged, and interpret a naive one in the current time zone."""
    if timezone.is_aware(value):
        return value
    return timezone.make_aware(value) if settings.TIME_ZONE else value.astimezone()


def to_local_time(value: datetime) -> datetime:
    """Convert an aware datetime to the current time zone, and return a naive one unchanged."""
    if timezone.is_naive(value):
        return value
    return timezone.localtime(value) if settings.TIME_ZONE else value.astimezone()


def is_debug() -> bool:
    """Return whether DEBUG is on."""
    return bool(settings.DEBUG)


def get_configured_database_alias() -> str | None:
    """Return the DATABASE option if it is the same for every queue backend, otherwise None."""
    options = [get_raw_backend_options(alias) for alias in backend_aliases()]
    databases = [item.get("DATABASE") if isinstance(item, Mapping) else None for item in options]
    return databases[0] if databases and all(item == databases[0] for item in databases) else None


def is_databases_option_set() -> bool:
    """Return whether any queue backend lists its databases in the DATABASES option."""
    return any(aliases for _backend, aliases in _iter_raw_option_values("DATABASES"))


def uses_bundled_migrations() -> bool:
    """Return whether the app uses its bundled migrations, without an override in MIGRATION_MODULES."""
    return "django_pgqueue" not in settings.MIGRATION_MODULES
