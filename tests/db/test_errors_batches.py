"""How rows are found that the database refuses to change, and for how long they are passed over."""

from __future__ import annotations

from collections.abc import Sequence

import psycopg
import pytest
from django.db import DatabaseError, OperationalError

from django_pgqueue.db import errors
from django_pgqueue.db.errors import RowErrorBackoff, bisect_on_error, is_lock_timeout


def test_the_refused_ones_are_found_in_a_few_steps_and_everything_else_is_done_once() -> None:
    done: list[int] = []
    refused: list[int] = []
    steps = 0

    def work(part: Sequence[int]) -> None:
        nonlocal steps
        steps += 1
        if {17, 400} & set(part):
            raise DatabaseError("not these")
        done.extend(part)

    bisect_on_error(work, range(1000), lambda item, error: refused.append(item))
    assert refused == [17, 400]
    assert done == [item for item in range(1000) if item not in refused]
    assert steps < 45


def test_split_on_selects_the_errors_to_isolate() -> None:
    locked: list[int] = []

    def work(part: Sequence[int]) -> None:
        if 2 in part:
            raise OperationalError("locked") from psycopg.errors.LockNotAvailable()
        if 7 in part:
            raise DatabaseError("invalid row")

    with pytest.raises(DatabaseError, match="invalid row"):
        bisect_on_error(work, range(8), lambda item, error: locked.append(item), split_on=is_lock_timeout)
    assert locked == [2]


def test_an_outage_is_nobodys_refusal() -> None:
    def work(part: Sequence[int]) -> None:
        raise OperationalError("gone") from psycopg.OperationalError("gone")

    with pytest.raises(OperationalError):
        bisect_on_error(work, [1, 2], lambda item, error: pytest.fail("it says nothing about a row"))


def test_a_refused_row_is_passed_over_ever_longer_and_named_once(monkeypatch, caplog) -> None:
    now = 1000.0
    monkeypatch.setattr(errors.time, "monotonic", lambda: now)
    refused: RowErrorBackoff[int] = RowErrorBackoff("Job %s cannot be moved", delay=10)
    error = DatabaseError("a trigger says no\nCONTEXT: in a function")
    for pause in (10, 20, 40):
        refused.record_error(7, error)
        assert refused.get_skipped_rows() == [7]
        now += pause - 0.1
        assert refused.get_skipped_rows() == [7]
        now += 0.2
        assert refused.get_skipped_rows() == []
    assert caplog.text.count("Job 7 cannot be moved: database error (a trigger says no)") == 1
    assert "CONTEXT" not in caplog.text


def test_no_more_are_remembered_than_a_statement_can_bear() -> None:
    refused: RowErrorBackoff[int] = RowErrorBackoff("Job %s")
    for number in range(errors.MAX_TRACKED_ROWS + 5):
        refused.record_error(number, DatabaseError("no"))
    assert refused.get_skipped_rows() == list(range(5, errors.MAX_TRACKED_ROWS + 5))
