"""Tests for the calculations that turn the times of jobs into samples."""

from __future__ import annotations

import pytest
from django.db import connection

from benchmarks.throughput import Window, fetch_insert_times
from benchmarks.workloads import calculate_busy_share

pytestmark = pytest.mark.nightly


@pytest.mark.django_db
def test_job_that_inserted_its_row_twice_is_an_error() -> None:
    with connection.cursor() as cursor:
        cursor.execute(
            "CREATE TABLE benchmarks_note AS SELECT text, now() AS created_at FROM unnest('{a,b,b}'::text[]) AS text"
        )
    with pytest.raises(RuntimeError, match="1 jobs ran twice"):
        fetch_insert_times(connection.connection)


@pytest.mark.parametrize("warm_up_jobs", [0, 1000])
def test_rate_ignores_jobs_before_and_after_the_sample(warm_up_jobs: int) -> None:
    assert Window(start=10, seconds=4).calculate_rate([9.5] * warm_up_jobs + [11, 12, 15]) == 0.5


def test_busy_share_counts_only_the_part_of_a_job_within_the_sample() -> None:
    starts = [(1000, 8.0), (1000, 9.5), (1000, 10.5), (1000, 11.5), (1000, 13.0)]
    assert calculate_busy_share(starts, Window(start=10, seconds=2), slots=4) == 25
