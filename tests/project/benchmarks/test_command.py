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
import sys
from pathlib import Path

from benchmarks import workloads
from benchmarks.bench import QUICK, BenchmarkRun
from benchmarks.comparison import DEFAULTS, measure_latencies
from benchmarks.libraries import LIBRARIES
from benchmarks.results import Results
from benchmarks.server import server_url

bench = BenchmarkRun(server_url(), QUICK, Results(), Path(sys.argv[1]))
assert bench.measure_throughput("pgqueue", DEFAULTS, jobs=5000, is_remote=True) > 0
assert len(measure_latencies(bench, {"pgqueue": DEFAULTS})["pgqueue"]) == QUICK.latency_samples
assert bench.measure_throughput("celery-pgqueue", DEFAULTS, jobs=2000) > 0
assert bench.measure_throughput("celery-pgqueue", LIBRARIES["celery-pgqueue"].tuned, jobs=2000, is_tuned=True) > 0

cases = {name: cases["pgqueue"] for name, cases in workloads.CASES.items()}
workloads.measure_bursts(bench, ["pgqueue"])
assert bench.results.median("workloads/burst/pgqueue") > 0
assert workloads.measure_neighbor(bench, cases["neighbor"]) > 0
assert 0 < workloads.measure_busy_share(bench, workloads.ASYNC_JOBS, cases["async"]) <= 100
assert 0 < workloads.measure_busy_share(bench, workloads.MIXED_JOBS, cases["mixed"]) <= 100
"""


def run_python(*arguments: str | Path) -> None:
    environment = {key: value for key, value in os.environ.items() if key != "DJANGO_SETTINGS_MODULE"}
    process = subprocess.run(
        [sys.executable, *arguments], cwd=ROOT, env=environment, capture_output=True, text=True, timeout=280
    )
    assert process.returncode == 0, process.stdout + process.stderr


# This is one test, because concurrent runs would use the same database names.
def test_quick_benchmarks_finish_without_duplicated_jobs(tmp_path: Path) -> None:
    output = tmp_path / "results.json"
    run_python("-m", "benchmarks", "--quick", "--only", "overhead", "rate-limits", "--output", output)
    results = Results.load(output)
    assert {name.partition("/")[0] for name in results.samples} == {"flush", "overhead", "rate"}
    assert results.is_smoke_test
    assert not results.is_complete
    run_python("-c", COMPARISON_SCRIPT, output)
