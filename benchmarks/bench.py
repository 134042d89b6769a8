"""The state that the benchmarks share: the server, the workload sizes and the results."""

import os
import platform
import random
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from importlib.metadata import version
from pathlib import Path

from .libraries import Tuning
from .project import Backlog, Project
from .results import Results
from .server import analyze_tables, call_redis, connect, database, measure_flush_milliseconds
from .throughput import BacklogTooSmall, measure_orm_jobs

PUBLISHED_SETTINGS = (
    "fsync",
    "synchronous_commit",
    "shared_buffers",
    "checkpoint_timeout",
    "max_wal_size",
    "max_connections",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkloadSizes:
    """How much work each benchmark does."""

    rounds: int = 7
    warm_up_seconds: float = 1.0
    sample_seconds: float = 2.0  # Not counting the warm-up.
    backlog_scale: float = 1.0
    # django_pgqueue's workers learn of each other from their heartbeat, which runs every 10 seconds.
    burst_warm_up_seconds: float = 10.0
    bursts_per_round: int = 2
    latency_samples: int = 30
    wake_up_samples: int = 10
    rate_seconds: int = 5
    memory_rounds: int = 3
    jobs_per_child: int = 25
    idle_rounds: int = 3
    idle_warm_up_seconds: float = 10.0
    idle_seconds: float = 60.0
    feature_growth: int = 100
    feature_repeats: int = 5
    sharing_rounds: int = 3
    scaling_rounds: int = 1  # Counts and CPU times vary little.
    waiting_jobs: tuple[int, int] = (100, 100_000)


QUICK = WorkloadSizes(
    rounds=1,
    warm_up_seconds=0.2,
    sample_seconds=0.3,
    backlog_scale=0.3,
    burst_warm_up_seconds=0,
    bursts_per_round=1,
    latency_samples=2,
    wake_up_samples=2,
    rate_seconds=1,
    memory_rounds=1,
    jobs_per_child=3,
    idle_rounds=1,
    idle_warm_up_seconds=1,
    idle_seconds=2,
    feature_growth=2,
    feature_repeats=1,
    sharing_rounds=1,
    waiting_jobs=(10, 1000),
)


class BenchmarkRun:
    """One run of the benchmarks on the PostgreSQL server at the URL `server`.

    The run adds to `results`, and saves them in `output` after each measurement.
    """

    def __init__(self, server: str, sizes: WorkloadSizes, results: Results, output: Path) -> None:
        self.server = server
        self.sizes = sizes
        self.results = results
        self.results.facts |= describe_machine(server)
        self.failures: list[str] = []
        self._output = output
        self._templates: set[str] = set()
        self._backlog_templates: dict[tuple[str, Backlog], str] = {}
        self._backlog_doublings: dict[tuple[str, str, Tuning], int] = {}

    def copy(self, name: str, library: str = "pgqueue") -> str:
        """Create a database with a library's empty tables, and return its URL."""
        template = f"benchmark_template_{library}"
        if library not in self._templates:
            project = Project(library, database(self.server, template))
            self.results.facts[library] = project.call("setup")
            self._templates.add(library)
        return database(self.server, f"benchmark_{name}", template=template)

    def create_project(self, library: str, *, backlog: Backlog | None = None, **options: bool) -> Project:
        """Return a project with a new database, which replaces that of the library's previous project.

        The options are those of `Project`. Enqueueing can take longer than a sample, so each backlog is enqueued
        only once, and then copied.
        """
        if backlog is None:
            project = Project(library, self.copy(library, library), **options)
            project.clear_redis()
            return project
        key = (library, backlog)
        if key not in self._backlog_templates:
            name = f"backlog_{len(self._backlog_templates)}"
            source = Project(library, self.copy(name, library))
            source.clear_redis()
            source.call("fill", backlog.count, backlog.task_name, *backlog.arguments)
            analyze_tables(source.url)
            if library == "celery":
                call_redis("COPY", "celery", f"benchmark_{name}", "DB", "1", "REPLACE")
            self._backlog_templates[key] = f"benchmark_{name}"
        template = self._backlog_templates[key]
        project = Project(
            library, database(self.server, f"benchmark_{library}", template=template), **options
        )
        project.clear_redis()
        if library == "celery":
            call_redis("-n", "1", "COPY", template, "celery", "DB", "0")
        return project

    def measure_throughput(
        self,
        library: str,
        tuning: Tuning,
        task_name: str = "insert_note",
        *,
        jobs: int,
        must_drain: bool = False,
        stretch: int = 1,
        **options: bool,
    ) -> float:
        """Return how many jobs that insert a row the workers run per second. The options are those of `Project`.

        If the backlog of `jobs` runs out, the sample is repeated with twice as many, which later rounds keep.
        `stretch` multiplies the length of the warm-up and the sample, for slow jobs.
        """
        key = (library, task_name, tuning)
        while True:
            count = round(jobs * self.sizes.backlog_scale) * 2 ** self._backlog_doublings.setdefault(key, 0)
            try:
                return measure_orm_jobs(
                    self.create_project(library, backlog=Backlog(task_name, count), **options),
                    count,
                    options=tuning.options,
                    workers=tuning.workers,
                    warm_up_seconds=self.sizes.warm_up_seconds * stretch,
                    seconds=self.sizes.sample_seconds * stretch,
                    must_drain=must_drain,
                )
            except BacklogTooSmall:
                print(f"  {library} ran out of its {count} jobs. Repeating the sample with more.", flush=True)
                self._backlog_doublings[key] += 1

    def sample_rounds(
        self,
        measurements: Mapping[str, Callable[[], float]],
        unit: str = "jobs/s",
        *,
        rounds: int | None = None,
    ) -> None:
        """Record each function's result under the function's key, once per round."""

        def take_sample(name: str) -> None:
            self.results.add(name, measurements[name](), unit)

        self.run_rounds(
            {name: partial(take_sample, name) for name in measurements}, rounds or self.sizes.rounds
        )

    def run_rounds(self, cases: Mapping[str, Callable[[], None]], rounds: int) -> None:
        """Call each function once per round, except in the rounds that a resumed run has already finished.

        Each round has its own random order, so that a slow spell of the machine favors no case. The disk's flush
        time varies too, so it is measured in every round. A case that fails is left out of the remaining rounds.
        """
        self._backlog_templates.clear()  # Each benchmark starts its own Redis.
        finished = self.results.finished_rounds
        for number in range(1, rounds + 1):
            names = [name for name in cases if finished.get(name, 0) < number and name not in self.failures]
            if names:
                self.results.add("flush", measure_flush_milliseconds(self.copy("flush")), "ms")
            for name in random.sample(names, len(names)):
                with self.record_failure(name):
                    cases[name]()
                    finished[name] = number
                self.results.save(self._output)

    @contextmanager
    def record_failure(self, name: str) -> Iterator[None]:
        """Print any exception and add `name` to `failures`, so that the rest of the run continues."""
        try:
            yield
        except Exception:
            print(f"  FAILED: {name}\n{traceback.format_exc()}", flush=True)
            self.failures.append(name)


def describe_machine(server: str) -> dict[str, str]:
    """Return the hardware, software versions and server settings that are published with the results."""
    processor = platform.machine()
    with suppress(OSError, IndexError):
        processor = Path("/proc/cpuinfo").read_text().split("model name\t: ")[1].splitlines()[0]
    with connect(server) as connection:
        server_version, *values = (
            connection.execute("SELECT current_setting(%s)", [name]).fetchone()[0]
            for name in ("server_version", *PUBLISHED_SETTINGS)
        )
    return {
        "date": time.strftime("%Y-%m-%d", time.gmtime()),
        "CPU": f"{processor}, {os.cpu_count()} cores",
        "Python": platform.python_version(),
        "Django": version("django"),
        "PostgreSQL": server_version.split()[0],
        "server": ", ".join(f"`{n}={v}`" for n, v in zip(PUBLISHED_SETTINGS, values, strict=True)),
    }
