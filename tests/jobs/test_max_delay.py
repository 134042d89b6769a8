"""Tests for `max_delay`, which limits how long duplicates can postpone a job."""

from datetime import timedelta
from typing import Any

import pytest
from django.db import transaction
from django.db.models import F
from django.tasks.exceptions import InvalidTask

from django_pgqueue import operations, task
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.jobs import claim_one

pytestmark = pytest.mark.django_db(transaction=True)

MINUTE = timedelta(minutes=1)


@task(unique_key="{name}", on_duplicate="replace", max_delay=10 * MINUTE)
def index(name: str, version: int) -> int:
    return version


@task(unique_key="{name}", on_duplicate="replace")
def index_without_max_delay(name: str, version: int) -> None:
    pass


debounced = index.using(run_after=6 * MINUTE)


def pass_minutes(minutes: int) -> None:
    names = ("enqueued_at", "first_enqueued_at", "run_after")
    Job.objects.update(**{name: F(name) - minutes * MINUTE for name in names})


def get_minutes_until_due(**filters: Any) -> int:
    job = Job.objects.get(**filters)
    return round((job.run_after - job.enqueued_at) / MINUTE)


@pytest.mark.parametrize("in_bulk", [False, True])
def test_duplicates_postpone_a_job_only_until_its_max_delay(in_bulk: bool) -> None:
    for version, minutes in enumerate([6, 6, 4, 1]):
        if in_bulk:
            debounced.enqueue_many([("a", -1), ("a", version)])
        else:
            debounced.enqueue("a", version)
        assert get_minutes_until_due(state="scheduled") == minutes
        pass_minutes(3)
    result = debounced.enqueue("a", 99)
    assert Job.objects.get().state == "ready"
    run_jobs()
    result.refresh()
    assert result.return_value == 99


def test_each_key_has_its_own_period() -> None:
    debounced.enqueue("a", 1)
    pass_minutes(5)
    with transaction.atomic():
        debounced.enqueue_many([("a", 2), ("b", 1)])
    assert [get_minutes_until_due(unique_key=key) for key in "ab"] == [5, 6]


def test_change_after_the_start_begins_a_new_period() -> None:
    debounced.enqueue("a", 1)
    pass_minutes(11)
    debounced.enqueue("a", 2)
    claim_one()
    debounced.enqueue("a", 3)
    debounced.enqueue("a", 4)
    assert get_minutes_until_due(state="scheduled", payload__args=["a", 4]) == 6


def test_later_job_is_neither_postponed_nor_brought_forward() -> None:
    index.using(run_after=30 * MINUTE).enqueue("a", 1)
    index.using(run_after=60 * MINUTE).enqueue("a", 2)
    assert get_minutes_until_due() == 30
    debounced.enqueue("a", 3)
    assert get_minutes_until_due() == 6


def test_job_that_was_enqueued_without_replacing_has_a_max_delay_too() -> None:
    debounced.using(on_duplicate="existing").enqueue("a", 1)
    pass_minutes(5)
    debounced.enqueue("a", 2)
    assert get_minutes_until_due() == 5


def test_task_without_max_delay_is_postponed_indefinitely() -> None:
    for version in range(4):
        pass_minutes(5)
        index_without_max_delay.using(run_after=6 * MINUTE).enqueue("a", version)
    assert get_minutes_until_due(first_enqueued_at=None) == 6


def test_manual_retry_forgets_the_first_enqueueing() -> None:
    debounced.enqueue("a", 1)
    job_id = int(debounced.enqueue("a", 2).id)
    operations.cancel(job_id)
    operations.retry(job_id)
    assert Job.objects.get().first_enqueued_at is None


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"max_delay": MINUTE}, "no effect without on_duplicate='replace'"),
        ({"max_delay": 60, "on_duplicate": "replace"}, "max_delay must be a timedelta"),
        ({"max_delay": -MINUTE, "on_duplicate": "replace"}, "max_delay must be at least"),
    ],
)
def test_invalid_max_delay_is_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(InvalidTask, match=message):
        task(unique_key="{name}", **options)(index.func)
