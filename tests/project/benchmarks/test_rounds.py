"""Tests that a run keeps its samples if a case fails, and can be resumed."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from benchmarks import bench
from benchmarks.results import Results

pytestmark = pytest.mark.nightly


def test_failed_case_loses_no_samples_and_is_resumed_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bench, "describe_machine", lambda server: {})
    monkeypatch.setattr(bench, "measure_flush_milliseconds", lambda url: 0.0)
    monkeypatch.setattr(bench.BenchmarkRun, "copy", lambda self, name: "")
    output, sizes = tmp_path / "results.json", replace(bench.QUICK, rounds=3)
    cases = {"steady": Mock(side_effect=[1, 2, 3]), "flaky": Mock(side_effect=[4, RuntimeError, 5, 6])}

    run = bench.BenchmarkRun("", sizes, Results(), output)
    run.sample_rounds(cases)
    assert run.failures == ["flaky"]
    assert [Results.load(output).samples[name] for name in cases] == [[1, 2, 3], [4]]

    run = bench.BenchmarkRun("", sizes, Results.load(output), output)
    run.sample_rounds(cases)
    assert run.failures == []
    assert [Results.load(output).samples[name] for name in cases] == [[1, 2, 3], [4, 5, 6]]
