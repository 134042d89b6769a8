"""Collect benchmark samples and correctness failures."""

from __future__ import annotations

from dataclasses import dataclass, field
from statistics import median
from typing import Any

from .drain import DrainResult
from .project import Project


@dataclass(slots=True)
class Results:
    """Samples keyed by `group/name`. `facts` describes the machine, and `notes` contains other report data."""

    facts: dict[str, Any] = field(default_factory=dict)
    samples: dict[str, list[float]] = field(default_factory=dict)
    units: dict[str, str] = field(default_factory=dict)
    notes: dict[str, Any] = field(default_factory=dict)
    wrong: dict[str, int] = field(default_factory=dict)
    checked_jobs: int = 0
    given_back: int = 0

    def add(self, name: str, value: float, unit: str) -> None:
        """Record a sample, rounded to five significant digits."""
        self.samples.setdefault(name, []).append(float(f"{value:.5g}"))
        self.units[name] = unit
        print(f"  {name:44} {format_number(value)} {unit}", flush=True)

    def add_drain(self, name: str, *drains: DrainResult) -> None:
        """Record the median throughput and CPU time, the statement statistics and any incorrect jobs."""
        self.add(name, median(drained.rate for drained in drains), "jobs/s")
        self.add(f"{name}, CPU", median(drained.worker_cpu for drained in drains), "µs/job")
        if any(drained.server_cpu for drained in drains):
            self.add(f"{name}, server CPU", median(drained.server_cpu for drained in drains), "µs/job")
        for drained in drains[:1]:
            if drained.counted:
                self.add(f"{name}, statements", drained.counted.statements, "per job")
                self.add(f"{name}, buffers", drained.counted.buffers, "per job")
                self.add(f"{name}, WAL", drained.counted.wal, "bytes/job")
        self.checked_jobs += sum(drained.jobs for drained in drains)
        self.given_back += sum(drained.released for drained in drains)
        wrong = sum(drained.incorrect_jobs for drained in drains)
        if wrong:
            self.wrong[name] = self.wrong.get(name, 0) + wrong
            print(f"  {name}: {wrong} JOBS LOST OR RUN TWICE", flush=True)

    def add_settings(self, name: str, project: Project) -> None:
        """Record a queue's settings and worker commands for the report."""
        commands = (f"{title}: `python {' '.join(args)}`" for title, args in project.configurations.items())
        self.notes.setdefault("settings", []).append([name, project.settings, "; ".join(commands)])

    def ratio(self, name: str, baseline: str) -> list[float]:
        """Return the ratio of two measurements for each round, which cancels noise that affects both."""
        pairs = zip(self.samples.get(name, []), self.samples.get(baseline, []), strict=False)
        return [value / base for value, base in pairs]


def format_number(value: float) -> str:
    """Format a value for the report, with fewer decimals for larger values."""
    if value >= 1000:
        return f"{value:,.0f}"
    if value >= 100:
        return f"{value:.0f}"
    return f"{value:.2f}" if value < 10 else f"{value:.1f}"
