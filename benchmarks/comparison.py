"""Compare the libraries' throughput for a job that uses the ORM, and their pick-up latency."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from statistics import median, quantiles
from typing import NamedTuple

from .bench import BenchmarkRun
from .libraries import LIBRARIES, Tuning
from .project import Project
from .server import run_redis
from .throughput import wait_for


class CeleryCase(NamedTuple):
    """A Celery task, and the options of the `Project` that runs it."""

    task_name: str
    stores_results: bool = False
    is_pooled: bool = False


DEFAULTS = Tuning(workers=1, options="")
WARM_UP_JOBS = 3
# Both of Celery's workers use a pool of child processes by default.
CELERY_POOL = Tuning(workers=1, options="--concurrency 2")
CELERY_CASES = {
    "acks_late=False": CeleryCase("insert_note"),
    "acks_late=True": CeleryCase("insert_note_and_ack_late"),
    "acks_late=False/results": CeleryCase("insert_note", stores_results=True),
    "acks_late=True/results": CeleryCase("insert_note_and_ack_late", stores_results=True),
    "acks_late=False/pgbouncer": CeleryCase("insert_note", is_pooled=True),
}
CELERY_BACKLOG = 4_000
PGQUEUER_DEFAULTS_BACKLOG = 6_000


def measure_comparison(bench: BenchmarkRun) -> None:
    """Measure each library with default options, tuned, and tuned for remote servers."""
    measurements = {}
    for name, library in LIBRARIES.items():
        measure = partial(bench.measure_throughput, name, jobs=library.backlog)
        measurements[f"orm/{name}/defaults"] = partial(measure, DEFAULTS)
        measurements[f"orm/{name}/tuned"] = partial(measure, library.tuned, is_tuned=True)
        bench.results.facts[f"{name} tuning"] = library.tuned.describe()
        if library.remote:
            measurements[f"orm/{name}/remote"] = partial(
                measure, library.remote, is_tuned=True, is_remote=True
            )
            bench.results.facts[f"{name} remote tuning"] = library.remote.describe()
    # By default, PgQueuer claims the whole backlog. Stopping it early would time claims whose jobs never count.
    measurements["orm/pgqueuer/defaults"] = partial(
        bench.measure_throughput, "pgqueuer", DEFAULTS, jobs=PGQUEUER_DEFAULTS_BACKLOG, must_drain=True
    )
    with run_redis() as bench.results.facts["Redis"]:
        bench.sample_rounds(measurements)


def measure_celery(bench: BenchmarkRun) -> None:
    """Measure Celery's tasks on Redis and on this queue, with equal pools and persistent connections."""
    measure = partial(bench.measure_throughput, jobs=CELERY_BACKLOG, is_tuned=True)
    measurements = {
        f"celery/{library}/{name}": partial(
            measure,
            library,
            CELERY_POOL,
            case.task_name,
            stores_results=case.stores_results,
            is_pooled=case.is_pooled,
        )
        for library in ("celery", "celery-pgqueue")
        for name, case in CELERY_CASES.items()
    }
    with run_redis():
        bench.sample_rounds(measurements)


def measure_pick_up(bench: BenchmarkRun) -> None:
    """Measure each library's pick-up latency, with default options and tuned."""

    def measure(label: str, tunings: dict[str, Tuning]) -> None:
        for library, samples in measure_latencies(bench, tunings).items():
            p95 = quantiles(samples, n=20, method="inclusive")[-1]
            bench.results.add(f"latency/{library}/{label}/p50", median(samples), "ms")
            bench.results.add(f"latency/{library}/{label}/p95", p95, "ms")

    configurations = {
        "defaults": dict.fromkeys(LIBRARIES, DEFAULTS),
        "tuned": {name: library.tuned for name, library in LIBRARIES.items()},
    }
    with run_redis():
        bench.run_rounds(
            {
                f"latency/{label}": partial(measure, label, tunings)
                for label, tunings in configurations.items()
            },
            1,
        )


def measure_latencies(bench: BenchmarkRun, tunings: dict[str, Tuning]) -> dict[str, list[float]]:
    """Return each library's milliseconds from the call that enqueues a job to the start of the task.

    Each library has one worker. The workers are almost always idle, so they are measured at the same time.
    """
    count = WARM_UP_JOBS + bench.sizes.latency_samples
    with ExitStack() as stack, ThreadPoolExecutor(len(tunings)) as executor:
        projects, workers = [], []
        for library, tuning in tunings.items():
            project = bench.create_project(library, is_tuned=tuning != DEFAULTS)
            project.call("fill", 1, "record_start")  # This job shows when the worker is ready.
            workers += stack.enter_context(project.run_workers(tuning.options))
            projects.append(project)
        wait_for(lambda: all(project.read_records() for project in projects), workers)
        list(executor.map(lambda project: project.call("trickle", count), projects))
        wait_for(lambda: all(len(project.read_records()) > count for project in projects), workers)
    return {project.library: get_latencies(project)[1 + WARM_UP_JOBS :] for project in projects}


def get_latencies(project: Project) -> list[float]:
    """Return each job's pick-up latency in milliseconds, in the order of enqueueing."""
    return [(started_at - enqueued_at) * 1000 for enqueued_at, started_at in sorted(project.read_records())]
