"""Tests for declaring and validating concurrency and rate limits on tasks."""

import copy
import pickle
from datetime import timedelta
from typing import Any

import pytest
from django.tasks.exceptions import InvalidTask

from django_pgqueue import Backoff, Limit, Rate, task
from django_pgqueue.checks import check_queue_configuration
from django_pgqueue.models import Job
from django_pgqueue.tasks import limits
from django_pgqueue.tasks.limits import LimitRule, get_limit_rule
from django_pgqueue.tasks.registry import task_providers

MINUTE = timedelta(minutes=1)
MODULE = "tests.tasks.test_limits"
BANK = Limit("bank-{tenant_id}", concurrency=2, rate=Rate(30, per=MINUTE, burst=3))


@task(limit="tenant-{tenant_id}", concurrency=2, rate=Rate(100, per=MINUTE))
def send(tenant_id: int) -> None: ...


@task(limit=lambda tenant_id: None if tenant_id == 0 else f"t{tenant_id % 10}", concurrency=1)
def spread(tenant_id: int) -> None: ...


@task(concurrency=3)
def alone(tenant_id: int) -> None: ...


@task(backoff={OSError: Backoff(base=timedelta(seconds=2))})
def with_backoff_mapping(tenant_id: int) -> None: ...


@task(limit=BANK)
def pay(tenant_id: int) -> None: ...


@task(limit=BANK)
def refund(tenant_id: int) -> None: ...


@task
def plain(tenant_id: int) -> None: ...


@pytest.mark.parametrize(
    ("declared", "rule"),
    [
        (send, LimitRule(f"{MODULE}.send:tenant-42", 2, pytest.approx(100 / 60), 1)),
        (
            send.using(limit="anna {0} {tenant_id}"),
            (f"{MODULE}.send:anna {{0}} 42", 2, pytest.approx(100 / 60), 1),
        ),
        (send.using(limit=Limit("one", concurrency=9)), LimitRule("one", 9)),
        (plain.using(limit=Limit("one", concurrency=9)), LimitRule("one", 9)),
        (plain.using(limit=Limit(str, 9, prefix="number:")), LimitRule("number:42", 9)),
        (plain.using(limit=Limit(lambda tenant_id: None, 9, prefix="number:")), None),
        (spread, LimitRule(f"{MODULE}.spread:t2", 1)),
        (alone, LimitRule(f"{MODULE}.alone", 3)),
        (pay, LimitRule("bank-42", 2, 0.5, 3)),
        (refund, LimitRule("bank-42", 2, 0.5, 3)),
        (plain, None),
    ],
)
def test_limit_rule_is_built_from_task_options_and_arguments(declared: Any, rule: LimitRule | None) -> None:
    assert get_limit_rule(declared, (42,), {}) == rule


def test_limit_function_returning_none_disables_limit() -> None:
    assert get_limit_rule(spread, (0,), {}) is None


@pytest.mark.django_db
def test_limited_job_is_enqueued_as_blocked() -> None:
    pay.enqueue(42)
    job = Job.objects.get()
    assert (job.state, job.limit_key, job.limit_concurrency) == ("blocked", "bank-42", 2)
    assert (job.limit_rate, job.limit_burst) == (0.5, 3)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (
            {"limit": "a"},
            r"^limit='a' has no effect on its own\. Also pass concurrency=… or rate=Rate\(…\) to @task",
        ),
        ({"limit": "", "concurrency": 1}, "^limit must be a non-empty string, not ''"),
        (
            {"limit": "x" * 256, "concurrency": 1},
            "^limit must be valid Unicode text of at most 255 characters with no null bytes",
        ),
        (
            {"limit": ["a"], "concurrency": 1},
            r"^limit must be a string, .* or a Limit, not \['a'\]\. A task can have only one",
        ),
        ({"concurrency": 0}, "^concurrency must be between 1 and 2147483647, not 0"),
        ({"concurrency": True}, "^concurrency must be an integer, not True"),
        ({"concurrency": "2"}, "^concurrency must be an integer, not '2'"),
        (
            {"rate": 5},
            r"^rate must be a Rate, not 5\. For example, use Rate\(100, per=timedelta\(minutes=1\)\)",
        ),
        ({"limit": BANK, "concurrency": 1}, "uses a shared Limit[.] Set concurrency, rate and ordered on"),
    ],
)
def test_invalid_limit_raises_at_task_definition(options: Any, message: str) -> None:
    with pytest.raises(InvalidTask, match=message):
        task(**options)(plain.func)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: Rate(0), "^Rate count must be between 1 and"),
        (lambda: Rate(1.5), "^Rate count must be an integer, not 1.5"),  # type: ignore[arg-type]
        (
            lambda: Rate(1, per=60),
            r"^Rate[(]per=…[)] must be a datetime.timedelta, not 60[.] For example, use",
        ),  # type: ignore[arg-type]
        (lambda: Rate(1, per=-MINUTE), "^Rate[(]per=…[)] must be between 0:00:00.001000 and"),
        (lambda: Rate(1, burst=0), "^Rate burst must be between 1 and"),
        (lambda: Limit("a"), r"^Limit\('a'\) requires concurrency"),
        (lambda: Limit("", concurrency=1), "^Limit key must be a non-empty str"),
        (lambda: Limit("{host}", 1), r"another limit[.] .* as in Limit\('name:\{host\}', …\)"),
        (lambda: Limit(str, 1), r'another limit[.] .* as in Limit\(str, prefix="name:", …\)'),
        (lambda: Limit("b", 1, prefix="a"), r"^prefix is for a key function[.] Write Limit\('ab', …\)"),
        (lambda: Limit(str, 1, prefix="\0"), "^Limit prefix must be valid Unicode text"),
        (lambda: Limit("a", concurrency=0), "^concurrency must be between 1"),
    ],
)
def test_rate_and_limit_validate_arguments(make: Any, message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        make()


def test_overriding_limit_key_requires_a_concurrency_or_rate_limit() -> None:
    with pytest.raises(InvalidTask, match="has no effect on its own"):
        plain.using(limit="tenant-42")


def test_limit_key_length_check_includes_task_path() -> None:
    with pytest.raises(
        InvalidTask, match=r"has 279 characters including the task's path[.] The maximum is 255"
    ):
        get_limit_rule(send.using(limit="x" * 250), (1,), {})


def test_task_with_any_option_can_be_hashed_and_pickled() -> None:
    """Frozen dataclasses hash and pickle all their fields, of which some are functions or dicts."""
    headers = {"tenant": [1]}
    for declared in (send, spread, pay, with_backoff_mapping, plain.using(headers=headers)):
        assert hash(declared) == hash(copy.copy(declared))
        assert pickle.loads(pickle.dumps(declared)) == declared
        assert pickle.loads(pickle.dumps(declared.using(priority=3))).priority == 3


def test_task_using_method_copies_the_headers_dict() -> None:
    headers = {"tenant": 1}
    changed = plain.using(headers=headers)
    headers["tenant"] = 2
    assert changed.headers == {"tenant": 1}


@pytest.fixture
def registry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Undo the test's declarations of limits."""
    for name in ("_SHARED_LIMITS", "_OWN_LIMITS"):
        monkeypatch.setattr(limits, name, dict(getattr(limits, name)))


@pytest.mark.parametrize(
    ("limit", "other"),
    [
        (Limit("bank-{tenant_id}", 5), "pay"),
        (Limit("bank-central", 5), "pay"),
        (Limit("bank-{tenant_id}-transfers", 5), "pay"),
        (Limit(str, 5, prefix="bank"), "pay"),
        (Limit(f"{MODULE}.alone", 5), "alone"),
        (Limit(f"{MODULE}.al{{tenant_id}}", 5), "alone"),
        (Limit(f"{MODULE}.send:tenant-7", 5), "send"),
    ],
)
def test_limit_that_can_take_the_key_of_another_is_refused(limit: Limit, other: str, registry: None) -> None:
    assert check_queue_configuration() == []
    with pytest.raises(InvalidTask, match=f"can have the same key as the limit of {MODULE}.{other},"):
        plain.using(limit=limit)
    task(limit=limit)(plain.func)
    (message,) = check_queue_configuration()
    assert message.id == "django_pgqueue.E013"
    assert f"The limits of {MODULE}.{other} and {MODULE}.plain can have the same key" in message.msg
    task(limit=BANK)(plain.func)
    assert check_queue_configuration() == []


@pytest.mark.parametrize(
    "limit",
    [
        BANK,
        Limit("bank-central", 2, Rate(30, per=MINUTE, burst=3)),
        Limit("bank", 5),
        Limit("banks-{tenant_id}", 5),
        Limit(str, 5, prefix="bank:"),
        Limit("user-{tenant_id}-sms", 5),
        Limit(f"{MODULE}.former_name:tenant-{{tenant_id}}", 5),
        Limit(f"{MODULE}.alone", 3),
    ],
)
def test_limit_with_distinct_keys_or_equal_values_is_accepted(limit: Limit, registry: None) -> None:
    task(limit=Limit("user-{tenant_id}-email", 1))(refund.func)
    plain.using(limit=limit)
    task(limit=limit)(plain.func)
    assert check_queue_configuration() == []


def test_limit_whose_arguments_can_name_a_celery_task_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(task_providers, "celery", object())
    with pytest.raises(ValueError, match="could produce the key of another limit"):
        Limit("c{tenant_id}", 1)
    assert Limit("c-{tenant_id}", 1) and Limit("celery:shop.tasks.add", 1)


def test_limit_key_length_check_includes_prefix() -> None:
    with pytest.raises(InvalidTask, match="has 257 characters including its prefix"):
        get_limit_rule(plain.using(limit=Limit(str, 1, prefix="n:")), ("x" * 255,), {})
