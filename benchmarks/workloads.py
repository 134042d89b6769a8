"""Measure workloads that resemble a real queue: bursts, jobs of different lengths, and jobs that disturb each other.

Within a workload, all libraries have the same number of slots, and persistent connections.
"""

import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from statistics import mean, median
from typing import NamedTuple

from .bench import BenchmarkRun
from .project import Backlog, Project
from .server import run_redis
from .throughput import BacklogTooSmall, Window, check_workers, wait_for


class Case(NamedTuple):
    """A library and the options of its workers."""

    library: str
    options: str


class WaitingJobs(NamedTuple):
    """A workload of jobs that only wait, each for the next of the `milliseconds`."""

    task_name: str
    milliseconds: tuple[int, ...]
    slots: int
    is_remote: bool


BURST_WORKERS = 4
BURST_JOBS = 16
LONG_JOB_SECONDS = 2
ASYNC_JOBS = WaitingJobs("wait_async", (200,), slots=200, is_remote=False)
MIXED_JOBS = WaitingJobs("wait", (5, 50, 5, 20, 200, 5, 20), slots=4, is_remote=True)
CASES = {
    "burst": {
        "pgqueue": Case("pgqueue", ""),
        "celery": Case("celery", "--concurrency 4"),
        "celery-no-prefetch": Case("celery", "--concurrency 4 --disable-prefetch"),
        # Without a limit, PgQueuer would claim jobs for which it has no thread.
        "pgqueuer": Case("pgqueuer", "--threads 4 --batch-size 2 --max-concurrent-tasks 4"),
    },
    "neighbor": {
        "pgqueue": Case("pgqueue", "--pool threads"),
        "pgqueue-processes": Case("pgqueue", "--pool processes --concurrency 4"),
        "celery": Case("celery", "--concurrency 4"),
        "pgqueuer": Case("pgqueuer", "--threads 4"),
    },
    "async": {
        "pgqueue": Case("pgqueue", "--pool threads --concurrency 200"),
        "pgqueuer": Case("pgqueuer", "--max-concurrent-tasks 200"),
    },
    "mixed": {
        "pgqueue": Case("pgqueue", ""),
        "celery-pgqueue": Case("celery-pgqueue", "--concurrency 4"),
        "celery": Case("celery", "--concurrency 4"),
        "pgqueuer": Case("pgqueuer", "--threads 4"),
    },
}


def measure_workloads(bench: BenchmarkRun) -> None:
    """Measure the bursts, and then the busy neighbor and the async jobs in rounds."""
    neighbors = {
        f"workloads/neighbor/{name}": partial(measure_neighbor, bench, case)
        for name, case in CASES["neighbor"].items()
    }
    # Two cases of one library would share a database and a Redis queue, so they cannot run at the same time.
    groups = {"libraries": ("pgqueue", "celery", "pgqueuer"), "variants": ("celery-no-prefetch",)}
    bursts = {
        f"workloads/burst/{key}": partial(measure_bursts, bench, names) for key, names in groups.items()
    }
    with run_redis() as bench.results.facts["Redis"]:
        bench.run_rounds(bursts, 1)
        bench.sample_rounds(neighbors, "ms")
        _sample_busy_shares(bench, "async", ASYNC_JOBS)


def measure_mixed_jobs(bench: BenchmarkRun) -> None:
    """Measure how busy jobs of different lengths keep the slots, with remote servers."""
    with run_redis():
        _sample_busy_shares(bench, "mixed", MIXED_JOBS)


def _sample_busy_shares(bench: BenchmarkRun, workload: str, jobs: WaitingJobs) -> None:
    measurements = {
        f"workloads/{workload}/{name}": partial(measure_busy_share, bench, jobs, case)
        for name, case in CASES[workload].items()
    }
    bench.sample_rounds(measurements, "%")


def measure_bursts(bench: BenchmarkRun, names: Sequence[str]) -> None:
    """Record how long the last job of a burst waits, after the workers have run short jobs and become idle.

    The libraries' workers run at the same time, and the libraries take turns. The others' jobs only sleep then.
    """
    with ExitStack() as stack:
        projects, workers = [], []
        for library, options in (CASES["burst"][name] for name in names):
            projects.append(bench.create_project(library, is_tuned=True))
            workers += stack.enter_context(projects[-1].run_workers(options, BURST_WORKERS))
        idle_at = dict.fromkeys(projects, 0.0)

        def run_bursts() -> dict[Project, float]:
            milliseconds = {}
            for project in projects:
                time.sleep(max(idle_at[project] - time.monotonic(), 0))
                milliseconds[project] = project.call("burst", BURST_JOBS, LONG_JOB_SECONDS)
                idle_at[project] = time.monotonic() + LONG_JOB_SECONDS
                check_workers(workers)
            return milliseconds

        wait_for(lambda: all(each.count_active_workers() == BURST_WORKERS for each in run_bursts()), workers)
        warm_at = time.monotonic() + bench.sizes.burst_warm_up_seconds
        while time.monotonic() < warm_at:
            run_bursts()
        rounds = [run_bursts() for _ in range(bench.sizes.rounds * bench.sizes.bursts_per_round)]
    for name, project in zip(names, projects, strict=True):
        for milliseconds in rounds:
            bench.results.add(f"workloads/burst/{name}", milliseconds[project], "ms")


def measure_neighbor(bench: BenchmarkRun, case: Case) -> float:
    """Return the median milliseconds of a job with small queries, while another job of the same worker computes."""
    project = bench.create_project(case.library, is_tuned=True, backlog=Backlog("compute", 1))
    with project.run_workers(case.options) as workers:
        wait_for(project.count_active_workers, workers)
        milliseconds = project.call("queries", bench.sizes.warm_up_seconds, bench.sizes.sample_seconds)
        check_workers(workers)
    return median(milliseconds)


def measure_busy_share(bench: BenchmarkRun, jobs: WaitingJobs, case: Case) -> float:
    """Return the percentage of a worker's slots that are running a job, while it has a backlog."""
    seconds = bench.sizes.warm_up_seconds + bench.sizes.sample_seconds
    count = round(jobs.slots * (seconds + 2) * 1000 / mean(jobs.milliseconds))
    backlog = Backlog(jobs.task_name, count, jobs.milliseconds)
    project = bench.create_project(case.library, is_tuned=True, is_remote=jobs.is_remote, backlog=backlog)
    with project.run_workers(case.options) as workers:
        wait_for(project.count_active_workers, workers)
        window = Window(time.time() + bench.sizes.warm_up_seconds, bench.sizes.sample_seconds)
        time.sleep(seconds)
        check_workers(workers)
    starts = project.read_records()
    if sum(started_at <= window.end for _, started_at in starts) >= count:
        raise BacklogTooSmall
    return calculate_busy_share(starts, window, jobs.slots)


def calculate_busy_share(starts: Sequence[tuple[float, float]], window: Window, slots: int) -> float:
    """Return the percentage of the slots' time that jobs used, given each job's milliseconds and start time.

    A job counts only for the time that it asked to wait, so that a worker gains nothing by waking it late.
    """
    busy_seconds = sum(
        max(min(started_at + milliseconds / 1000, window.end) - max(started_at, window.start), 0)
        for milliseconds, started_at in starts
    )
    return 100 * busy_seconds / (slots * window.seconds)
