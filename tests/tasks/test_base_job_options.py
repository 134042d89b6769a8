"""Tests for per-job options, which using() stores in the job's payload."""

import json
from datetime import timedelta
from typing import Any

import pytest
from django.db import connection
from django.tasks.exceptions import InvalidTask

from django_pgqueue import Backoff, Limit, Rate, operations, task
from django_pgqueue.conf import Options
from django_pgqueue.models import Job
from django_pgqueue.tasks.overrides import decode_execution_option_overrides
from django_pgqueue.worker.attempt.executor import JobExecutor
from tests.support.jobs import claim_one
from tests.worker.factories import make_claimed_job

HOUR = timedelta(hours=1)
SLOW_BACKOFF = Backoff(base=timedelta(minutes=7), cap=timedelta(days=1), factor=3, jitter=0)


@task(timeout=timedelta(seconds=5), lease=timedelta(seconds=40))
def fail(text: str = "") -> None:
    raise ValueError(text)


def payload() -> dict[str, Any]:
    stored: dict[str, Any] = Job.objects.get().payload
    return stored


@pytest.mark.django_db
def test_payload_stores_only_overridden_options() -> None:
    fail.using(priority=3).enqueue()
    assert payload() == {"args": [], "kwargs": {}}
    Job.objects.all().delete()
    fail.using(timeout=HOUR).using(priority=3).enqueue()
    assert payload()["using"] == {"timeout": 3600}


@pytest.mark.django_db
@pytest.mark.parametrize("many", [False, True])
def test_task_result_preserves_options_overridden_at_enqueue(many: bool) -> None:
    changed = fail.using(timeout=HOUR, lease=timedelta(minutes=2), backoff=SLOW_BACKOFF)
    result = changed.enqueue_many(["text"])[0] if many else changed.enqueue("text")
    loaded_task = fail.get_result(result.id).task
    assert loaded_task == result.task == changed
    assert (loaded_task.timeout, loaded_task.lease, loaded_task.backoff) == (
        HOUR,
        timedelta(minutes=2),
        SLOW_BACKOFF,
    )


@task(unique_key="order-{order_id}", on_duplicate="replace", concurrency=2, expires=HOUR)
def bill(order_id: int) -> None:
    """Do nothing."""


@pytest.mark.django_db
@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"unique_key": "again"},
        {"expires": timedelta(days=9, microseconds=1), "on_duplicate": "existing"},
        {"limit": "bank-{order_id}"},
        {"limit": Limit("bank", concurrency=3)},
        {"limit": Limit("bank", rate=Rate(100, per=timedelta(minutes=7), burst=5))},
    ],
    ids=str,
)
def test_task_result_preserves_uniqueness_limit_and_expiry_options(changes: dict[str, Any]) -> None:
    """Key templates stay unexpanded, so the result's task can be enqueued with other arguments."""
    changed = bill.using(**changes)
    result = changed.enqueue(42)
    assert (
        decode_execution_option_overrides(json.dumps(payload())) == {}
    )  # Workers do not need these options.
    Job.objects.update(expires_at=None)  # Starting a job clears expires_at.
    assert bill.get_result(result.id).task == result.task == changed


@pytest.mark.django_db(transaction=True)
def test_job_overrides_still_apply_after_manual_retry() -> None:
    result = fail.using(timeout=HOUR, lease=timedelta(minutes=2), backoff=SLOW_BACKOFF).enqueue()
    executor = JobExecutor(Options())
    for _ in range(2):
        claimed_job = make_claimed_job(claim_one())
        outcome = executor.run(claimed_job)
        assert (claimed_job.options.timeout, claimed_job.lease.duration) == (3600, timedelta(minutes=2))
        assert outcome is not None and outcome.delay == timedelta(minutes=7)
        Job.objects.update(state="failed", finished_at="2030-01-01T00:00Z", lease_until=None)
        assert operations.retry(int(result.id))


@pytest.mark.django_db(transaction=True)
def test_job_without_overrides_uses_task_options() -> None:
    fail.enqueue('"using"')
    claimed_job = make_claimed_job(claim_one())
    JobExecutor(Options()).run(claimed_job)
    assert (claimed_job.options.timeout, claimed_job.lease.duration) == (5, timedelta(seconds=40))
    assert claimed_job.options.backoff is None


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"timeout": 5}, "timeout must be a timedelta"),
        ({"timeout": timedelta(0)}, "timeout must be at least 0.1 seconds"),
        ({"lease": timedelta(days=999)}, "lease must be a timedelta of at most 365 days"),
        ({"backoff": print}, r"using\(backoff=…\) takes a Backoff.*@task\(backoff=…\)"),
        ({"backoff": 3}, r"using\(backoff=…\) takes a Backoff"),
    ],
    ids=str,
)
def test_invalid_job_override_raises(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(InvalidTask, match=message):
        fail.using(**changes)


@pytest.mark.parametrize(
    "using",
    [
        None,
        [],
        {"timeout": "long"},
        {"timeout": 1e300},
        {"timeout": -1},
        {"lease": None},
        {"backoff": {"base": 1}},
        {"backoff": {"base": 9, "cap": 1, "factor": 1, "jitter": 0}},
        {"colour": "red"},
        {"expires": 0},
        {"on_duplicate": "explode"},
        {"on_duplicate": []},
        {"limit": {"key": "k"}},
        {"limit": {"key": "k", "concurrency": 0, "rate": None}},
        {"limit": {"key": "k", "concurrency": None, "rate": [1]}},
    ],
    ids=str,
)
def test_malformed_stored_override_is_ignored(using: object) -> None:
    """The payload may have been written by a newer version or by raw SQL."""
    text = json.dumps({"args": [], "kwargs": {}, "using": using})
    assert decode_execution_option_overrides(text) == {}


@pytest.mark.django_db
def test_overrides_are_decoded_from_postgresql_json_text() -> None:
    fail.using(backoff=SLOW_BACKOFF).enqueue()
    with connection.cursor() as cursor:
        cursor.execute("SELECT payload::text FROM django_pgqueue_job")
        (text,) = cursor.fetchone()
    assert decode_execution_option_overrides(text) == {"backoff": SLOW_BACKOFF, "overridden": ("backoff",)}
