"""What people set for a limit wins over what its jobs bring, until they clear it."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

from django_pgqueue import Rate, operations, task
from django_pgqueue.models import Job, LimitState
from django_pgqueue.monitoring.status import format_rate
from tests.worker.batches import run_worker

pytestmark = pytest.mark.django_db(transaction=True)

HERE = f"{__name__}.hold"


@task(limit="{name}", concurrency=2)
def hold(name: str) -> None: ...


def test_what_is_set_holds_at_the_next_admission_and_clearing_brings_the_jobs_rule_back() -> None:
    operations.set_limit(f"{HERE}:a", concurrency=0, by="anna")
    hold.enqueue("a")
    run_worker()
    assert Job.objects.get().state == "blocked"
    (status,) = operations.limit_status([f"{HERE}:a"])
    assert (status.rule, status.active, status.blocked) == ("concurrency 0", 0, 1)
    assert operations.clear_limit(f"{HERE}:a", by="ben")
    assert LimitState.objects.get().set_by == "ben"
    assert not operations.clear_limit(f"{HERE}:a")
    run_worker()
    assert Job.objects.get().state == "done"
    assert operations.limit_status([f"{HERE}:a"])[0].rule == "concurrency 2"


def test_a_number_that_is_not_given_stays_as_it_is() -> None:
    operations.set_limit("a", concurrency=5)
    operations.set_limit("a", rate=Rate(20, per=timedelta(minutes=1), burst=3))
    (status,) = operations.limit_status(["a"])
    assert status.rule == "concurrency 5, 20/m, burst 3"
    assert status.next_token_in is None  # as one that has been idle for long


def test_a_key_that_no_worker_has_met_is_told_with_its_jobs() -> None:
    hold.enqueue("a")
    (status, other) = operations.limit_status([f"{HERE}:a", "nobody's"])
    assert (status.is_known, status.blocked, other.blocked) == (False, 1, 0)


@pytest.mark.parametrize(
    ("key", "given", "message"),
    [
        ("a", {}, "Specify concurrency, rate, or both"),
        ("", {"concurrency": 1}, "The limit key must be a non-empty string"),
        ("x" * 256, {"concurrency": 1}, "at most 255 characters"),
        ("a", {"concurrency": -1}, "concurrency must be between 0 and 2147483647, not -1"),
        ("a", {"concurrency": "5"}, "concurrency must be an integer, not '5'"),
        ("a", {"rate": 5}, "rate must be a Rate, not 5"),
    ],
)
def test_what_can_be_no_limit_is_refused_by_name(key: str, given: dict[str, Any], message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        operations.set_limit(key, **given)
    assert not LimitState.objects.exists()


@pytest.mark.parametrize(
    ("rate", "text"),
    [(5.0, "5/s"), (100 / 60, "100/m"), (1 / 60, "1/m"), (10 / 3600, "10/h"), (1 / 86400, "1/d"), (0.7123, "42.7/m"),
     (1 / 864000, "0.1/d")],
)  # fmt: skip
def test_a_rate_is_told_in_the_unit_that_people_would_choose(rate: float, text: str) -> None:
    assert format_rate(rate) == text
