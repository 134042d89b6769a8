"""A call that a task's function cannot take is refused before a job is stored, by the parameter's name."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

import pytest
from asgiref.sync import async_to_sync

from django_pgqueue import task
from django_pgqueue.models import Job
from django_pgqueue.tasks.arguments import check_call, get_task_signature


def plain(order_id, copy=False): ...


def by_name(order_id, *, urgent, note=""): ...


def by_place(order_id, size=1, /, copy=False): ...


def open_ended(first, *more, urgent=False, **rest): ...


def nothing(): ...


def place_and_rest(first, /, **rest): ...


# Valid calls, and invalid calls with a pattern for the error. Some messages depend on the Python version.
RIGHT: list[tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]] = [
    (plain, (1,), {}),
    (plain, (1, 2), {}),
    (plain, (), {"order_id": 1}),
    (plain, (1,), {"copy": True}),
    (by_name, (1,), {"urgent": True}),
    (by_name, (), {"order_id": 1, "urgent": True, "note": "x"}),
    (by_place, (1,), {"copy": True}),
    (by_place, (1, 2, 3), {}),
    (open_ended, (1, 2, 3, 4), {}),
    (open_ended, (1, 2), {"urgent": True, "other": 1, "more": 2}),
    (open_ended, (), {"first": 1}),
    (place_and_rest, (1,), {"first": 2}),
    (nothing, (), {}),
]
WRONG: list[tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any], str]] = [
    (plain, (), {}, "missing a required argument: 'order_id'"),
    (plain, (), {"copy": True}, "missing a required argument: 'order_id'"),
    (plain, (1, 2, 3), {}, "too many positional arguments"),
    (plain, (1,), {"order_id": 1}, "multiple values for argument 'order_id'"),
    (plain, (1,), {"order": 1}, "got an unexpected keyword argument 'order'"),
    (by_name, (1,), {}, "missing a required .*argument: 'urgent'"),
    (by_name, (1, 2), {}, "too many positional arguments"),
    (by_place, (), {"order_id": 1}, "'order_id'"),
    (by_place, (1,), {"size": 1}, "'size'"),
    (open_ended, (), {"rest": 1}, "missing a required argument: 'first'"),
    (open_ended, (1,), {"first": 1}, "multiple values for argument 'first'"),
    (place_and_rest, (), {"first": 1}, "'first'"),
    (nothing, (1,), {}, "too many positional arguments"),
    (nothing, (), {"a": 1}, "got an unexpected keyword argument 'a'"),
]


@pytest.mark.parametrize(("function", "args", "kwargs"), RIGHT)
def test_a_call_that_python_takes_fits(function: Any, args: Any, kwargs: Any) -> None:
    function(*args, **kwargs)
    check_call(task(function), args, kwargs)


@pytest.mark.parametrize(("function", "args", "kwargs", "said"), WRONG)
def test_a_call_that_python_refuses_is_named(function: Any, args: Any, kwargs: Any, said: str) -> None:
    with pytest.raises(TypeError):
        function(*args, **kwargs)
    with pytest.raises(TypeError, match=said):
        check_call(task(function), args, kwargs)


def gives_tenant(function: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(function)
    def with_tenant(*args: Any, **kwargs: Any) -> Any:
        return function("tenant", *args, **kwargs)

    return with_tenant


@gives_tenant
def decorated(tenant, order_id): ...


def test_a_decorator_may_give_arguments_that_callers_do_not() -> None:
    assert get_task_signature(decorated) is None


def test_a_function_without_a_readable_signature_takes_anything() -> None:
    assert get_task_signature(dict.fromkeys) is None or get_task_signature(type) is None


send_receipt = task(plain)


@task(takes_context=True)
def report(context, day): ...


@pytest.mark.django_db
def test_a_wrong_call_leaves_no_job() -> None:
    for enqueue in (send_receipt.enqueue, async_to_sync(send_receipt.aenqueue)):
        with pytest.raises(TypeError, match=r"^plain\(\) missing a required argument: 'order_id'$"):
            enqueue(copy=True)
    with pytest.raises(
        TypeError, match=r"^calls\[2\]: plain\(\) got an unexpected keyword argument 'order'$"
    ):
        send_receipt.enqueue_many([1, (2, True), {"order": 3}])
    assert not Job.objects.exists()


@pytest.mark.django_db
def test_the_context_is_no_argument_of_the_callers() -> None:
    assert report.enqueue("monday").args == ["monday"]
    with pytest.raises(TypeError, match=r"^report\(\) missing a required argument: 'day'$"):
        report.enqueue()
    with pytest.raises(TypeError, match=r"^report\(\) too many positional arguments$"):
        report.enqueue("context", "monday")
    with pytest.raises(TypeError, match=r"^report\(\) got an unexpected keyword argument 'context'$"):
        report.enqueue("monday", context=1)
