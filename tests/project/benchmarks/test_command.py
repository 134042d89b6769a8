"""A smoke test of `python -m benchmarks --quick`."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_quick_benchmark_finishes_without_lost_or_duplicated_jobs(tmp_path: Path) -> None:
    measures = "enqueueing,naps,endings,pickup"
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "benchmarks",
            "--quick",
            "--runs",
            "1",
            "--only",
            measures,
            "--output",
            tmp_path,
        ],
        cwd=ROOT,
        env={key: value for key, value in os.environ.items() if key != "DJANGO_SETTINGS_MODULE"},
        capture_output=True,
        text=True,
        timeout=580,
    )
    assert done.returncode == 0, done.stderr
    results = json.loads((tmp_path / "benchmarks.json").read_text())
    assert results["checked_jobs"] > 10_000 and results["wrong"] == {}
    assert {name.partition("/")[0] for name in results["samples"]} == {
        "floor",
        "enqueue",
        "short",
        "other",
        "pickup",
    }
    assert "| 10 ms, 4 at a time |" in (tmp_path / "benchmarks.md").read_text()
