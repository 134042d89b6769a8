"""The state that the benchmarks share: the server, the workload sizes and the results."""

from __future__ import annotations

import os
import platform
import random
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path

from .project import Project
from .results import Results
from .server import connect, database, measure_flush_milliseconds
from .throughput import Sample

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

    rounds: int = 9
    tuning_rounds: int = 3  # With 0, each library uses its second tuning.
    min_sample_seconds: float = 2.0  # Not counting the warm-up.
    orm_jobs: int = 5_000
    latency_samples: int = 30
    rate_seconds: int = 5
    memory_rounds: int = 9
    jobs_per_child: int = 25


QUICK = WorkloadSizes(
    rounds=1,
    tuning_rounds=0,
    min_sample_seconds=0.1,
    orm_jobs=200,
    latency_samples=5,
    rate_seconds=2,
    memory_rounds=1,
    jobs_per_child=3,
)


class BenchmarkRun:
    """One run of the benchmarks on the PostgreSQL server at the URL `server`."""

    def __init__(self, server: str, sizes: WorkloadSizes) -> None:
        self.server = server
        self.sizes = sizes
        self.results = Results(facts=describe_machine(server))
        self._templates: set[str] = set()

    def copy(self, name: str, library: str = "pgqueue") -> str:
        """Create a database with a library's empty tables, and return its URL."""
        template = f"benchmark_template_{library}"
        if library not in self._templates:
            project = Project(library, database(self.server, template))
            self.results.facts[library] = project.call("setup")
            self._templates.add(library)
        return database(self.server, f"benchmark_{name}", template=template)

    def create_project(
        self, library: str = "pgqueue", *, is_tuned: bool = False, is_remote: bool = False
    ) -> Project:
        """Return a project with an empty database, which replaces that of the library's previous project."""
        return Project(library, self.copy(library, library), is_tuned=is_tuned, is_remote=is_remote)

    def measure_rates(self, measurements: Mapping[str, Callable[[float], Sample]], rounds: int) -> None:
        """Record the jobs per second that each function measures, once per round, under the function's key.

        Each round has its own random order, so that a slow spell of the machine favors no measurement. The
        disk's flush time varies too, so it is measured in every round.

        A function's argument scales its backlog. If the jobs run out before `min_sample_seconds`, the sample is
        repeated with a larger backlog, which later rounds keep.
        """
        scales = dict.fromkeys(measurements, 1.0)
        for _ in range(rounds):
            self.results.add("flush", measure_flush_milliseconds(self.copy("flush")), "ms")
            for name in random.sample(list(measurements), len(measurements)):
                while (sample := measurements[name](scales[name])).seconds < self.sizes.min_sample_seconds:
                    scales[name] *= 2
                self.results.add(name, sample.rate, "jobs/s")
                self.results.add("sample length", sample.seconds, "s")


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
