"""Tests that the benchmarks detect lost and duplicated jobs."""

from __future__ import annotations

from datetime import timedelta

import pytest
from django.db import connection
from django.utils import timezone

from benchmarks.throughput import calculate_rate, get_finish_rate, get_insert_rate
from django_pgqueue.models import Job

pytestmark = pytest.mark.nightly


def insert_notes(*texts: str) -> None:
    """Insert one note per second."""
    with connection.cursor() as cursor:
        cursor.execute(
            "CREATE TABLE benchmarks_note AS SELECT text, now() + number * interval '1 s' AS created_at "
            "FROM unnest(%s::text[]) WITH ORDINALITY AS note (text, number)",
            [list(texts)],
        )


def create_finished_jobs(count: int) -> None:
    """Create jobs that finished one second apart."""
    now = timezone.now()
    for number in range(count):
        Job.objects.create(
            task="benchmarks.tasks.noop",
            state="done",
            attempts=1,
            finished_at=now + timedelta(seconds=number),
        )


@pytest.mark.django_db
def test_job_that_inserted_its_row_twice_is_an_error() -> None:
    insert_notes("a", "b", "b")
    with pytest.raises(RuntimeError, match="1 jobs ran twice"):
        get_insert_rate(connection.connection)


@pytest.mark.django_db
@pytest.mark.parametrize("changes", [{"state": "ready"}, {"state": "failed"}, {"attempts": 2}], ids=str)
def test_lost_or_repeated_empty_job_is_an_error(changes: dict[str, object]) -> None:
    create_finished_jobs(2)
    Job.objects.create(**{"task": "benchmarks.tasks.noop", "state": "done", "attempts": 1, **changes})
    with pytest.raises(RuntimeError, match="Expected 3 jobs .* but 2 did"):
        get_finish_rate(connection.connection, "pgqueue", 3)


def test_sample_excludes_the_warm_up() -> None:
    assert calculate_rate([-100.0, *range(9)]) == (1, 8)
