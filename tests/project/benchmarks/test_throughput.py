"""Tests that the benchmarks detect duplicated jobs."""

from __future__ import annotations

import pytest
from django.db import connection

from benchmarks.throughput import calculate_rate, get_insert_rate

pytestmark = pytest.mark.nightly


def insert_notes(*texts: str) -> None:
    """Insert one note per second."""
    with connection.cursor() as cursor:
        cursor.execute(
            "CREATE TABLE benchmarks_note AS SELECT text, now() + number * interval '1 s' AS created_at "
            "FROM unnest(%s::text[]) WITH ORDINALITY AS note (text, number)",
            [list(texts)],
        )


@pytest.mark.django_db
def test_job_that_inserted_its_row_twice_is_an_error() -> None:
    insert_notes("a", "b", "b")
    with pytest.raises(RuntimeError, match="1 jobs ran twice"):
        get_insert_rate(connection.connection)


def test_sample_excludes_the_warm_up() -> None:
    assert calculate_rate([-100.0, *range(9)]) == (1, 8)
