"""Benchmarks with no-op jobs: raw SQL baselines, worker pools and enqueueing."""

from __future__ import annotations

from .bench import BenchmarkRun
from .drain import DrainResult, drain
from .project import Project
from .targets import DEFAULTS, RAW_ONE_CONNECTION, RAW_TWO_CONNECTIONS, TUNED, TUNED_TWO_WORKERS


def measure_baselines(bench: BenchmarkRun) -> None:
    """Measure the throughput of raw SQL that processes one job at a time."""
    raw, jobs, results = bench.raw, bench.sizes.single_jobs, bench.results
    one = raw.configurations["one"]
    results.add_drain("floor/a: 1 and 1, 1 connection", drain(raw, one, jobs))
    results.add_drain("floor/a: 1 and 1, 4 connections", drain(raw, one, jobs, workers=4))


def measure_throughput(bench: BenchmarkRun) -> None:
    """Drain empty jobs with each worker configuration. Measure the raw SQL baseline before and after."""
    queue, jobs, results = bench.main, bench.sizes.jobs, bench.results
    worker = queue.configurations

    def baseline(connections: int) -> DrainResult:
        return drain(bench.raw, bench.raw.configurations["batches"], jobs, workers=connections)

    before = baseline(1)
    defaults = drain(queue, worker["defaults"], jobs)
    tuned = drain(queue, worker["tuned"], jobs)
    results.add_drain(RAW_ONE_CONNECTION, before, baseline(1))
    results.add_drain(DEFAULTS, defaults)
    results.add_drain(TUNED, tuned)
    if bench.brief:
        results.add_drain(TUNED_TWO_WORKERS, drain(queue, worker["tuned"], jobs, workers=2))
        return
    before = baseline(2)
    tuned = drain(queue, worker["tuned"], jobs, workers=2)
    results.add_drain(RAW_TWO_CONNECTIONS, before, baseline(2))
    results.add_drain(TUNED_TWO_WORKERS, tuned)
    results.add_drain("drain/1 worker, processes", drain(queue, worker["processes"], jobs))
    results.add_drain("drain/1 worker, async jobs", drain(queue, worker["defaults"], jobs, kind="anoop"))


def enqueueing(bench: BenchmarkRun) -> None:
    """Compare single and bulk enqueueing with raw INSERT and COPY."""
    sizes, results = bench.sizes, bench.results

    def rate(project: Project, command: str, count: int, *kind: str) -> float:
        return count / project.call(command, count, *kind)["seconds"]

    for baseline, name, *what in (
        ("floor/c: INSERT and COMMIT", "enqueue/one by one", "one", sizes.enqueued),
        ("floor/c: COPY", "enqueue/enqueue_many", "fill", sizes.jobs, "noop"),
    ):
        before, own, after = (rate(project, *what) for project in (bench.raw, bench.main, bench.raw))
        results.add(baseline, (before + after) / 2, "jobs/s")
        results.add(name, own, "jobs/s")


def measure_server_cost(bench: BenchmarkRun) -> None:
    """Measure WAL, buffers and statements per job if pg_stat_statements is available."""
    queue, raw, counts = bench.tracked_projects
    for name, project in (("raw", raw), ("tuned", queue), ("defaults", queue)):
        arguments = project.configurations["batches" if project is raw else name]
        bench.results.add_drain(f"cost/{name}", drain(project, arguments, bench.sizes.jobs, counted=counts))
