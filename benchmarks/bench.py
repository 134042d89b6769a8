"""State shared by the benchmarks: databases, queue libraries, workload sizes and results."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

from .project import Project
from .results import Results
from .rows import LATER, insert
from .server import count_statements, database

TEMPLATE = "benchmark_template"
STATES = {"finished": "done", "scheduled": "scheduled", "ready": "ready", "blocked": "blocked"}


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkloadSizes:
    """The number of jobs or samples in each benchmark."""

    jobs: int = 50_000
    single_jobs: int = 1_500
    enqueued: int = 3_000
    own_keys: int = 25_000
    history: int = 1_000_000
    inserts: int = 2_000
    sleep_jobs: int = 200  # for each slot
    failures: int = 6_000
    snapshot_jobs: int = 100_000
    pickups: int = 50
    polls: int = 40
    handovers: int = 1_000
    rate_seconds: int = 10
    others_pickups: int = 15
    memory_jobs: int = 100_000
    flow_jobs: int = 20_000
    chain: int = 1_000
    group: int = 10_000
    schedules: int = 500


QUICK = WorkloadSizes(
    jobs=5_000,
    single_jobs=300,
    enqueued=300,
    own_keys=5_000,
    history=50_000,
    inserts=200,
    sleep_jobs=30,
    failures=500,
    snapshot_jobs=10_000,
    pickups=15,
    polls=8,
    handovers=300,
    rate_seconds=3,
    others_pickups=5,
    memory_jobs=10_000,
    flow_jobs=2_000,
    chain=100,
    group=1_000,
    schedules=50,
)


class BenchmarkRun:
    """One run of the benchmark."""

    def __init__(self, server: str, sizes: WorkloadSizes, *, brief: bool = False) -> None:
        self.brief = brief  # Skip the variants that the README and the benchmarks page do not quote.
        self.server = server
        self.sizes = sizes
        self.results = Results()
        self.others: dict[str, Project] = {}
        Project("pgqueue", database(server, TEMPLATE)).call("setup")

    def copy(self, name: str) -> str:
        """Return the address of a new database with the queue's empty tables."""
        return database(self.server, f"benchmark_{name}", template=TEMPLATE)

    @cached_property
    def main(self) -> Project:
        """The queue on an otherwise empty database."""
        return Project("pgqueue", self.copy("main"))

    @cached_property
    def raw(self) -> Project:
        """The raw SQL baseline on the main database."""
        return Project("raw", self.main.url)

    @cached_property
    def tracked_projects(self) -> tuple[Project, Project, bool]:
        """The queue and the raw SQL baseline on a pg_stat_statements database, and whether tracking is
        available.
        """
        url = self.copy("counted")
        counts = count_statements(url)
        return Project("pgqueue", url), Project("raw", url), counts

    @cached_property
    def prefilled_projects(self) -> dict[str, Project]:
        """One project per job state, prefilled with many jobs in that state. Ready jobs use a separate queue."""
        projects = {}
        for name, state in STATES.items():
            projects[name] = Project("pgqueue", self.copy(state))
            queue = LATER if state == "ready" else "default"
            insert(projects[name].url, {state: self.sizes.history}, queue=queue)
        return projects
