"""Benchmark other queue libraries on the same server, each in its own virtual environment."""

from __future__ import annotations

import subprocess
from dataclasses import dataclass

from testproject.lab.waiting import WaitTimeout

from .bench import BenchmarkRun
from .drain import drain
from .environments import environment
from .pickup import latencies, record_percentiles
from .project import Project
from .server import database
from .targets import LIMITS


@dataclass(frozen=True, slots=True, kw_only=True)
class OtherLibrary:
    """A queue library to compare against.

    `job_count_divisor` shrinks the workload for slower libraries. `has_locks` means that the library can run
    jobs with the same key sequentially.
    """

    packages: tuple[str, ...]
    job_count_divisor: int = 1
    has_locks: bool = False
    pickup_gaps: tuple[float, float] = (0.5, 1.3)


OTHER_LIBRARIES = {
    "django-tasks-db": OtherLibrary(
        packages=("django-tasks-db", "psycopg[binary]"), job_count_divisor=20, pickup_gaps=(1.1, 2.3)
    ),
    "django-ox": OtherLibrary(
        packages=("django-ox", "psycopg[binary]"), job_count_divisor=20, pickup_gaps=(1.1, 2.3)
    ),
    "procrastinate": OtherLibrary(
        packages=("procrastinate", "psycopg[binary]"), job_count_divisor=20, has_locks=True
    ),
    "pgqueuer": OtherLibrary(packages=("pgqueuer[asyncpg]", "psycopg[binary]"), job_count_divisor=2),
}


def prepare(bench: BenchmarkRun, name: str) -> None:
    """Install a library and create its tables. Skip the library if installation fails."""
    try:
        bench.others[name] = _install_library(bench, name)
    except subprocess.CalledProcessError:
        bench.results.facts[name] = "could not be installed for this Python"


def _install_library(bench: BenchmarkRun, name: str) -> Project:
    adapter = name.replace("-", "_")
    python = environment(name, *OTHER_LIBRARIES[name].packages) / "python"
    version = subprocess.run(
        [python, "-c", f"from importlib.metadata import version; print(version({name!r}))"],
        check=True,
        capture_output=True,
        text=True,
    ).stdout.strip()
    bench.results.facts[name] = version
    project = Project(adapter, database(bench.server, f"benchmark_{adapter}"), python=str(python))
    project.call("setup")
    bench.results.add_settings(name, project)
    return project


def measure_other_libraries(bench: BenchmarkRun) -> None:
    """Benchmark each installed library. Record failures without stopping the run."""
    for name in bench.others:
        try:
            _measure(bench, name)
        except (RuntimeError, WaitTimeout) as error:
            bench.results.notes.setdefault("failures", {})[name] = str(error)
            print(f"  {name}: {error}", flush=True)


def _measure(bench: BenchmarkRun, name: str) -> None:
    """Measure a library's throughput, enqueue rate and start latency."""
    project, other, sizes, results = bench.others[name], OTHER_LIBRARIES[name], bench.sizes, bench.results
    jobs = max(sizes.jobs // other.job_count_divisor, 500)
    if bench.brief:
        fastest = "best" if "best" in project.configurations else "defaults"
        results.add_drain(f"against/{name}, {fastest}", drain(project, project.configurations[fastest], jobs))
        return
    for configuration, arguments in project.configurations.items():
        results.add_drain(f"against/{name}, {configuration}", drain(project, arguments, jobs))
    if "best" in project.configurations:
        drained = drain(project, project.configurations["best"], jobs, workers=2)
        results.add_drain(f"against/{name}, best, 2 workers", drained)
    for title, limit in LIMITS.items():
        if other.has_locks and limit.concurrency == 1:
            # With idle slots, Procrastinate only detects a released lock at its next poll.
            configuration = "defaults" if limit.keys == 1 else "best"
            drained = drain(project, project.configurations[configuration], jobs, kind=str(limit))
            results.add_drain(f"against/{name}, {configuration}, {title}", drained)
    seconds = project.call("one", sizes.enqueued)["seconds"]
    results.add(f"against/{name}, enqueue", sizes.enqueued / seconds, "jobs/s")
    shortest, longest = other.pickup_gaps
    found = latencies(
        project, project.configurations["defaults"], sizes.others_pickups, shortest=shortest, longest=longest
    )
    record_percentiles(bench, f"against/{name}, pick-up", found.from_call)
