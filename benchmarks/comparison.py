"""Compare the libraries' throughput for jobs that use the ORM, and their pick-up latency."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from statistics import median, quantiles
from typing import NamedTuple

from .bench import BenchmarkRun
from .libraries import LIBRARIES, Tuning
from .project import Project
from .results import Results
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
# A slower job needs a smaller backlog.
RELATIVE_COSTS = {"insert_note": 1, "edit_note": 3}


def measure_comparison(bench: BenchmarkRun) -> None:
    """Measure the ORM job with each library's defaults and candidates, and with remote servers."""
    measurements = {}
    for name, library in LIBRARIES.items():
        for tuning in (DEFAULTS, *library.candidates):
            measurements[get_case_name("orm", name, tuning)] = partial(
                measure_job, bench, name, tuning, "insert_note"
            )
        if library.remote:
            measurements[f"orm/{name}/remote"] = partial(
                bench.measure_throughput,
                name,
                library.remote,
                jobs=library.backlog,
                is_tuned=True,
                is_remote=True,
            )
            bench.results.facts[f"{name} remote tuning"] = library.remote.describe()
    with run_redis() as bench.results.facts["Redis"]:
        bench.sample_rounds(measurements)
    record_fastest(bench.results, "orm", fact="tuning")


def measure_five_queries(bench: BenchmarkRun) -> None:
    """Measure the job with five queries, with each library's defaults and candidates."""
    measurements = {
        get_case_name("five-queries", name, tuning): partial(measure_job, bench, name, tuning, "edit_note")
        for name, library in LIBRARIES.items()
        for tuning in (DEFAULTS, *library.candidates)
    }
    with run_redis():
        bench.sample_rounds(measurements)
    record_fastest(bench.results, "five-queries", fact="five-query tuning")


def measure_job(bench: BenchmarkRun, library: str, tuning: Tuning, task_name: str) -> float:
    """Return the jobs per second of one configuration, with local servers."""
    # By default, PgQueuer claims the whole backlog. Stopping it early would time claims whose jobs never count.
    must_drain = library == "pgqueuer" and tuning == DEFAULTS
    backlog = PGQUEUER_DEFAULTS_BACKLOG if must_drain else LIBRARIES[library].backlog
    return bench.measure_throughput(
        library,
        tuning,
        task_name,
        jobs=backlog // RELATIVE_COSTS[task_name],
        must_drain=must_drain,
        is_tuned=tuning != DEFAULTS,
    )


def get_case_name(job: str, library: str, tuning: Tuning) -> str:
    """Return the name of a configuration's samples."""
    return f"{job}/{library}/{'defaults' if tuning == DEFAULTS else tuning.describe()}"


def choose_tuning(results: Results, job: str, library: str) -> Tuning:
    """Return the fastest of a library's candidates and defaults, or its first candidate if none was measured."""
    return max(
        (*LIBRARIES[library].candidates, DEFAULTS),
        key=lambda tuning: median(results.samples.get(get_case_name(job, library, tuning), [0])),
    )


def record_fastest(results: Results, job: str, *, fact: str) -> None:
    """Copy the samples of each library's fastest configuration to "tuned", and describe it in the facts."""
    for library in LIBRARIES:
        tuning = choose_tuning(results, job, library)
        source, target = get_case_name(job, library, tuning), f"{job}/{library}/tuned"
        if source in results.samples:  # Otherwise, all of the library's cases have failed.
            results.samples[target], results.units[target] = results.samples[source], results.units[source]
            results.facts[f"{library} {fact}"] = tuning.describe()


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
        "tuned": {name: choose_tuning(bench.results, "orm", name) for name in LIBRARIES},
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
