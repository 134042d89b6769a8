"""python -m benchmarks [--quick] [--brief] [--only NAME,...] [--against NAME,...] [--runs N]."""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path

from .against import OTHERS, against, prepare
from .bench import QUICK, Bench, Sizes
from .buffers import buffers
from .facts import load, machine_facts
from .flows import flows, schedules
from .growth import beside, growth
from .handover import handover
from .limits import limits
from .measures import cost, drains, enqueueing, floors
from .memory import memory
from .pickup import pickup, polling
from .pruning import pruning
from .report import markdown
from .server import WORK, server_url
from .snapshot import snapshot
from .work import endings, inserts, naps, reuse


@dataclass(frozen=True, slots=True)
class Measure:
    """Something to measure, in the first rounds only where it takes long or varies little; in none: if asked for."""

    run: Callable[[Bench], None]
    rounds: int = sys.maxsize


MEASURES = {
    "drains": Measure(drains),
    "beside": Measure(beside),
    "inserts": Measure(inserts),
    "reuse": Measure(reuse),
    "naps": Measure(naps),
    "endings": Measure(endings),
    "enqueueing": Measure(enqueueing),
    "pickup": Measure(pickup),
    "growth": Measure(growth, 2),
    "limits": Measure(limits, 1),
    "handover": Measure(handover, 1),
    "floors": Measure(floors, 1),
    "cost": Measure(cost, 1),
    "snapshot": Measure(snapshot, 1),
    "polling": Measure(polling, 1),
    "memory": Measure(memory, 1),
    "buffers": Measure(buffers, 1),
    "flows": Measure(flows, 0),
    "schedules": Measure(schedules, 0),
    "pruning": Measure(pruning, 0),
}
BRIEF = ["drains", "inserts", "reuse", "naps", "enqueueing", "pickup", "buffers"]
OTHERS_ROUNDS = 2
# What the bars of a measure are compared with must be in the same round.
NEEDS = {"beside": ["drains"]}


def main() -> int:
    """Measure, write, and return 1 if a job was lost or run twice."""
    given = _parser().parse_args()
    if given.brief and not given.only:
        given.only = BRIEF
    bench = Bench(server_url(), QUICK if given.quick else Sizes(), brief=given.brief)
    names = _chosen(given.only)
    bench.results.facts.update(machine_facts(bench.main.url))
    bench.results.add_settings("django_pgqueue", bench.main)
    for name in given.against:
        prepare(bench, name)
    loads = []
    for number in range(given.runs):
        loads.append(load())
        print(f"round {number + 1} of {given.runs}, load {loads[-1]:.1f}", flush=True)
        for name in names:
            if given.only or number < MEASURES[name].rounds:
                began = time.monotonic()
                MEASURES[name].run(bench)
                print(f"  ({name}: {time.monotonic() - began:.0f} s)", flush=True)
        if given.only or number < OTHERS_ROUNDS:
            against(bench)
        loads.append(load())
        bench.results.facts["load, one minute"] = f"{min(loads):.1f} – {max(loads):.1f}"
        _write(bench, given.output)
    print(markdown(bench.results))
    return 1 if bench.results.wrong else 0


def _write(bench: Bench, folder: Path) -> None:
    """Write what there is, after every round."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "benchmarks.json").write_text(
        json.dumps(asdict(bench.results), indent=1, ensure_ascii=False) + "\n"
    )
    (folder / "benchmarks.md").write_text(markdown(bench.results))


def _chosen(only: list[str]) -> list[str]:
    if only == ["none"]:
        return []
    if not only:
        return list(MEASURES)
    wanted = {need for name in only for need in (name, *NEEDS.get(name, []))}
    return [name for name in MEASURES if name in wanted]


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    add = parser.add_argument
    add("--quick", action="store_true", help="a tenth of the work: to see that it runs, not to quote")
    add(
        "--brief", action="store_true", help="measure connection reuse and the figures that other pages quote"
    )
    add(
        "--only", type=_names(MEASURES), default=[], metavar="NAME,...", help=f"{', '.join(MEASURES)} or none"
    )
    add("--against", type=_names(OTHERS), default=[], metavar="NAME,...", help=", ".join(OTHERS))
    add("--runs", type=int, default=5, help="rounds (default: 5)")
    add("--output", type=Path, default=WORK / "results", help="folder for benchmarks.json and benchmarks.md")
    return parser


def _names(known: dict) -> Callable[[str], list[str]]:
    def parse(text: str) -> list[str]:
        names = text.split(",")
        for name in names:
            if name not in known and text != "none":
                raise argparse.ArgumentTypeError(f"{name!r} is none of {', '.join(known)}")
        return names

    return parse


if __name__ == "__main__":
    sys.exit(main())
