"""The compared queue libraries, and the worker options of each."""

from dataclasses import dataclass
from typing import NamedTuple


class Tuning(NamedTuple):
    """A number of workers and their command-line options. Tuned workers also have persistent connections."""

    workers: int
    options: str

    def describe(self) -> str:
        """Return the text for published tables."""
        return f"{self.workers} × `{self.options}`" if self.options else f"{self.workers} × defaults"


@dataclass(frozen=True, kw_only=True)
class Library:
    """A queue library.

    Attributes:
        title: The name in published tables.
        adapter: The module in `benchmarks.adapters`.
        worker: The arguments to `python` that start a worker with default options.
        candidates: The configurations that compete with the defaults to be published as tuned. They suit two cores
            and a local database.
        backlog: A number of ORM jobs that usually outlasts a sample.
        remote: The configuration with eight slots for a remote database, if the library is measured with one.
        requirement: The package to install in a separate virtual environment.
        apps: The entries for INSTALLED_APPS.
        backend: The `django.tasks` backend, if the library has one.
    """

    title: str
    adapter: str
    worker: str
    candidates: tuple[Tuning, ...]
    backlog: int
    remote: Tuning | None = None
    requirement: str = ""
    apps: tuple[str, ...] = ()
    backend: str = ""


LIBRARIES = {
    "pgqueue": Library(
        title="django_pgqueue",
        adapter="pgqueue",
        apps=("django_pgqueue",),
        backend="django_pgqueue.backend.PgQueueBackend",
        worker="-m django runworker",
        candidates=(
            Tuning(1, "--concurrency 8"),
            Tuning(2, "--pool threads --concurrency 4"),
            Tuning(2, "--pool threads --concurrency 4 --prefetch-time 0.2"),
        ),
        remote=Tuning(2, "--pool threads --concurrency 4 --prefetch-time 0.2"),
        backlog=16_000,
    ),
    "celery": Library(
        title="Celery with Redis",
        adapter="celery",
        requirement="celery[redis]",
        worker="-m celery --app benchmarks.adapters.celery worker",
        candidates=(
            Tuning(4, "--pool solo --prefetch-multiplier 64"),
            Tuning(2, "--pool solo --prefetch-multiplier 64"),
            Tuning(1, "--concurrency 4 --prefetch-multiplier 64"),
        ),
        remote=Tuning(8, "--pool solo --prefetch-multiplier 64"),
        backlog=8_000,
    ),
    "celery-pgqueue": Library(
        title="Celery on this queue",
        adapter="celery",
        apps=("django_pgqueue", "django_pgqueue.contrib.celery"),
        backend="django_pgqueue.backend.PgQueueBackend",
        worker="-m django runworker",
        # Like Celery's solo pool, the thread pool runs jobs in the worker's own process.
        candidates=(
            Tuning(2, "--pool threads --concurrency 4 --prefetch-time 0.2"),
            Tuning(1, "--concurrency 4"),
            Tuning(1, "--concurrency 8"),
        ),
        remote=Tuning(2, "--pool threads --concurrency 4 --prefetch-time 0.2"),
        backlog=4_000,
    ),
    "django-ox": Library(
        title="django-ox",
        adapter="django_tasks",
        requirement="django-ox",
        apps=("django_ox",),
        backend="django_ox.backend.OxBackend",
        worker="-m django ox_worker",
        candidates=tuple(Tuning(count, "--interval 0.1 --verbosity 0") for count in (4, 2, 8)),
        backlog=3_000,
    ),
    "django-tasks-db": Library(
        title="django-tasks-db",
        adapter="django_tasks",
        requirement="django-tasks-db",
        apps=("django_tasks_db",),
        backend="django_tasks_db.DatabaseBackend",
        worker="-m django db_worker",
        candidates=tuple(
            Tuning(count, "--interval 0.1 --verbosity 0 --no-startup-delay") for count in (4, 2, 8)
        ),
        backlog=3_000,
    ),
    "pgqueuer": Library(
        title="PgQueuer",
        adapter="pgqueuer",
        requirement="pgqueuer[asyncpg]",
        worker="-m benchmarks.adapters.pgqueuer",
        # Without a limit on concurrent tasks, the first worker would claim the whole backlog.
        candidates=(
            Tuning(2, "--threads 4 --batch-size 100 --max-concurrent-tasks 200"),
            Tuning(2, "--threads 4 --batch-size 50 --max-concurrent-tasks 100"),
            Tuning(2, "--threads 2 --batch-size 50 --max-concurrent-tasks 100"),
        ),
        remote=Tuning(2, "--threads 4 --batch-size 100 --max-concurrent-tasks 200"),
        backlog=12_000,
    ),
    "procrastinate": Library(
        title="Procrastinate",
        adapter="procrastinate",
        requirement="procrastinate[django]",
        apps=("procrastinate.contrib.django",),
        worker="-m django procrastinate worker",
        candidates=(Tuning(4, "--concurrency 1"), Tuning(2, "--concurrency 1"), Tuning(2, "--concurrency 4")),
        backlog=3_000,
    ),
}
# Only `durable` measures DBOS.
DBOS = Library(
    title="DBOS",
    adapter="dbos",
    requirement="dbos",
    worker="-m benchmarks.adapters.dbos",
    # More slots would wait for DBOS's pool of 20 connections.
    candidates=(
        Tuning(2, "--worker-concurrency 4 --polling-interval-sec 0.01"),
        Tuning(2, "--worker-concurrency 16 --polling-interval-sec 0.05"),
    ),
    backlog=1_500,
)
ALL_LIBRARIES = LIBRARIES | {"dbos": DBOS}
