"""Tests that Django's `@task` and the queue's validate and register the same things."""

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest
from django.tasks import task as djangos_task
from django.tasks.exceptions import InvalidTask

from django_pgqueue import Backoff, Cron, Limit, Middleware, Rate, task
from django_pgqueue.compat import Task
from django_pgqueue.tasks import limits, registry, schedules
from django_pgqueue.tasks.options import TaskOptions

pytestmark = pytest.mark.compat

DECORATORS = [task, djangos_task]
MINUTE = timedelta(minutes=1)


def report(token: str = "") -> None: ...


@task
def alert(job_id: str) -> None: ...


VALID_VALUES = {
    "priority": 5,
    "queue_name": "receipts",
    "backend": "default",
    "max_attempts": 3,
    "backoff": Backoff(base=MINUTE),
    "no_retry_on": (ValueError,),
    "timeout": MINUTE,
    "timeout_grace": MINUTE,
    "lease": MINUTE,
    "fencing": "strict",
    "transactional": True,
    "aliases": ["shop.tasks.old_report"],
    "limit": Limit("reports", concurrency=1),
    "concurrency": 2,
    "rate": Rate(1, per=MINUTE),
    "ordered": True,
    "unique_key": "report",
    "unique_until": "start",
    "on_duplicate": "replace",
    "max_delay": MINUTE,
    "expires": MINUTE,
    "schedule": Cron("0 3 * * *"),
    "middleware": [Middleware],
    "on_failure": alert,
    "sensitive_arguments": ["token"],
}
REGISTERED_OPTIONS = {name: VALID_VALUES[name] for name in ("schedule", "aliases", "limit")}


@pytest.fixture(autouse=True)
def empty_registries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedules, "_DECLARED", {})
    monkeypatch.setattr(registry, "_ALIASES", {})
    monkeypatch.setattr(limits, "_SHARED_LIMITS", {})


def pop_registrations() -> dict[str, Any]:
    """Return what has been registered, by the option's name, and forget it."""
    registries = {
        "schedule": schedules._DECLARED,
        "aliases": registry._ALIASES,
        "limit": limits._SHARED_LIMITS,
    }
    return {name: entries.popitem() for name, entries in registries.items() if entries}


def declare(decorator: Any, **options: Any) -> tuple[Any, dict[str, Any]]:
    """Return the task or the error, and the registrations. The allowed argument types differ on purpose."""
    try:
        outcome = replace(decorator(**options)(report), extended_types=False)
    except Exception as error:
        outcome = repr(error)
    return outcome, pop_registrations()


@pytest.mark.parametrize("name", TaskOptions.__annotations__)
def test_both_decorators_treat_each_option_alike(name: str) -> None:
    needed = {"on_duplicate": "replace"} if name == "max_delay" else {}
    declared, registrations = declare(task, **needed, **{name: VALID_VALUES[name]})
    assert isinstance(declared, Task)
    assert registrations.keys() == REGISTERED_OPTIONS.keys() & {name}
    for value in (VALID_VALUES[name], None, "wrong", ["wrong"], -1000):
        assert declare(djangos_task, **needed, **{name: value}) == declare(task, **needed, **{name: value})


@pytest.mark.parametrize("decorator", DECORATORS)
def test_shared_limit_with_a_concurrency_is_refused(decorator: Any) -> None:
    with pytest.raises(InvalidTask, match="uses a shared Limit"):
        decorator(concurrency=2, **REGISTERED_OPTIONS)(report)
    assert pop_registrations() == {}


@pytest.mark.parametrize("decorator", DECORATORS)
def test_copy_registers_nothing(decorator: Any) -> None:
    declared = decorator(**REGISTERED_OPTIONS)(report)
    assert pop_registrations().keys() == REGISTERED_OPTIONS.keys()
    declared.using()
    declared.using(limit=Limit("other", concurrency=5))
    replace(declared, priority=1)
    assert pop_registrations() == {}


@pytest.mark.parametrize("decorator", [task, djangos_task])
def test_decorating_a_function_again_keeps_its_registrations(decorator: Any) -> None:
    task(**REGISTERED_OPTIONS)(report)
    decorator(priority=5)(report)
    assert pop_registrations().keys() == REGISTERED_OPTIONS.keys()


@pytest.mark.parametrize("backend", ["immediate.ImmediateBackend", "dummy.DummyBackend"])
def test_only_the_queues_decorator_accepts_its_options_with_djangos_backends(
    settings: Any, backend: str
) -> None:
    settings.TASKS = {"default": {"BACKEND": f"{Task.__module__.removesuffix('.base')}.backends.{backend}"}}
    assert task(max_attempts=3)(report).max_attempts == 3
    with pytest.raises(TypeError, match="max_attempts"):
        djangos_task(max_attempts=3)(report)
