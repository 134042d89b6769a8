"""Prometheus collectors for a worker's metrics port and for `MetricsView`.

Import this module only where metrics are served: `prometheus_client` is optional and takes 50 to 100 ms to
load.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from itertools import accumulate

from prometheus_client import REGISTRY, CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

from ...constants import JobWriteKind, Verdict
from ...jobs.rejections import REJECTION_COUNTER
from ..demand import ANY_QUEUE
from ..health import NO_WORKER, PROBLEM_TITLES, Severity
from ..overview import Overview
from ..queue_health import QueueHealth, QueueOverview
from ..stats import (
    DURATION_BOUNDS,
    MAX_TRACKED_ATTEMPTS,
    OVERFLOW_KEY,
    CountersByTask,
    Histogram,
    RecentQueueStats,
    StatsCollector,
    TaskStatsCounters,
)

# Limits label cardinality. Each (queue, task) pair has about 30 series; further pairs share OVERFLOW_LABEL.
MAX_LABEL_SETS = 200
OVERFLOW_LABEL = "(others)"
OUTCOMES = ("done", "failed", "cancelled", "retried", "released", "rejected")
# Export each series as 0 from the start. Otherwise, Prometheus's `increase()` misses the first rejection.
INITIAL_REJECTION_COUNTS = {
    (str(action), str(verdict)): 0 for action in JobWriteKind for verdict in Verdict if verdict.is_rejection
}
ATTEMPT_BUCKET_BOUNDS = tuple(map(float, range(1, MAX_TRACKED_ATTEMPTS)))


def render_metrics(collector: Collector, *, accept: str) -> tuple[bytes, str]:
    """Return the encoded metrics and their content type, in the format that the Accept header requests."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(collector)
    encode, content_type = choose_encoder(accept)
    return encode(registry), content_type


class WorkerMetrics(Collector):
    """A Prometheus collector that exports one worker's statistics since the worker started.

    The metrics in `prometheus_client`'s default registry are included. `slots` is the number of jobs that the
    worker can run concurrently, and `free` returns how many more it could start now.
    """

    def __init__(self, stats: StatsCollector, *, slots: int, free: Callable[[], int]) -> None:
        self._stats = stats
        self._slots = slots
        self._free = free

    def collect(self) -> Iterator[Metric]:
        """Yield the worker's metrics, followed by the metrics in the default registry."""
        counts = self._stats.copy_counters()
        yield from _build_task_metrics(_group_counters_by_labels(counts, ("queue", "task")))
        yield from _build_queue_metrics(_group_counters_by_labels(counts, ("queue",)))
        yield _build_histogram_metric(
            "pgqueue_claim_latency_seconds",
            "Duration of the queries that claim jobs.",
            self._stats.claims,
        )
        yield _build_histogram_metric(
            "pgqueue_renewal_margin_ratio",
            "Fraction of the lease remaining at renewal.",
            self._stats.renewals,
        )
        rejections = CounterMetricFamily(
            "pgqueue_rejections",
            "Writes that were rejected because the worker no longer owned the job.",
            labels=("action", "verdict"),
        )
        for labels, count in {**INITIAL_REJECTION_COUNTS, **REJECTION_COUNTER.counts()}.items():
            rejections.add_metric(labels, count)
        yield rejections
        free = min(max(self._free(), 0), self._slots)
        slots = GaugeMetricFamily("pgqueue_slots", "Busy and free job slots.", labels=("state",))
        slots.add_metric(("busy",), self._slots - free)
        slots.add_metric(("free",), free)
        yield slots
        yield from REGISTRY.collect()


class QueueMetrics(Collector):
    """A Prometheus collector that exports the status of all queues and workers.

    The values come from the database, so they do not depend on which process is scraped.

    Args:
        overview: The status to export.
        demand: The number of running and runnable jobs by queue name, for autoscaling.
    """

    def __init__(self, overview: Overview, demand: Mapping[str, int]) -> None:
        self._demand = demand
        self._overview = overview

    def collect(self) -> Iterator[Metric]:
        """Yield gauges for queues, workers, health problems and the age of PostgreSQL's oldest snapshot."""
        overview = self._overview
        yield from _build_queue_status_gauges(overview.queues)
        yield _build_critical_queue_gauge(overview)
        yield from _build_job_age_gauges(overview.queues)
        yield GaugeMetricFamily(
            "pgqueue_age_timed_out",
            "Whether reading the waiting jobs timed out, so that their ages are lower bounds.",
            value=int(overview.is_age_partial),
        )
        yield from _build_schedule_gauges(overview)
        demand = GaugeMetricFamily("pgqueue_demand", "Jobs that have or need a worker.", labels=("queue",))
        for name in sorted({ANY_QUEUE, *self._demand, *(queue.name for queue in overview.queues)}):
            demand.add_metric((name,), self._demand.get(name, 0))
        yield demand
        workers = GaugeMetricFamily("pgqueue_workers", "Worker processes.", labels=("health",))
        for health in ("alive", "draining", "dead"):
            workers.add_metric((health,), sum(worker.health == health for worker in overview.workers))
        yield workers
        problems = GaugeMetricFamily(
            "pgqueue_problems", "Problems reported by the health check.", labels=("severity",)
        )
        for severity in ("critical", "warning"):
            problems.add_metric(
                (severity,), sum(problem.severity == severity for problem in overview.problems)
            )
        yield problems
        # A problem's subject is not a label, because a limit key can contain a job's arguments.
        kinds = GaugeMetricFamily(
            "pgqueue_problems_by_kind", "Problems reported by the health check, by kind.", labels=("kind",)
        )
        for kind in PROBLEM_TITLES:
            kinds.add_metric((kind,), sum(problem.kind == kind for problem in overview.problems))
        yield kinds
        since = overview.snapshot.since
        yield GaugeMetricFamily(
            "pgqueue_oldest_snapshot_seconds",
            "Age of the oldest snapshot that holds back VACUUM.",
            value=(overview.at - since).total_seconds() if since is not None else 0.0,
        )
        yield GaugeMetricFamily(
            "pgqueue_oldest_snapshot_transactions",
            "Age of the oldest snapshot, in transactions.",
            value=overview.snapshot.transactions,
        )


class MultiDatabaseMetrics(Collector):
    """A Prometheus collector that exports the `QueueMetrics` of several databases, with a `database` label.

    Args:
        collectors: The metrics by database alias, with None for a database that is unavailable.
    """

    def __init__(self, collectors: Mapping[str, QueueMetrics | None]) -> None:
        self._collectors = collectors

    def collect(self) -> Iterator[Metric]:
        """Yield whether each database is available, and then each metric with the samples of all databases."""
        up = GaugeMetricFamily("pgqueue_database_up", "Whether the database responded.", labels=("database",))
        merged: dict[str, Metric] = {}
        for alias, collector in self._collectors.items():
            up.add_metric((alias,), int(collector is not None))
            for metric in collector.collect() if collector else ():
                family = merged.setdefault(
                    metric.name, Metric(metric.name, metric.documentation, metric.type)
                )
                for sample in metric.samples:
                    family.add_sample(sample.name, {"database": alias, **sample.labels}, sample.value)
        yield from (up, *merged.values())


def _build_critical_queue_gauge(overview: Overview) -> Metric:
    gauge = GaugeMetricFamily(
        "pgqueue_queue_critical",
        "Whether the queue's health is a critical problem.",
        labels=("queue", "health"),
    )
    critical = {(each.kind, each.subject) for each in overview.problems if each.severity == Severity.CRITICAL}
    for queue in overview.queues:
        has_no_worker = queue.health == QueueHealth.UNSERVED and (NO_WORKER, "") in critical
        gauge.add_metric(
            (queue.name, str(queue.health)), has_no_worker or (str(queue.health), queue.name) in critical
        )
    return gauge


def _build_job_age_gauges(queues: Sequence[QueueOverview]) -> Iterator[Metric]:
    running = GaugeMetricFamily(
        "pgqueue_running_job_age_seconds", "Duration of the longest-running attempt.", labels=("queue",)
    )
    blocked = GaugeMetricFamily(
        "pgqueue_blocked_job_age_seconds", "How long the oldest blocked job has waited.", labels=("queue",)
    )
    for queue in queues:
        for gauge, job in ((running, queue.longest_running), (blocked, queue.oldest_blocked)):
            gauge.add_metric((queue.name,), job.age.total_seconds() if job else 0.0)
    yield from (running, blocked)


def _build_schedule_gauges(overview: Overview) -> Iterator[Metric]:
    delays = [schedule.overdue_by.total_seconds() for schedule in overview.schedules if schedule.overdue_by]
    yield GaugeMetricFamily(
        "pgqueue_schedule_overdue_seconds",
        "The delay of the most overdue schedule.",
        value=max(delays, default=0.0),
    )
    yield GaugeMetricFamily(
        "pgqueue_failed_schedules",
        "Enabled schedules whose latest finished job failed permanently.",
        value=sum(schedule.failed_for is not None for schedule in overview.schedules),
    )


def _build_queue_status_gauges(queues: Sequence[QueueOverview]) -> Iterator[Metric]:
    jobs = GaugeMetricFamily(
        "pgqueue_jobs",
        "Unfinished jobs. The running state includes prefetched jobs.",
        labels=("queue", "state"),
    )
    failed = GaugeMetricFamily("pgqueue_failed_jobs", "Permanently failed jobs.", labels=("queue",))
    age = GaugeMetricFamily(
        "pgqueue_ready_job_age_seconds", "How long the oldest due job has been waiting.", labels=("queue",)
    )
    expired = GaugeMetricFamily(
        "pgqueue_expired_running", "Running jobs whose lease has expired.", labels=("queue",)
    )
    health = GaugeMetricFamily(
        "pgqueue_queue_health",
        "The health of each queue, in the 'health' label. The value is always 1.",
        labels=("queue", "health"),
    )
    attempts = GaugeMetricFamily(
        "pgqueue_recent_attempts",
        "Attempts that finished in the last five minutes.",
        labels=("queue", "outcome"),
    )
    waits = GaugeMetricFamily(
        "pgqueue_recent_wait_seconds",
        "Estimated wait time of the jobs claimed in the last five minutes.",
        labels=("queue", "percentile"),
    )
    for queue in queues:
        status, recent_stats = queue.status, queue.five_minutes
        for state in ("ready", "running", "scheduled", "blocked"):
            jobs.add_metric((queue.name, state), getattr(status, state))
        failed.add_metric((queue.name,), status.failed)
        age.add_metric((queue.name,), (status.oldest_due_age or timedelta(0)).total_seconds())
        expired.add_metric((queue.name,), status.expired)
        health.add_metric((queue.name, str(queue.health)), 1)
        for outcome in OUTCOMES:
            attempts.add_metric((queue.name, outcome), _count_attempts(recent_stats, outcome))
        for percentile, wait in (("50", recent_stats.wait_p50), ("95", recent_stats.wait_p95)):
            if wait is not None:
                waits.add_metric((queue.name, percentile), wait.total_seconds())
    yield from (jobs, failed, age, expired, health, attempts, waits)
    yield GaugeMetricFamily(
        "pgqueue_count_timed_out",
        "Whether counting timed out, so that the numbers of jobs are lower bounds.",
        value=int(any(queue.status.has_count_timed_out for queue in queues)),
    )


CountersByLabels = dict[tuple[str, ...], list[TaskStatsCounters]]


def _group_counters_by_labels(counts: CountersByTask, labels: Sequence[str]) -> CountersByLabels:
    """Group a worker's counters by their Prometheus labels: the queue, or the queue and the task.

    To limit the number of time series, groups after the first `MAX_LABEL_SETS` are merged into "(others)". A
    counter stays in the same group between scrapes, so exported values never decrease.
    """
    groups: CountersByLabels = {}
    overflow_labels = (OVERFLOW_LABEL,) * len(labels)
    for key, count in counts.items():
        label_values = key[: len(labels)]
        if key == OVERFLOW_KEY or (label_values not in groups and len(groups) >= MAX_LABEL_SETS):
            label_values = overflow_labels
        groups.setdefault(label_values, []).append(count)
    return groups


def _count_attempts(stats: RecentQueueStats | TaskStatsCounters, outcome: str) -> int:
    # A killed worker cannot count its last attempts. The worker that reclaims their jobs retries them.
    count: int = getattr(stats, outcome)
    return count + stats.reclaimed if outcome == "retried" else count


def _build_task_metrics(groups: CountersByLabels) -> Iterator[Metric]:
    claimed = CounterMetricFamily("pgqueue_claimed", "Jobs that were claimed.", labels=("queue", "task"))
    reclaimed = CounterMetricFamily(
        "pgqueue_reclaimed",
        "Jobs that were reclaimed after their lease expired during an attempt.",
        labels=("queue", "task"),
    )
    attempts = CounterMetricFamily(
        "pgqueue_attempts",
        "Finished attempts, by outcome.",
        labels=("queue", "task", "outcome"),
    )
    runs = HistogramMetricFamily("pgqueue_run_seconds", "How long attempts ran.", labels=("queue", "task"))
    for labels, counts in groups.items():
        claimed.add_metric(labels, sum(count.claimed for count in counts))
        reclaimed.add_metric(labels, sum(count.reclaimed for count in counts))
        for outcome in OUTCOMES:
            attempts.add_metric((*labels, outcome), sum(_count_attempts(count, outcome) for count in counts))
        total = sum(count.run_seconds for count in counts)
        runs.add_metric(
            labels,
            _build_cumulative_buckets(DURATION_BOUNDS, [count.run_histogram for count in counts]),
            total,
        )
    yield from (claimed, reclaimed, attempts, runs)


def _build_queue_metrics(groups: CountersByLabels) -> Iterator[Metric]:
    waits = HistogramMetricFamily(
        "pgqueue_wait_seconds", "How long jobs had been due when they were claimed.", labels=("queue",)
    )
    attempts = HistogramMetricFamily(
        "pgqueue_attempts_per_job", "Number of attempts per finished job.", labels=("queue",)
    )
    for labels, counts in groups.items():
        total = sum(count.wait_seconds for count in counts)
        waits.add_metric(
            labels,
            _build_cumulative_buckets(DURATION_BOUNDS, [count.wait_histogram for count in counts]),
            total,
        )
        total = sum(count.total_attempts_of_finished_jobs for count in counts)
        attempts.add_metric(
            labels,
            _build_cumulative_buckets(
                ATTEMPT_BUCKET_BOUNDS, [count.attempts_per_job_histogram for count in counts]
            ),
            total,
        )
    yield from (waits, attempts)


def _build_histogram_metric(name: str, text: str, histogram: Histogram) -> Metric:
    buckets = _build_cumulative_buckets(histogram.bounds, [histogram.counts])
    return HistogramMetricFamily(name, text, buckets=buckets, sum_value=histogram.total)


def _build_cumulative_buckets(
    bounds: Iterable[float], counts: Sequence[Sequence[int]]
) -> list[tuple[str, float]]:
    """Sum the histograms and return the cumulative `(upper bound, count)` buckets that Prometheus expects."""
    names = [*map(str, bounds), "+Inf"]
    sums = accumulate(sum(column) for column in zip(*counts, strict=True))
    return list(zip(names, sums, strict=True))
