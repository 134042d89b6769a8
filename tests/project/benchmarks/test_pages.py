"""Tests for the benchmark results in the README and the documentation."""

from __future__ import annotations

from benchmarks.publish import PAGES, SECTION_PATTERN, SECTIONS, format_range, render_files
from benchmarks.results import Results


def test_published_figures_match_the_recorded_results() -> None:
    for path, text in render_files().items():
        assert path.read_text() == text, "Run python -m benchmarks.publish."


def test_every_section_appears_on_a_page() -> None:
    names = {match[2] for page in PAGES for match in SECTION_PATTERN.finditer(page.read_text())}
    assert names == set(SECTIONS)


def test_ratios_are_calculated_within_each_round() -> None:
    results = Results(samples={"worker": [100, 400, 300], "loop": [200, 500, 1200]})
    assert format_range(results.ratios("worker", "loop")) == "0.50 (0.25–0.80)"
