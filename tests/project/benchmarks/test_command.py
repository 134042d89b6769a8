"""A smoke test of the benchmarks."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.bench import QUICK
from benchmarks.results import Results
from benchmarks.sections.costs import render_features

ROOT = Path(__file__).parents[3]

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]


def run_quick_benchmarks(output: Path, *options: str) -> None:
    env = {key: value for key, value in os.environ.items() if key != "DJANGO_SETTINGS_MODULE"}
    process = subprocess.run(
        [sys.executable, "-m", "benchmarks", "--quick", "--output", output, *options],
        cwd=ROOT,
        env=env | {"PIP_NO_INDEX": "1"},
        capture_output=True,
        text=True,
        timeout=480,
    )
    assert process.returncode == 0, process.stdout + process.stderr


def test_quick_benchmarks_finish(tmp_path: Path) -> None:
    output = tmp_path / "results.json"
    run_quick_benchmarks(output, "--only", "overhead", "features", "idle", "rate-limits")
    # The peer's case counts as finished, because it would install DBOS from the network.
    peer = f"answers/dbos/{QUICK.waiting_jobs[0]}"
    results = Results.load(output)
    results.finished_rounds[peer] = QUICK.rounds
    results.save(output)
    run_quick_benchmarks(output, "--resume", "--only", "answers")
    results = Results.load(output)
    assert {name.partition("/")[0] for name in results.samples} - {"idle"} == {
        "flush",
        "overhead",
        "features",
        "answers",
        "rate",
    }
    assert peer not in results.samples
    assert "A chain | 5 |" in render_features(results)
    if sys.platform == "linux":
        assert all(results.median(f"idle/{name}") > 0 for name in ("statements", "wake-ups", "pss"))
    assert results.is_smoke_test
    assert not results.is_complete
