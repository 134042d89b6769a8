"""Collect, save and load the benchmarks' samples."""

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import median


@dataclass(slots=True)
class Results:
    """The results of a run.

    Attributes:
        facts: Details such as software versions.
        samples: Each measurement's values, by name.
        units: Each measurement's unit, by name.
        finished_rounds: The number of rounds that each case has finished, from which a run can be resumed.
        is_smoke_test: Whether the samples are too small to mean anything.
        is_complete: Whether every case of every benchmark has finished.
    """

    facts: dict[str, str] = field(default_factory=dict)
    samples: dict[str, list[float]] = field(default_factory=dict)
    units: dict[str, str] = field(default_factory=dict)
    finished_rounds: dict[str, int] = field(default_factory=dict)
    is_smoke_test: bool = False
    is_complete: bool = False

    def add(self, name: str, value: float, unit: str) -> None:
        """Record a sample, rounded to five significant digits."""
        self.samples.setdefault(name, []).append(float(f"{value:.5g}"))
        self.units[name] = unit
        print(f"  {name:60} {format_number(value)} {unit}", flush=True)

    def median(self, name: str) -> float:
        """Return the median of a measurement's samples."""
        return median(self.samples[name])

    def ratios(self, name: str, baseline: str) -> list[float]:
        """Return the ratio of two measurements in each round, which cancels noise that affects both."""
        return [value / base for value, base in zip(self.samples[name], self.samples[baseline], strict=True)]

    def save(self, path: Path) -> None:
        """Write the results to a JSON file. An interruption leaves the file's previous contents."""
        temporary = path.with_suffix(".tmp")
        temporary.write_text(json.dumps(asdict(self), indent=1) + "\n")
        temporary.replace(path)

    @classmethod
    def load(cls, path: Path) -> Results:
        """Read results from a JSON file."""
        return cls(**json.loads(path.read_text()))


def format_number(value: float) -> str:
    """Format a value with fewer decimals the larger it is."""
    if round(value, 1) >= 100:
        return f"{value:,.0f}"
    return f"{value:.2f}" if value < 10 else f"{value:.1f}"
