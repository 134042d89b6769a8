"""Compare saved steps, and the wake-up of a job that waits for an answer, with DBOS."""

from functools import partial

from .bench import BenchmarkRun
from .comparison import DEFAULTS, get_case_name
from .libraries import DBOS, Tuning

# DBOS's default queue has no limit, and would start the whole backlog at once, with a thread for each job.
STEP_TUNINGS = {
    "pgqueue": (DEFAULTS, Tuning(2, "--pool threads --concurrency 4")),
    "dbos": DBOS.candidates,
}


def measure_steps(bench: BenchmarkRun) -> None:
    """Measure a job that saves the result of each of its steps."""
    measurements = {
        get_case_name("steps", library, tuning): partial(
            bench.measure_throughput,
            library,
            tuning,
            "run_steps",
            jobs=DBOS.backlog,
            stretch=3,
            is_tuned=tuning != DEFAULTS,
        )
        for library, tunings in STEP_TUNINGS.items()
        for tuning in tunings
    }
    bench.sample_rounds(measurements)


def measure_answers(bench: BenchmarkRun) -> None:
    """Measure a new default worker in each round. Each synchronous DBOS job waits on a thread, so it gets few."""
    few, many = bench.sizes.waiting_jobs
    cases = {
        f"answers/{library}/{count}": partial(measure_wake_up, bench, library, count)
        for library, count in (("pgqueue", few), ("pgqueue", many), ("dbos", few))
    }
    bench.sample_rounds(cases, "ms")


def measure_wake_up(bench: BenchmarkRun, library: str, count: int) -> float:
    """Return the median milliseconds from sending an answer until the job has it, while `count` other jobs wait."""
    project = bench.create_project(library)
    with project.run_workers():
        return float(project.call("wake-up", count, bench.sizes.wake_up_samples, timeout=180))


def measure_delays(bench: BenchmarkRun) -> None:
    """Measure how late an idle default worker starts a job after a delay, a snooze or a retry of 10 ms."""

    def measure(kind: str) -> float:
        project = bench.create_project("pgqueue")
        with project.run_workers():
            return float(project.call("scaling", "time_lateness", kind, bench.sizes.wake_up_samples))

    bench.sample_rounds(
        {f"delays/{kind}": partial(measure, kind) for kind in ("delay", "snooze", "retry")}, "ms"
    )
