"""The compared queue libraries, and the worker options that are tried for each."""

from dataclasses import dataclass
from typing import NamedTuple


class Tuning(NamedTuple):
    """A number of workers and their command-line options. Tuned workers also have persistent connections."""

    workers: int
    options: str


@dataclass(frozen=True, kw_only=True)
class Library:
    """A queue library.

    Attributes:
        title: The name in published tables.
        adapter: The module in `benchmarks.adapters`.
        worker: The arguments to `python` that start a worker with default options.
        tunings: The candidates for the tuned configuration. The fastest is published.
        requirement: The package to install in a separate virtual environment.
        apps: The entries for INSTALLED_APPS.
        backend: The `django.tasks` backend, if the library has one.
        backlog_fraction: Shrinks the backlog of a library that is slow to enqueue it.
    """

    title: str
    adapter: str
    worker: str
    tunings: tuple[Tuning, ...]
    requirement: str = ""
    apps: tuple[str, ...] = ()
    backend: str = ""
    backlog_fraction: float = 1.0


LIBRARIES = {
    "pgqueue": Library(
        title="django_pgqueue",
        adapter="pgqueue",
        apps=("django_pgqueue",),
        backend="django_pgqueue.backend.PgQueueBackend",
        worker="-m django runworker",
        tunings=(Tuning(1, "--concurrency 8"), Tuning(2, "--concurrency 4"), Tuning(4, "--concurrency 1")),
    ),
    "celery": Library(
        title="Celery with Redis",
        adapter="celery",
        requirement="celery[redis]",
        backlog_fraction=0.5,
        worker="-m celery --app benchmarks.adapters.celery worker",
        tunings=(
            Tuning(1, "--concurrency 4 --prefetch-multiplier 64"),
            Tuning(4, "--pool solo --prefetch-multiplier 64"),
            Tuning(8, "--pool solo --prefetch-multiplier 64"),
        ),
    ),
    "celery-pgqueue": Library(
        title="Celery on this queue",
        adapter="celery",
        apps=("django_pgqueue", "django_pgqueue.contrib.celery"),
        backend="django_pgqueue.backend.PgQueueBackend",
        backlog_fraction=0.3,
        worker="-m django runworker",
        # Like Celery's solo pool, the thread pool runs jobs in the worker's own process.
        tunings=(
            Tuning(1, "--concurrency 4"),
            Tuning(2, "--pool threads --concurrency 4"),
            Tuning(4, "--pool threads --concurrency 1"),
        ),
    ),
    "django-ox": Library(
        title="django-ox",
        adapter="django_tasks",
        requirement="django-ox",
        apps=("django_ox",),
        backend="django_ox.backend.OxBackend",
        backlog_fraction=0.3,
        worker="-m django ox_worker",
        tunings=(
            Tuning(1, "--interval 0.1 --verbosity 0 --concurrency 8"),
            Tuning(2, "--interval 0.1 --verbosity 0 --concurrency 4"),
            Tuning(4, "--interval 0.1 --verbosity 0"),
        ),
    ),
    "django-tasks-db": Library(
        title="django-tasks-db",
        adapter="django_tasks",
        requirement="django-tasks-db",
        apps=("django_tasks_db",),
        backend="django_tasks_db.DatabaseBackend",
        backlog_fraction=0.3,
        worker="-m django db_worker",
        tunings=tuple(
            Tuning(workers, "--interval 0.1 --verbosity 0 --no-startup-delay") for workers in (2, 4, 8)
        ),
    ),
    "pgqueuer": Library(
        title="PgQueuer",
        adapter="pgqueuer",
        requirement="pgqueuer[asyncpg]",
        worker="-m benchmarks.adapters.pgqueuer",
        # Without a limit on concurrent tasks, the first worker would claim the whole backlog.
        tunings=tuple(
            Tuning(workers, f"--threads {threads} --batch-size 50 --max-concurrent-tasks 100")
            for workers, threads in ((1, 8), (2, 4), (4, 1))
        ),
    ),
    "procrastinate": Library(
        title="Procrastinate",
        adapter="procrastinate",
        requirement="procrastinate[django]",
        apps=("procrastinate.contrib.django",),
        worker="-m django procrastinate worker",
        tunings=(Tuning(1, "--concurrency 8"), Tuning(2, "--concurrency 4"), Tuning(4, "--concurrency 1")),
    ),
}
