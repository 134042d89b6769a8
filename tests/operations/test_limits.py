"""Tests for overriding concurrency and rate limits at runtime."""

from datetime import timedelta
from typing import Any

import pytest

from django_pgqueue import Limit, Rate, operations, task
from django_pgqueue.models import Job, LimitState
from django_pgqueue.monitoring.limits import format_rate
from django_pgqueue.tasks.registry import task_providers
from django_pgqueue.testing import run_jobs
from tests.support.logs import get_messages
from tests.worker.batches import run_worker

pytestmark = pytest.mark.django_db(transaction=True)

TASK_PATH = f"{__name__}.hold"


@task(limit="{name}", concurrency=2)
def hold(name: str) -> None: ...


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
    [(5.0, "5/s"), (100 / 60, "100/m"), (1 / 60, "1/m"), (10 / 3600, "10/h"), (1 / 86400, "1/d"), (0.7, "42/m"),
     (1 / 864000, "1/10d"), (1 / 420, "1/7m"), (1000 / 2592000, "100/3d"), (0.7123, "64107/25h")],
)  # fmt: skip
def test_format_rate_chooses_readable_unit(rate: float, text: str) -> None:
    assert format_rate(rate) == text


@task(concurrency=1)
def alone() -> None: ...


@task(limit="tenant-{tenant}", concurrency=1)
def sync(tenant: int) -> None: ...


@pytest.fixture
def shared_limits(monkeypatch: pytest.MonkeyPatch) -> dict[str, Limit]:
    """Replace the shared limits of other test modules, whose keys could match those of the tests."""
    limits = {"a": Limit("payments", concurrency=1), "b": Limit("api[{host}]", concurrency=1)}
    monkeypatch.setattr("django_pgqueue.tasks.limits._SHARED_LIMITS", limits)
    return limits


@pytest.mark.parametrize(
    "key",
    ["tenant-7", "hold:tenant-7", "payment", TASK_PATH, f"{__name__}.sync:7", "tests.worker.batches.succeed"],
)
def test_override_of_undeclared_key_is_saved_with_one_warning(key: str, shared_limits, caplog) -> None:
    LimitState.objects.create(key=key, concurrency_override=5)  # Another process has made the same mistake.
    operations.set_limit(key, concurrency=1)
    operations.set_limit("tenant-8", concurrency=1)
    (message,) = get_messages(caplog, "unknown_limit")
    assert repr(key) in message
    assert LimitState.objects.filter(concurrency_override=1).count() == 2


def test_override_of_possible_key_does_not_warn(shared_limits, caplog, monkeypatch) -> None:
    alone.using(limit=Limit("per-job", concurrency=1)).enqueue()
    run_jobs()
    monkeypatch.setitem(task_providers, "celery", object())
    for key in (
        f"{TASK_PATH}:tenant:7",
        alone.module_path,
        f"{__name__}.sync:tenant-7",
        "payments",
        "api[example.com]",
        "per-job",
        "celery:add",
    ):
        operations.set_limit(key, concurrency=1)
    shared_limits["c"] = Limit(lambda tenant: tenant, prefix="tenant-", concurrency=1)
    operations.set_limit("tenant-7", concurrency=1)
    assert get_messages(caplog, "unknown_limit") == []


def test_clear_limit_requires_the_key_of_a_shared_limit(shared_limits) -> None:
    operations.set_limit("payments", concurrency=0)
    with pytest.raises(TypeError, match="a Limit's key"):
        operations.clear_limit(shared_limits["a"])
    assert operations.clear_limit(shared_limits["a"].key)


def test_status_refuses_a_single_key():
    with pytest.raises(TypeError, match="takes a list of keys"):
        operations.limit_status("mail")
