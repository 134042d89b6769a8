"""Tests for the benchmark results in the README and the documentation."""

import pytest

from benchmarks.publish import PUBLISHED_RESULTS, render_files
from benchmarks.results import Results

pytestmark = pytest.mark.nightly


def test_published_figures_match_the_recorded_results() -> None:
    for path, text in render_files(Results.load(PUBLISHED_RESULTS)).items():
        assert path.read_text() == text, "Run python -m benchmarks.publish."
