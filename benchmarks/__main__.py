"""python -m benchmarks [--quick] [--brief] [--only NAME,...] [--against NAME,...] [--runs N]."""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path

from .bench import QUICK, BenchmarkRun, WorkloadSizes
from .buffers import buffers
from .comparison import OTHER_LIBRARIES, measure_other_libraries, prepare
from .facts import load, machine_facts
from .handover import handover
from .limits import limits
from .measures import enqueueing, measure_baselines, measure_server_cost, measure_throughput
from .memory import memory
from .pickup import pickup, polling
from .pruning import pruning
from .rate import measure_rate_limit
from .report import markdown
from .scaling import measure_large_tables, measure_scaling
from .server import WORK, server_url
from .snapshot import snapshot
from .work import inserts, measure_failures_and_logging, measure_short_jobs, reuse
from .workflows import measure_workflows, schedules


@dataclass(frozen=True, slots=True)
class Benchmark:
    """A benchmark function and its maximum number of rounds. With 0 rounds, it runs only if named in --only."""

    run: Callable[[BenchmarkRun], None]
    rounds: int = sys.maxsize


BENCHMARKS = {
    "drains": Benchmark(measure_throughput),
    "beside": Benchmark(measure_large_tables),
    "inserts": Benchmark(inserts),
    "reuse": Benchmark(reuse),
    "naps": Benchmark(measure_short_jobs),
    "endings": Benchmark(measure_failures_and_logging),
    "enqueueing": Benchmark(enqueueing),
    "pickup": Benchmark(pickup),
    "growth": Benchmark(measure_scaling, 2),
    "limits": Benchmark(limits, 1),
    "handover": Benchmark(handover, 1),
    "rate": Benchmark(measure_rate_limit, 1),
    "floors": Benchmark(measure_baselines, 1),
    "cost": Benchmark(measure_server_cost, 1),
    "snapshot": Benchmark(snapshot, 1),
    "polling": Benchmark(polling, 1),
    "memory": Benchmark(memory, 1),
    "buffers": Benchmark(buffers, 1),
    "flows": Benchmark(measure_workflows, 0),
    "schedules": Benchmark(schedules, 0),
    "pruning": Benchmark(pruning, 0),
}
BRIEF = ["drains", "inserts", "reuse", "naps", "enqueueing", "pickup", "buffers"]
OTHERS_ROUNDS = 2
# A benchmark's baseline must be measured in the same round.
BASELINES = {"beside": ["drains"]}


def main() -> int:
    """Run the benchmarks and save the results. Return 1 if a job was lost or ran twice."""
    options = _parser().parse_args()
    if options.brief and not options.only:
        options.only = BRIEF
    bench = BenchmarkRun(server_url(), QUICK if options.quick else WorkloadSizes(), brief=options.brief)
    names = _select_benchmarks(options.only)
    bench.results.facts.update(machine_facts(bench.main.url))
    bench.results.add_settings("django_pgqueue", bench.main)
    for name in options.against:
        prepare(bench, name)
    loads = []
    for number in range(options.runs):
        loads.append(load())
        print(f"round {number + 1} of {options.runs}, load {loads[-1]:.1f}", flush=True)
        for name in names:
            if options.only or number < BENCHMARKS[name].rounds:
                started_at = time.monotonic()
                BENCHMARKS[name].run(bench)
                print(f"  ({name}: {time.monotonic() - started_at:.0f} s)", flush=True)
        if options.only or number < OTHERS_ROUNDS:
            measure_other_libraries(bench)
        loads.append(load())
        bench.results.facts["load, one minute"] = f"{min(loads):.1f} – {max(loads):.1f}"
        _write(bench, options.output)
    print(markdown(bench.results))
    return 1 if bench.results.wrong else 0


def _write(bench: BenchmarkRun, folder: Path) -> None:
    """Save the results so far as JSON and Markdown."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "benchmarks.json").write_text(
        json.dumps(asdict(bench.results), indent=1, ensure_ascii=False) + "\n"
    )
    (folder / "benchmarks.md").write_text(markdown(bench.results))


def _select_benchmarks(only: list[str]) -> list[str]:
    if only == ["none"]:
        return []
    if not only:
        return list(BENCHMARKS)
    wanted = {need for name in only for need in (name, *BASELINES.get(name, []))}
    return [name for name in BENCHMARKS if name in wanted]


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    add = parser.add_argument
    add("--quick", action="store_true", help="run a smoke test with a tenth of the jobs")
    add(
        "--brief", action="store_true", help="measure connection reuse and the figures that other pages quote"
    )
    add(
        "--only",
        type=_names(BENCHMARKS),
        default=[],
        metavar="NAME,...",
        help=f"{', '.join(BENCHMARKS)} or none",
    )
    add(
        "--against",
        type=_names(OTHER_LIBRARIES),
        default=[],
        metavar="NAME,...",
        help=", ".join(OTHER_LIBRARIES),
    )
    add("--runs", type=int, default=5, help="rounds (default: 5)")
    add("--output", type=Path, default=WORK / "results", help="folder for benchmarks.json and benchmarks.md")
    return parser


def _names(known: dict) -> Callable[[str], list[str]]:
    def parse(text: str) -> list[str]:
        names = text.split(",")
        for name in names:
            if name not in known and text != "none":
                raise argparse.ArgumentTypeError(f"{name!r} is not one of {', '.join(known)}")
        return names

    return parse


if __name__ == "__main__":
    sys.exit(main())
