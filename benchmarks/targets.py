"""Performance targets, as absolute values or as ratios of two measurements from the same run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from .adapters import LimitWorkload
from .results import Results

POLL_SECONDS = 0.25
# The number of limit keys and the concurrency per key for each workload.
LIMITS = {
    "1 key, 1 job at a time": LimitWorkload(1, 1),
    "1 key, 50 jobs at a time": LimitWorkload(1, 50),
    "1,000 keys": LimitWorkload(1_000, 1),
    "a key for each job": LimitWorkload(1_000_000, 1),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class PerformanceTarget:
    """A lower bound on the measurement `name`, optionally divided by `base`. With `at_most`, an upper bound."""

    title: str
    name: str
    limit: float
    base: str | None = None
    at_most: bool = False
    unit: str = "×"

    def values(self, results: Results) -> Sequence[float]:
        """Return what was measured, one value per round."""
        if self.base is None:
            return results.samples.get(self.name, [])
        return results.ratio(self.name, self.base)

    def is_met(self, values: Sequence[float]) -> bool:
        """Return whether the median of the rounds meets the target."""
        middle = median(values)
        return middle <= self.limit if self.at_most else middle >= self.limit


def _ratio(title: str, name: str, base: str, limit: float) -> PerformanceTarget:
    return PerformanceTarget(title=title, name=name, base=base, limit=limit)


def _minimum_target(title: str, name: str, limit: float, unit: str = "×") -> PerformanceTarget:
    return PerformanceTarget(title=title, name=name, limit=limit, unit=unit)


def _maximum_target(
    title: str, name: str, limit: float, unit: str, base: str | None = None
) -> PerformanceTarget:
    return PerformanceTarget(title=title, name=name, limit=limit, unit=unit, at_most=True, base=base)


RAW_ONE_CONNECTION, RAW_TWO_CONNECTIONS = (
    "floor/b: 50 and 50, 1 connection",
    "floor/b: 50 and 50, 2 connections",
)
DEFAULTS, TUNED, TUNED_TWO_WORKERS = (
    "drain/1 worker, defaults",
    "drain/1 worker, tuned",
    "drain/2 workers, tuned",
)

TARGETS = [
    _ratio("tuned, relative to baseline (b) on 1 connection", TUNED, RAW_ONE_CONNECTION, 1.3),
    _ratio("defaults, relative to baseline (b) on 1 connection", DEFAULTS, RAW_ONE_CONNECTION, 1.2),
    _ratio(
        "2 workers tuned, relative to baseline (b) on 2 connections",
        TUNED_TWO_WORKERS,
        RAW_TWO_CONNECTIONS,
        1.2,
    ),
    _maximum_target("worker CPU per job, tuned", f"{TUNED}, CPU", 18, "µs"),
    _maximum_target("worker CPU per job, defaults", f"{DEFAULTS}, CPU", 20, "µs"),
    # Both CPU targets were set on a machine where the raw SQL loop took 12.5 µs per job.
    _maximum_target(
        "worker CPU per job, tuned, relative to baseline (b)",
        f"{TUNED}, CPU",
        18 / 12.5,
        "×",
        base=f"{RAW_ONE_CONNECTION}, CPU",
    ),
    _maximum_target(
        "worker CPU per job, defaults, relative to baseline (b)",
        f"{DEFAULTS}, CPU",
        20 / 12.5,
        "×",
        base=f"{RAW_ONE_CONNECTION}, CPU",
    ),
    _minimum_target("with `--pool processes`", "drain/1 worker, processes", 15_000, "jobs/s"),
    _minimum_target("async jobs", "drain/1 worker, async jobs", 15_000, "jobs/s"),
    *(
        # Compare CPU time, because disk I/O dominates elapsed time on large tables. Lower is better, so the
        # ratio is inverted.
        _ratio(
            f"server CPU per job, empty table relative to a table with many {state} jobs",
            f"{DEFAULTS}, server CPU",
            f"beside/{state} jobs, server CPU",
            0.9,
        )
        for state in ("finished", "scheduled", "ready", "blocked")
    ),
    _minimum_target(
        "the slowest of 1, 4, 16 and 64 threads, relative to the fastest",
        "growth/slowest of these, of the fastest",
        0.8,
    ),
    *(
        _ratio(
            f"INSERT with `{how}`, relative to a plain INSERT, {threads} at a time",
            f"insert/the same with `{how}`, {threads} at a time",
            f"insert/one INSERT, {threads} at a time",
            0.8,
        )
        for threads in (1, 4, 16)
        for how in ("context.complete()", "transactional=True")
    ),
    *(
        _ratio(
            f"default settings against `CONN_MAX_AGE=None`, {style} ORM jobs",
            f"reuse/{style}, default settings",
            f"reuse/{style}, `CONN_MAX_AGE=None`",
            0.9,
        )
        for style in ("sync", "async")
    ),
    *(
        _minimum_target(f"slots used by jobs of {title}", f"short/{title}, slots used", 0.95)
        for title in ("10 ms, 4 at a time", "10 ms, async, 4 at a time", "10 ms, async, 64 at a time")
    ),
    _maximum_target("worker CPU per job of 10 ms, 4 at a time", "short/10 ms, 4 at a time, CPU", 700, "µs"),
    _minimum_target("jobs that fail permanently", "other/failing for good", 3_000, "jobs/s"),
    _maximum_target("CPU for a job's line in the log", "other/such a line", 12, "µs"),
    _ratio(
        "enqueue one by one, relative to INSERT + COMMIT",
        "enqueue/one by one",
        "floor/c: INSERT and COMMIT",
        0.75,
    ),
    _ratio("enqueue_many, relative to COPY", "enqueue/enqueue_many", "floor/c: COPY", 0.4),
    _maximum_target(
        "pick-up from the return of `enqueue()`, p50",
        "pickup/from the return of `enqueue()`, p50",
        1.25,
        "ms",
    ),
    _maximum_target(
        "pick-up from the return of `enqueue()`, p99", "pickup/from the return of `enqueue()`, p99", 6, "ms"
    ),
    _maximum_target(
        "pick-up by polling, p50, relative to the interval",
        "pickup/by polling, parts of the interval, p50",
        0.55,
        "×",
    ),
    *(
        _ratio(
            f"with a limit, {title}, relative to the raw statements",
            f"limits/{title}",
            f"limits/raw, {title}",
            0.8,
        )
        for title in LIMITS
    ),
    _maximum_target("under a limit, from an end to the next start, p99", "handover/4 workers, p99", 50, "ms"),
    _ratio("drain under a held snapshot, relative to one without", "snapshot/held", "snapshot/none", 0.6),
    _maximum_target(
        "WAL per job, tuned, relative to the raw statements",
        "cost/tuned, WAL",
        1.15,
        "×",
        base="cost/raw, WAL",
    ),
    _maximum_target("idle worker above a bare django.setup()", "memory/idle above bare, RSS", 15, "MB"),
    _maximum_target("growth over 100k jobs", "memory/growth, RSS", 5, "MB"),
    _ratio("defaults, relative to django-tasks-db", DEFAULTS, "against/django-tasks-db, defaults", 25),
    _ratio("defaults, relative to pgqueuer at its defaults", DEFAULTS, "against/pgqueuer, defaults", 2.5),
    _ratio("tuned, relative to pgqueuer at its best", TUNED, "against/pgqueuer, best", 1),
    _ratio(
        "2 workers tuned, relative to 2 pgqueuers at their best",
        TUNED_TWO_WORKERS,
        "against/pgqueuer, best, 2 workers",
        1,
    ),
]

BUFFER_BUDGETS = {
    "claim 1": 30,
    "claim 50": 900,
    "complete 50": 500,
    "renew 50": 250,
    "idle promotion": 6,
    "reclaim probe": 600,
    "claim 1 after 100k jobs under a snapshot": 40,
}
