"""Jobs that do something: insert a row, take 10 ms, fail, or are logged."""

from __future__ import annotations

from .bench import Bench
from .drain import drain
from .project import STAMPS, noted
from .results import Results

INSERTS = {
    "one INSERT": "insert",
    "the same with `context.complete()`": "insert_and_complete",
    "the same with `transactional=True`": "insert_in_transaction",
}
THREADS = (1, 4, 16)
# Title, kind of jobs, how many at a time.
NAPS = (("10 ms", "nap", 4), ("10 ms, async", "anap", 4), ("10 ms, async", "anap", 64))
PERSISTENT = ["--settings", "benchmarks.adapters.pgqueue_persistent"]
LOGGED = ["--settings", "benchmarks.adapters.pgqueue_logged"]


def at_a_time(count: int) -> list[str]:
    """Return the option for so many jobs at a time."""
    return ["--concurrency", str(count)]


def inserts(bench: Bench) -> None:
    """One row by the ORM, in a commit of its own or together with the job's end."""
    queue = bench.main
    for threads in (4,) if bench.brief else THREADS:
        for title, kind in INSERTS.items():
            arguments = [*queue.configurations["defaults"], *at_a_time(threads)]
            drained = drain(queue, arguments, bench.sizes.inserts, kind=kind)
            bench.results.add_drain(f"insert/{title}, {threads} at a time", drained)


def reuse(bench: Bench) -> None:
    """Compare ORM jobs on default settings and with CONN_MAX_AGE=None, in the order A B B A to cancel drift."""
    queue = bench.main
    for style, kind in (("sync", "insert"), ("async", "insert_async")):
        first, *persistent, last = (
            drain(queue, [*queue.configurations["defaults"], *flags], bench.sizes.inserts, kind=kind)
            for flags in ([], PERSISTENT, PERSISTENT, [])
        )
        bench.results.add_drain(f"reuse/{style}, default settings", first, last)
        bench.results.add_drain(f"reuse/{style}, `CONN_MAX_AGE=None`", *persistent)


def naps(bench: Bench) -> None:
    """Jobs of 10 ms: whether every slot has always one, and what a job costs."""
    queue, results = bench.main, bench.results
    for title, kind, slots in NAPS[:1] if bench.brief else NAPS:
        STAMPS.write_text("")
        arguments = [*queue.configurations["defaults"], *at_a_time(slots)]
        drained = drain(queue, arguments, bench.sizes.naps * slots, kind=kind)
        name = f"short/{title}, {slots} at a time"
        results.add_drain(name, drained)
        _add_use(results, name, slots, drained.seconds)


def _add_use(results: Results, name: str, slots: int, seconds: float) -> None:
    """Take note of the part of the time in which a slot had a job between its first line and its last."""
    within = sum(ended - began for began, ended in noted())
    results.add(f"{name}, slots used", within / slots / seconds, "×")


def endings(bench: Bench) -> None:
    """Jobs that fail for good, and jobs each of which is logged; the same without a handler just before."""
    queue, sizes, results = bench.main, bench.sizes, bench.results
    worker = queue.configurations
    results.add_drain("other/failing for good", drain(queue, worker["defaults"], sizes.failures, kind="fail"))
    silent = drain(queue, worker["tuned"], sizes.jobs)
    logged = drain(queue, [*worker["tuned"], *LOGGED], sizes.jobs)
    results.add_drain("other/doing nothing, tuned", silent)
    results.add_drain("other/the same with a line in the log for each", logged)
    results.add("other/such a line", logged.worker_cpu - silent.worker_cpu, "µs/job")
