"""python -m benchmarks.profile [--jobs N] [--output FILE]: where the microseconds of a job go."""

from __future__ import annotations

import argparse
import re
import signal
import subprocess
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from .bench import QUICK, BenchmarkRun
from .drain import DrainResult, drain
from .environments import environment
from .facts import machine_facts
from .project import ROOT
from .report import table
from .results import format_number
from .server import WORK, server_url
from .statements import measure_statements
from .work import LOGGED

SAMPLES_A_SECOND = 1000
PACKAGES = ("django_pgqueue", "django", "django_tasks", "psycopg")
ATTACHED = "Sampling process"
MIN_SHARE = 0.01  # of the whole: a function with less is not listed, nor is a statement
MIN_SHARE_OTHER_WORKLOADS = 0.02
FUNCTION = re.compile(r"(.+) \((.+?)(?::\d+)?\)$")
PAGE = """\
# Where the time of a job goes

For whoever changes the worker: what to hold the change against. Written by `python -m benchmarks.profile`.

One worker runs {jobs:,} jobs that do nothing: *tuned*, with `--concurrency 1`, and at its *defaults*. Other jobs are
*async*, *logged* with a line for each, *failing* for good, or insert a row with *`complete()`*.
{where}.

{totals}

## The worker, by function

Microseconds of CPU for a job: the function's own, with what it calls in C. A sampler outside the process looked
{rate:,} times a second which functions ran, or waited for a core. Their parts are scaled to the CPU time above, which
was measured without it.

{functions}

## The same for other jobs

Here only while a function held the interpreter. Else most would be threads that wait for each other: for one log, say.

{others}

## The server, by statement

For a job, as `pg_stat_statements` has it; the names are those of the SQL constants. µs are those of planning and
running, with every wait. What the server's CPU has beyond them is parsing, the protocol and commits.

{statements}
"""


@dataclass(frozen=True, slots=True)
class Workload:
    """How a worker is started, and what it has to do."""

    configuration: str
    kind: str = "noop"
    options: Sequence[str] = ()
    part: float = 1.0  # of the jobs that do nothing
    sampler_options: Sequence[str] = ()  # options of the sampler


PLAIN = {"tuned": Workload("tuned"), "defaults": Workload("defaults")}
OTHERS = {
    "async": Workload("defaults", kind="anoop", part=0.5, sampler_options=["--gil"]),
    "logged": Workload("tuned", options=LOGGED, sampler_options=["--gil"]),
    "failing": Workload("defaults", kind="fail", part=0.2, sampler_options=["--gil"]),
    "`complete()`": Workload("defaults", kind="insert_and_complete", part=0.1, sampler_options=["--gil"]),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Profile:
    """One load: a plain drain, microseconds of CPU by function, and what was counted by statement."""

    plain: DrainResult
    functions: dict[str, float]
    statements: dict[str, list[float]]


def profile(bench: BenchmarkRun, load: Workload, job_count: int) -> Profile:
    """Drain three times: to measure, to sample the worker, and to count statements."""
    queue, (counted, _, counts) = bench.main, bench.tracked_projects
    if not counts:
        raise SystemExit("The server must load pg_stat_statements: shared_preload_libraries.")
    arguments, jobs = [*queue.configurations[load.configuration], *load.options], int(job_count * load.part)
    plain = drain(queue, arguments, jobs, kind=load.kind)
    seen = WORK / "samples"
    drain(queue, arguments, jobs, kind=load.kind, watching=lambda pid: _sampled(pid, seen, load.sampler_options))
    samples = count_samples_by_function(seen.read_text())
    scale = plain.worker_cpu / samples.total()
    return Profile(
        plain=plain,
        functions={name: count * scale for name, count in samples.items()},
        statements=measure_statements(counted, arguments, jobs, kind=load.kind),
    )


@contextmanager
def _sampled(pid: int, output: Path, options: Sequence[str] = ()) -> Iterator[None]:
    """Let py-spy look at the process, without stopping it, and write what it has seen."""
    spy = environment("py-spy", "py-spy") / "py-spy"
    command = [spy, "record", "--pid", str(pid), "--rate", str(SAMPLES_A_SECOND), "--nonblocking", *options]
    with subprocess.Popen(
        [*command, "--format", "raw", "--output", output],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        assert process.stdout is not None
        if not any(ATTACHED in line for line in process.stdout):
            raise SystemExit(
                "py-spy could not look at the worker: that needs the right to trace it, as root has."
            )
        yield
        process.send_signal(signal.SIGINT)
        process.communicate()


def count_samples_by_function(raw: str) -> Counter[str]:
    """Return how often each function was at the end of a stack; a line is `a (file:1);b (file:2) COUNT`."""
    found: Counter[str] = Counter()
    for line in raw.splitlines():
        stack, _, count = line.rpartition(" ")
        if last := FUNCTION.match(stack.rpartition(";")[2]):
            function, file = last.groups()
            found[f"`{function}` in `{file}`"] += int(count)
    return found


def page(profiles: dict[str, Profile], jobs: int, facts: dict[str, str]) -> str:
    """Return the page."""
    plain = [profile.plain for profile in profiles.values()]
    totals = [
        ("jobs a second", *(format_number(drained.rate) for drained in plain)),
        ("CPU of the worker, µs a job", *(format_number(drained.worker_cpu) for drained in plain)),
        ("CPU of the server, µs a job", *(format_number(drained.server_cpu) for drained in plain)),
    ]
    names = "Python", "Django", "psycopg", "PostgreSQL"
    where = ", ".join([facts["date"], facts["CPU"], *(f"{name} {facts[name]}" for name in names)])
    return PAGE.format(
        jobs=jobs,
        where=where,
        rate=SAMPLES_A_SECOND,
        totals=table(("", *profiles), totals),
        functions=_functions({name: profiles[name].functions for name in PLAIN}, MIN_SHARE),
        others=_functions({name: profiles[name].functions for name in OTHERS}, MIN_SHARE_OTHER_WORKLOADS),
        statements=_statements(profiles),
    )


def _functions(by_load: dict[str, dict[str, float]], least: float) -> str:
    """Return a table of the functions that count under any load, and of what the others take in each package."""
    wholes = {name: sum(functions.values()) for name, functions in by_load.items()}
    listed = {
        function
        for name, functions in by_load.items()
        for function, value in functions.items()
        if value >= least * wholes[name]
    }
    rows: dict[str, dict[str, float]] = {}
    for name, functions in by_load.items():
        for function, value in functions.items():
            title = function if function in listed else f"others in {_package(function)}"
            rows.setdefault(title, dict.fromkeys(by_load, 0.0))[name] += value
    ordered = sorted(rows.items(), key=lambda row: (row[0] not in listed, -max(row[1].values())))
    return table(
        ("", *by_load),
        [(title, *(f"{values[name]:.2f}" for name in by_load)) for title, values in ordered],
    )


def _package(function: str) -> str:
    package = function.rpartition(" in `")[2].partition("/")[0]
    return package if package in PACKAGES else "Python's library"


def _statements(profiles: dict[str, Profile]) -> str:
    """Return a table of the statements that count."""
    rows = []
    for load, found in profiles.items():
        whole = sum(values[1] for values in found.statements.values())
        for name, values in sorted(found.statements.items(), key=lambda item: -item[1][1]):
            if values[1] >= MIN_SHARE * whole:
                rows.append((f"`{name}`, {load}", *(f"{value:.1f}" for value in values)))
    return table(("", "calls for 1,000 jobs", "µs", "buffers", "WAL, bytes"), rows)


def main() -> None:
    """Profile each load, and write the page."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.profile", description=__doc__)
    parser.add_argument("--jobs", type=int, default=200_000, help="in each drain (default: 200,000)")
    parser.add_argument("--output", type=Path, default=ROOT / "benchmarks" / "profile.md")
    options = parser.parse_args()
    bench = BenchmarkRun(server_url(), QUICK)
    profiles = {name: profile(bench, load, options.jobs) for name, load in (PLAIN | OTHERS).items()}
    options.output.write_text(page(profiles, options.jobs, machine_facts(bench.main.url)))


if __name__ == "__main__":
    main()
