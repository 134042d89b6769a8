"""Tests for isolating rows that cause database errors and skipping them with backoff."""

from collections.abc import Sequence

import psycopg
import pytest
from django.db import DatabaseError, OperationalError

from django_pgqueue.db import errors
from django_pgqueue.db.errors import RowErrorBackoff, is_lock_timeout, process_batch_isolating_errors


def test_bad_rows_do_not_prevent_processing_the_rest_of_a_batch() -> None:
    done: list[int] = []
    failed_rows: list[int] = []
    steps = 0

    def work(batch: Sequence[int]) -> None:
        nonlocal steps
        steps += 1
        if {17, 400} & set(batch):
            raise DatabaseError("not these")
        done.extend(batch)

    process_batch_isolating_errors(work, range(1000), lambda item, error: failed_rows.append(item))
    assert failed_rows == [17, 400]
    assert done == [item for item in range(1000) if item not in failed_rows]
    assert steps < 45


def test_failed_batch_is_split_only_for_the_specified_errors() -> None:
    locked: list[int] = []

    def work(batch: Sequence[int]) -> None:
        if 2 in batch:
            raise OperationalError("locked") from psycopg.errors.LockNotAvailable()
        if 7 in batch:
            raise DatabaseError("invalid row")

    with pytest.raises(DatabaseError, match="invalid row"):
        process_batch_isolating_errors(
            work, range(8), lambda item, error: locked.append(item), split_on=is_lock_timeout
        )
    assert locked == [2]


def test_database_outage_is_raised_instead_of_splitting_the_batch() -> None:
    def work(batch: Sequence[int]) -> None:
        raise OperationalError("gone") from psycopg.OperationalError("gone")

    with pytest.raises(OperationalError):
        process_batch_isolating_errors(
            work, [1, 2], lambda item, error: pytest.fail("an outage was attributed to a row")
        )


def test_failing_row_backs_off_exponentially_and_is_logged_once(monkeypatch, caplog) -> None:
    now = 1000.0
    monkeypatch.setattr(errors.time, "monotonic", lambda: now)
    failed_rows: RowErrorBackoff[int] = RowErrorBackoff("Job %s cannot be moved", delay=10)
    error = DatabaseError("a trigger says no\nCONTEXT: in a function")
    for pause in (10, 20, 40):
        failed_rows.record_error(7, error)
        assert failed_rows.get_skipped_rows() == [7]
        now += pause - 0.1
        assert failed_rows.get_skipped_rows() == [7]
        now += 0.2
        assert failed_rows.get_skipped_rows() == []
    assert caplog.text.count("Job 7 cannot be moved: database error (a trigger says no)") == 1
    assert "CONTEXT" not in caplog.text


def test_number_of_tracked_failing_rows_is_bounded() -> None:
    failed_rows: RowErrorBackoff[int] = RowErrorBackoff("Job %s")
    for number in range(errors.MAX_TRACKED_ROWS + 5):
        failed_rows.record_error(number, DatabaseError("no"))
    assert failed_rows.get_skipped_rows() == list(range(5, errors.MAX_TRACKED_ROWS + 5))
