"""Measure the worker's overhead, by comparing it with the same work done without a worker."""

from __future__ import annotations

from .bench import BenchmarkRun
from .server import connect
from .throughput import get_insert_rate, measure_empty_jobs, measure_orm_jobs

PSYCOPG_LOOP = ["-m", "benchmarks.psycopg_loop"]
PGQUEUER_OPTIONS = "--batch-size 250"


def measure_overhead(bench: BenchmarkRun) -> None:
    """Measure each workload next to its baseline in every round, with Django's default settings."""
    sizes = bench.sizes

    def record(name: str, rate: float) -> None:
        bench.results.add(f"overhead/{name}", rate, "jobs/s")

    for _ in range(sizes.rounds):
        project = bench.create_project()
        project.call("loop", sizes.orm_jobs)
        with connect(project.url) as connection:
            record("insert in a loop", get_insert_rate(connection))
        for name, task_name in (("insert", "insert_note"), ("complete", "insert_note_and_complete")):
            project = bench.create_project()
            options = "--concurrency 1"
            record(name, measure_orm_jobs(project, sizes.orm_jobs, task_name=task_name, options=options))

        project = bench.create_project()
        record("empty in psycopg", measure_empty_jobs(project, sizes.empty_jobs, PSYCOPG_LOOP))
        project = bench.create_project()
        record("empty", measure_empty_jobs(project, sizes.empty_jobs, project.get_worker_arguments()))
        project = bench.create_project("pgqueuer")
        arguments = project.get_worker_arguments(PGQUEUER_OPTIONS)
        record("empty in PgQueuer", measure_empty_jobs(project, sizes.empty_jobs, arguments))
