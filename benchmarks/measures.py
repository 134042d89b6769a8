"""Jobs that do nothing: the floors, every pool, and enqueueing."""

from __future__ import annotations

from .bars import B1, B2, DEFAULTS, TUNED, TUNED2
from .bench import Bench
from .drain import Drained, drain
from .project import Project


def floors(bench: Bench) -> None:
    """What PostgreSQL itself can do through psycopg, a job at a time."""
    raw, jobs, results = bench.raw, bench.sizes.single_jobs, bench.results
    one = raw.configurations["one"]
    results.add_drain("floor/a: 1 and 1, 1 connection", drain(raw, one, jobs))
    results.add_drain("floor/a: 1 and 1, 4 connections", drain(raw, one, jobs, workers=4))


def drains(bench: Bench) -> None:
    """Drain empty jobs with each worker configuration. Measure the raw SQL baseline before and after."""
    queue, jobs, results = bench.main, bench.sizes.jobs, bench.results
    worker = queue.configurations

    def floor(connections: int) -> Drained:
        return drain(bench.raw, bench.raw.configurations["batches"], jobs, workers=connections)

    before = floor(1)
    defaults = drain(queue, worker["defaults"], jobs)
    tuned = drain(queue, worker["tuned"], jobs)
    results.add_drain(B1, before, floor(1))
    results.add_drain(DEFAULTS, defaults)
    results.add_drain(TUNED, tuned)
    if bench.brief:
        results.add_drain(TUNED2, drain(queue, worker["tuned"], jobs, workers=2))
        return
    before = floor(2)
    tuned = drain(queue, worker["tuned"], jobs, workers=2)
    results.add_drain(B2, before, floor(2))
    results.add_drain(TUNED2, tuned)
    results.add_drain("drain/1 worker, processes", drain(queue, worker["processes"], jobs))
    results.add_drain("drain/1 worker, async jobs", drain(queue, worker["defaults"], jobs, kind="anoop"))


def enqueueing(bench: Bench) -> None:
    """One by one, each committed, and many at once; raw INSERT and COPY before and after."""
    sizes, results = bench.sizes, bench.results

    def rate(project: Project, command: str, count: int, *kind: str) -> float:
        return count / project.call(command, count, *kind)["seconds"]

    for floor, name, *what in (
        ("floor/c: INSERT and COMMIT", "enqueue/one by one", "one", sizes.enqueued),
        ("floor/c: COPY", "enqueue/enqueue_many", "fill", sizes.jobs, "noop"),
    ):
        before, own, after = (rate(project, *what) for project in (bench.raw, bench.main, bench.raw))
        results.add(floor, (before + after) / 2, "jobs/s")
        results.add(name, own, "jobs/s")


def cost(bench: Bench) -> None:
    """WAL, buffers and statements, where pg_stat_statements counts them."""
    queue, raw, counts = bench.counted
    for name, project in (("raw", raw), ("tuned", queue), ("defaults", queue)):
        arguments = project.configurations["batches" if project is raw else name]
        bench.results.add_drain(f"cost/{name}", drain(project, arguments, bench.sizes.jobs, counted=counts))
