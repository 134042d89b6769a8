"""Smoke tests of the benchmarks that need no separate environment."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.results import Results

ROOT = Path(__file__).parents[3]

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]

COMPARISON_SCRIPT = """
from benchmarks.bench import QUICK, BenchmarkRun
from benchmarks.comparison import DEFAULTS, measure_latencies, measure_throughput
from benchmarks.libraries import LIBRARIES
from benchmarks.server import server_url

bench = BenchmarkRun(server_url(), QUICK)
assert measure_throughput(bench, "pgqueue", DEFAULTS).rate > 0
assert measure_throughput(bench, "pgqueue", DEFAULTS, is_remote=True).rate > 0
assert len(measure_latencies(bench, {"pgqueue": DEFAULTS})["pgqueue"]) == QUICK.latency_samples
assert measure_throughput(bench, "celery-pgqueue", DEFAULTS).rate > 0
assert measure_throughput(bench, "celery-pgqueue", LIBRARIES["celery-pgqueue"].tunings[1]).rate > 0
"""


def run_python(*arguments: str | Path) -> None:
    environment = {key: value for key, value in os.environ.items() if key != "DJANGO_SETTINGS_MODULE"}
    process = subprocess.run(
        [sys.executable, *arguments], cwd=ROOT, env=environment, capture_output=True, text=True, timeout=280
    )
    assert process.returncode == 0, process.stderr


# This is one test, because concurrent runs would use the same database names.
def test_quick_benchmarks_finish_without_duplicated_jobs(tmp_path: Path) -> None:
    output = tmp_path / "results.json"
    run_python("-m", "benchmarks", "--quick", "--only", "rate-limits", "--output", output)
    assert {name.partition("/")[0] for name in Results.load(output).samples} == {"rate"}
    run_python("-c", COMPARISON_SCRIPT)
