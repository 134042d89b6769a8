"""Tests for the benchmark results in the README and the documentation."""

from __future__ import annotations

import pytest

from benchmarks.chart import render_chart
from benchmarks.libraries import LIBRARIES
from benchmarks.memory import WORKERS
from benchmarks.publish import PAGES, PUBLISHED_RESULTS, SECTION_PATTERN, SECTIONS, format_range, render_files
from benchmarks.results import Results

pytestmark = pytest.mark.nightly


def test_published_figures_match_the_recorded_results() -> None:
    for path, text in render_files().items():
        assert path.read_text() == text, "Run python -m benchmarks.publish."


def test_every_section_appears_on_a_page() -> None:
    names = {match[2] for page in PAGES for match in SECTION_PATTERN.finditer(page.read_text())}
    assert names == set(SECTIONS)


def test_library_is_published_only_if_it_was_measured() -> None:
    results = Results.load(PUBLISHED_RESULTS)
    renderers = (SECTIONS["summary"], SECTIONS["comparison"], render_chart)
    assert all("PgQueuer" in render(results) for render in renderers)
    results.samples = {name: values for name, values in results.samples.items() if "/pgqueuer/" not in name}
    assert not any("PgQueuer" in render(results) for render in renderers)


def test_memory_table_has_a_row_for_each_worker() -> None:
    columns = {"pss": [200.0, 300, 400], "start": [4.0], "replace": [0.25]}
    samples = {f"memory/{name}/{column}": values for name in WORKERS for column, values in columns.items()}
    assert SECTIONS["memory"](Results(samples=samples)).count("| 300 (200–400) | 4.00 | 0.25 |") == 3


def test_ratios_are_calculated_within_each_round() -> None:
    results = Results(samples={"worker": [100, 400, 300], "loop": [200, 500, 1200]})
    assert format_range(results.ratios("worker", "loop")) == "0.50 (0.25–0.80)"


def test_nine_rounds_are_published_with_quartiles_and_the_flush_time() -> None:
    rates = [100.0, 200, 300, 400, 500, 600, 700, 800, 9000]
    results = Results(
        facts={f"{name} remote tuning": "2 workers" for name in LIBRARIES},
        samples={f"orm/{name}/{label}": rates for name in LIBRARIES for label in ("tuned", "remote")},
    )
    results.samples["flush"] = [0.1, 0.2, 0.3, 0.4, 5]
    assert "9 rounds, with the quartiles" in SECTIONS["rounds"](results)
    assert "0.30 (0.20–0.40) ms" in SECTIONS["rounds"](results)
    assert "| PgQueuer | 2 workers | 500 (300–700) |" in SECTIONS["remote"](results)
