"""Tests for overriding concurrency and rate limits at runtime."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

from django_pgqueue import Rate, operations, task
from django_pgqueue.models import Job, LimitState
from django_pgqueue.monitoring.status import format_rate
from tests.worker.batches import run_worker

pytestmark = pytest.mark.django_db(transaction=True)

TASK_PATH = f"{__name__}.hold"


@task(limit="{name}", concurrency=2)
def hold(name: str) -> None: ...


@pytest.mark.essential
def test_limit_override_applies_until_cleared() -> None:
    operations.set_limit(f"{TASK_PATH}:a", concurrency=0, by="anna")
    hold.enqueue("a")
    run_worker()
    assert Job.objects.get().state == "blocked"
    (status,) = operations.limit_status([f"{TASK_PATH}:a"])
    assert (status.rule, status.active, status.blocked) == ("concurrency 0", 0, 1)
    assert operations.clear_limit(f"{TASK_PATH}:a", by="ben")
    assert LimitState.objects.get().set_by == "ben"
    assert not operations.clear_limit(f"{TASK_PATH}:a")
    run_worker()
    assert Job.objects.get().state == "done"
    assert operations.limit_status([f"{TASK_PATH}:a"])[0].rule == "concurrency 2"


def test_set_limit_leaves_unspecified_values_unchanged() -> None:
    operations.set_limit("a", concurrency=5)
    operations.set_limit("a", rate=Rate(20, per=timedelta(minutes=1), burst=3))
    (status,) = operations.limit_status(["a"])
    assert status.rule == "concurrency 5, 20/m, burst 3"
    assert status.next_token_in is None  # A new limit starts with a full token bucket.


def test_limit_status_counts_jobs_even_if_limit_has_no_database_row() -> None:
    hold.enqueue("a")
    (status, other) = operations.limit_status([f"{TASK_PATH}:a", "unused"])
    assert (status.is_known, status.blocked, other.blocked) == (False, 1, 0)


@pytest.mark.parametrize(
    ("key", "params", "message"),
    [
        ("a", {}, "Specify concurrency, rate, or both"),
        ("", {"concurrency": 1}, "The limit key must be a non-empty string"),
        ("x" * 256, {"concurrency": 1}, "at most 255 characters"),
        ("a", {"concurrency": -1}, "concurrency must be between 0 and 2147483647, not -1"),
        ("a", {"concurrency": "5"}, "concurrency must be an integer, not '5'"),
        ("a", {"rate": 5}, "rate must be a Rate, not 5"),
    ],
)
def test_set_limit_validates_arguments(key: str, params: dict[str, Any], message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        operations.set_limit(key, **params)
    assert not LimitState.objects.exists()


@pytest.mark.parametrize(
    ("rate", "text"),
    [(5.0, "5/s"), (100 / 60, "100/m"), (1 / 60, "1/m"), (10 / 3600, "10/h"), (1 / 86400, "1/d"), (0.7123, "42.7/m"),
     (1 / 864000, "0.1/d")],
)  # fmt: skip
def test_format_rate_chooses_readable_unit(rate: float, text: str) -> None:
    assert format_rate(rate) == text
