"""Aliases: the former paths of renamed tasks."""

import sys
from datetime import timedelta
from types import ModuleType
from typing import Any

import pytest
from django.tasks.exceptions import InvalidTask

from django_pgqueue import Limit, Rate, task
from django_pgqueue.backend import PgQueueBackend
from django_pgqueue.checks import check_queue_configuration
from django_pgqueue.models import Job
from django_pgqueue.tasks import limits, registry
from tests.worker.batches import run_worker

OLD_PATH = "tests.old_home.send"


@task(aliases=[OLD_PATH, f"{__name__}.former"])
def renamed(value: int) -> int:
    return value + 1


def first() -> None: ...


def second() -> None: ...


@pytest.fixture
def no_aliases(monkeypatch) -> None:
    monkeypatch.setattr(registry, "_ALIASES", {})


@pytest.mark.django_db(transaction=True)
def test_jobs_under_a_former_path_run_the_renamed_task() -> None:
    jobs = [Job.objects.create(task=path, payload={"args": [1]}) for path in (OLD_PATH, f"{__name__}.former")]
    jobs.append(Job.objects.get(pk=renamed.enqueue(1).id))
    assert jobs[-1].task == f"{__name__}.renamed"  # enqueued under its new path
    run_worker()
    for job in jobs:
        result = renamed.get_result(str(job.pk))
        assert (result.return_value, result.attempts) == (2, 1)


def test_duplicate_alias_raises(no_aliases: None) -> None:
    task(aliases=["shop.old"])(first)
    task(aliases=["shop.old"])(first)  # imported again
    with pytest.raises(
        InvalidTask, match=rf"{__name__}\.first and {__name__}\.second have the alias 'shop.old'"
    ):
        task(aliases=["shop.old"])(second)


@pytest.mark.parametrize("aliases", ["shop.tasks.old", ["old"], [5], [""], 5])
def test_invalid_aliases_raise(aliases: object) -> None:
    with pytest.raises(InvalidTask, match="list of the task's former paths"):
        task(aliases=aliases)(first)


def test_alias_equal_to_task_path_raises(no_aliases: None) -> None:
    with pytest.raises(InvalidTask, match="Remove it from aliases"):
        task(aliases=[f"{__name__}.first"])(first)


def test_alias_shadowing_another_task_fails_system_check(no_aliases: None, monkeypatch) -> None:
    module = ModuleType("old_home_of_tasks")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    task(aliases=["old_home_of_tasks.send"])(first)
    module.send = renamed  # type: ignore[attr-defined]  # the new task under its old name, for those who import it
    assert check_queue_configuration() == []

    def send() -> None: ...

    send.__module__, send.__qualname__ = module.__name__, "send"
    module.send = task(send)  # type: ignore[attr-defined]
    (error,) = check_queue_configuration()
    assert error.id == "django_pgqueue.E012"
    assert f"{__name__}.first" in error.msg and "old_home_of_tasks.send" in error.msg


def deliver(shop: str, event: str) -> None: ...


def get_shop(shop: str, event: str) -> str:
    return shop


@pytest.mark.parametrize(
    "options",
    [
        {"concurrency": 1},
        {"ordered": True},
        {"limit": "shop-{shop}", "ordered": True, "rate": Rate(100, per=timedelta(minutes=1), burst=5)},
        {"limit": "{shop}-{event}", "concurrency": 2},
        {"limit": get_shop, "rate": Rate(2)},
    ],
)
def test_renamed_task_with_its_own_limit_fails_check_that_prints_the_limit_to_use(
    options: dict[str, Any], no_aliases: None, monkeypatch
) -> None:
    for name in ("_SHARED_LIMITS", "_OWN_LIMITS"):
        monkeypatch.setattr(limits, name, {})
    func, call = deliver, (["a-b", "c"], {})
    with monkeypatch.context() as before_rename:
        before_rename.setattr(func, "__module__", "tests.old_home")
        old_rule = limits.get_limit_rule(task(**options)(func), *call)
    limits._OWN_LIMITS.clear()

    aliases = ["tests.old_home.deliver"]
    monkeypatch.setitem(globals(), "deliver", task(aliases=aliases, **options)(func))
    (error,) = check_queue_configuration()
    assert (error.id, error.is_serious()) == ("django_pgqueue.E015", True)

    code = str(error.hint).partition("limit=")[2].partition(". ")[0]
    limit = eval(code, {"Limit": Limit, "Rate": Rate, "timedelta": timedelta, "get_shop": get_shop})
    globals()["deliver"] = fixed = task(aliases=aliases, limit=limit)(func)
    assert check_queue_configuration() == []
    assert old_rule is not None and limits.get_limit_rule(fixed, *call) == old_rule
    assert limits.find_declared_rules([old_rule.key]) == [old_rule]


def test_aliases_default_to_empty() -> None:
    assert (
        PgQueueBackend.task_class(
            func=first, priority=0, queue_name="default", backend="default", run_after=None
        ).aliases
        == ()
    )
