"""Jobs that do something: insert a row, take 10 ms, fail, or are logged."""

from __future__ import annotations

from .bench import BenchmarkRun
from .drain import drain
from .project import TIMESTAMP_FILE, read_timestamps
from .results import Results

INSERTS = {
    "one INSERT": "insert",
    "the same with `context.complete()`": "insert_and_complete",
    "the same with `transactional=True`": "insert_in_transaction",
}
THREADS = (1, 4, 16)
# Title, kind of jobs, how many at a time.
SLEEP_WORKLOADS = (("10 ms", "nap", 4), ("10 ms, async", "anap", 4), ("10 ms, async", "anap", 64))
PERSISTENT = ["--settings", "benchmarks.adapters.pgqueue_persistent"]
LOGGED = ["--settings", "benchmarks.adapters.pgqueue_logged"]


def concurrency_option(count: int) -> list[str]:
    """Return the worker arguments that set the concurrency."""
    return ["--concurrency", str(count)]


def inserts(bench: BenchmarkRun) -> None:
    """Measure jobs that insert a row, either separately or in the transaction that completes the job."""
    queue = bench.main
    for threads in (4,) if bench.brief else THREADS:
        for title, kind in INSERTS.items():
            arguments = [*queue.configurations["defaults"], *concurrency_option(threads)]
            drained = drain(queue, arguments, bench.sizes.inserts, kind=kind)
            bench.results.add_drain(f"insert/{title}, {threads} at a time", drained)


def reuse(bench: BenchmarkRun) -> None:
    """Compare ORM jobs on default settings and with CONN_MAX_AGE=None, in the order A B B A to cancel drift."""
    queue = bench.main
    for style, kind in (("sync", "insert"), ("async", "insert_async")):
        first, *persistent, last = (
            drain(queue, [*queue.configurations["defaults"], *flags], bench.sizes.inserts, kind=kind)
            for flags in ([], PERSISTENT, PERSISTENT, [])
        )
        bench.results.add_drain(f"reuse/{style}, default settings", first, last)
        bench.results.add_drain(f"reuse/{style}, `CONN_MAX_AGE=None`", *persistent)


def measure_short_jobs(bench: BenchmarkRun) -> None:
    """Measure slot utilization and CPU time for jobs that take 10 ms."""
    queue, results = bench.main, bench.results
    for title, kind, slots in SLEEP_WORKLOADS[:1] if bench.brief else SLEEP_WORKLOADS:
        TIMESTAMP_FILE.write_text("")
        arguments = [*queue.configurations["defaults"], *concurrency_option(slots)]
        drained = drain(queue, arguments, bench.sizes.sleep_jobs * slots, kind=kind)
        name = f"short/{title}, {slots} at a time"
        results.add_drain(name, drained)
        _record_slot_utilization(results, name, slots, drained.seconds)


def _record_slot_utilization(results: Results, name: str, slots: int, seconds: float) -> None:
    """Record the fraction of time that slots spent running task code."""
    within = sum(ended - began for began, ended in read_timestamps())
    results.add(f"{name}, slots used", within / slots / seconds, "×")


def measure_failures_and_logging(bench: BenchmarkRun) -> None:
    """Measure the throughput of permanently failing jobs and the CPU cost of logging each job."""
    queue, sizes, results = bench.main, bench.sizes, bench.results
    worker = queue.configurations
    results.add_drain("other/failing for good", drain(queue, worker["defaults"], sizes.failures, kind="fail"))
    silent = drain(queue, worker["tuned"], sizes.jobs)
    logged = drain(queue, [*worker["tuned"], *LOGGED], sizes.jobs)
    results.add_drain("other/doing nothing, tuned", silent)
    results.add_drain("other/the same with a line in the log for each", logged)
    results.add("other/such a line", logged.worker_cpu - silent.worker_cpu, "µs/job")
