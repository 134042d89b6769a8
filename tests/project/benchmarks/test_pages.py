"""Tests for the benchmark reports and the results quoted in the documentation."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks.profile import count_samples_by_function
from benchmarks.project import Project
from benchmarks.quoted import PAGES, render_page
from benchmarks.report import markdown
from benchmarks.results import Results
from benchmarks.statements import get_statement_name
from django_pgqueue.jobs.claim import RECLAIM, RENEW, claim
from django_pgqueue.jobs.finish import SAVE_OUTCOMES


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_documentation_figures_match_recorded_benchmark_results(page: Path) -> None:
    assert render_page(page) == page.read_text(), "run python -m benchmarks.quoted"


def test_measurements_of_the_same_benchmark_share_one_report_row() -> None:
    results = Results()
    for value in (100.0, 300.0, 200.0):
        results.add("drain/1 worker, defaults", value, "jobs/s")
    results.add("drain/1 worker, defaults, CPU", 20, "µs/job")
    assert "| 1 worker, defaults | 200 jobs/s | 100 – 300 | 20.0 |" in markdown(results)


def test_report_marks_missed_target() -> None:
    results = Results()
    results.add("drain/1 worker, tuned", 110, "jobs/s")
    results.add("floor/b: 50 and 50, 1 connection", 100, "jobs/s")
    assert "| ≥ 1.3 × | 1.10 × |  | **not met** |" in markdown(results)


def test_profiler_samples_are_grouped_by_innermost_function() -> None:
    raw = "run (a.py:1);end (b.py:5) 3\nrun (a.py:2);end (b.py:7) 4\nrun (a.py:3) 1\n"
    assert count_samples_by_function(raw) == {"`end` in `b.py`": 7, "`run` in `a.py`": 1}


@pytest.mark.parametrize(
    ("name", "statement"), [("RECLAIM", RECLAIM), ("SAVE_OUTCOMES", SAVE_OUTCOMES), ("RENEW", RENEW)]
)
def test_known_sql_statement_is_labelled_with_its_python_constant_name(name: str, statement: str) -> None:
    assert get_statement_name(statement) == name


@pytest.mark.django_db
def test_profiler_recognizes_the_sql_that_claims_jobs(django_assert_num_queries) -> None:
    with django_assert_num_queries(1) as queries:
        claim(worker="w", queues=["default"])
    assert get_statement_name(queries[0]["sql"]) == "CLAIM"


def test_unknown_sql_statement_is_labelled_with_the_start_of_its_text() -> None:
    assert get_statement_name("SELECT set_config($1,\n  $2, $3)") == "SELECT set_config($1, $2, $3)"


def test_report_lists_settings_of_each_benchmarked_queue() -> None:
    results = Results()
    for adapter in ("pgqueue", "pgqueue_persistent"):
        results.add_settings(adapter, Project(adapter, "postgres:///unused"))
    page = markdown(results)
    assert "| pgqueue | `CONN_MAX_AGE=0` | defaults: `python -m django runworker`; " in page
    assert "| pgqueue_persistent | `CONN_MAX_AGE=None` |" in page
