"""Tests for the benchmark queries that detect lost and duplicated jobs."""

from __future__ import annotations

import pytest
from django.db import connection

from benchmarks.adapters.pgqueue import CHECK, LEFT
from django_pgqueue.models import Failure, Job

DONE = {"state": "done", "attempts": 1, "generation": 1, "worker_ids": ["a"]}
PLAIN, INSERTS, FAILS = (
    f"benchmarks.{name}" for name in ("tasks.noop", "own_tasks.insert", "own_tasks.fail")
)


@pytest.fixture
def note_table(db: None) -> None:
    with connection.cursor() as cursor:
        cursor.execute("CREATE TABLE benchmarks_note (text text)")


def insert_notes(times: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO benchmarks_note SELECT '' FROM generate_series(1, %s)", [times])


def count_correct_jobs() -> int:
    with connection.cursor() as cursor:
        cursor.execute(CHECK, {"mark": 0})
        return cursor.fetchone()[0]


@pytest.mark.usefixtures("note_table")
def test_job_that_finished_once_counts_as_correct() -> None:
    Job.objects.create(task=PLAIN, **DONE)
    Job.objects.create(task=INSERTS, **DONE)
    insert_notes(1)
    failed = Job.objects.create(task=FAILS, **{**DONE, "state": "failed"})
    Failure.objects.create(job=failed, generation=1, kind="error")
    assert count_correct_jobs() == 3


@pytest.mark.usefixtures("note_table")
@pytest.mark.parametrize(
    ("task", "changed", "rows"),
    [
        (PLAIN, {"state": "ready"}, 0),
        (PLAIN, {"state": "failed"}, 0),
        (PLAIN, {"attempts": 2, "generation": 2, "worker_ids": ["a", "b"]}, 0),
        (INSERTS, {}, 0),
        (INSERTS, {}, 2),
        (FAILS, {}, 0),
        (FAILS, {"state": "failed"}, 0),  # The Failure row is missing.
    ],
)
def test_lost_or_duplicated_job_counts_as_incorrect(task: str, changed: dict[str, object], rows: int) -> None:
    Job.objects.create(task=task, **{**DONE, **changed})
    insert_notes(rows)
    assert count_correct_jobs() < 1


@pytest.mark.usefixtures("note_table")
def test_check_for_unfinished_jobs_ignores_jobs_from_before_the_benchmark() -> None:
    def has_pending_jobs(mark: int) -> bool:
        with connection.cursor() as cursor:
            cursor.execute(LEFT, {"mark": mark})
            return cursor.fetchone()[0]

    before = Job.objects.create(task=PLAIN)
    own = Job.objects.create(task=PLAIN)
    assert has_pending_jobs(before.pk)
    Job.objects.filter(pk=own.pk).update(**DONE)
    assert not has_pending_jobs(before.pk)
    assert has_pending_jobs(0)
