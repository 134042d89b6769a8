"""Tests for the benchmark results in the README and the documentation."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks.publish import PUBLISHED_RESULTS, publish, render_files
from benchmarks.results import Results

pytestmark = pytest.mark.nightly


def test_published_figures_match_the_recorded_results() -> None:
    for path, text in render_files(Results.load(PUBLISHED_RESULTS)).items():
        assert path.read_text() == text, "Run python -m benchmarks.publish."


@pytest.mark.parametrize(
    ("results", "message"),
    [(Results(is_smoke_test=True, is_complete=True), "smoke test"), (Results(), "incomplete")],
)
def test_only_a_full_run_is_published(tmp_path: Path, results: Results, message: str) -> None:
    results.save(tmp_path / "results.json")
    with pytest.raises(SystemExit, match=message):
        publish(tmp_path / "results.json")
