"""Tests for checking arguments against the task's signature before enqueueing."""

import gc
import weakref
from collections.abc import Callable
from functools import wraps
from typing import Any

import pytest
from asgiref.sync import async_to_sync

from django_pgqueue import task
from django_pgqueue.exceptions import InvalidPayload
from django_pgqueue.models import Job
from django_pgqueue.tasks.arguments import check_task_arguments, get_task_signature
from django_pgqueue.tasks.parameter_names import name_positional_arguments


def plain(order_id, copy=False): ...


def keyword_only(order_id, *, urgent, note=""): ...


def positional_only(order_id, size=1, /, copy=False): ...


def variadic(first, *more, urgent=False, **rest): ...


def nothing(): ...


def positional_with_kwargs(first, /, **rest): ...


# Valid calls, and invalid calls with a pattern for the error. Some messages depend on the Python version.
VALID_CALLS: list[tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]] = [
    (plain, (1,), {}),
    (plain, (1, 2), {}),
    (plain, (), {"order_id": 1}),
    (plain, (1,), {"copy": True}),
    (keyword_only, (1,), {"urgent": True}),
    (keyword_only, (), {"order_id": 1, "urgent": True, "note": "x"}),
    (positional_only, (1,), {"copy": True}),
    (positional_only, (1, 2, 3), {}),
    (variadic, (1, 2, 3, 4), {}),
    (variadic, (1, 2), {"urgent": True, "other": 1, "more": 2}),
    (variadic, (), {"first": 1}),
    (positional_with_kwargs, (1,), {"first": 2}),
    (nothing, (), {}),
]
INVALID_CALLS: list[tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any], str]] = [
    (plain, (), {}, "missing a required argument: 'order_id'"),
    (plain, (), {"copy": True}, "missing a required argument: 'order_id'"),
    (plain, (1, 2, 3), {}, "too many positional arguments"),
    (plain, (1,), {"order_id": 1}, "multiple values for argument 'order_id'"),
    (plain, (1,), {"order": 1}, "got an unexpected keyword argument 'order'"),
    (keyword_only, (1,), {}, "missing a required .*argument: 'urgent'"),
    (keyword_only, (1, 2), {}, "too many positional arguments"),
    (positional_only, (), {"order_id": 1}, "'order_id'"),
    (positional_only, (1,), {"size": 1}, "'size'"),
    (variadic, (), {"rest": 1}, "missing a required argument: 'first'"),
    (variadic, (1,), {"first": 1}, "multiple values for argument 'first'"),
    (positional_with_kwargs, (), {"first": 1}, "'first'"),
    (nothing, (1,), {}, "too many positional arguments"),
    (nothing, (), {"a": 1}, "got an unexpected keyword argument 'a'"),
]


@pytest.mark.parametrize(("function", "args", "kwargs"), VALID_CALLS)
def test_valid_call_passes_signature_check(function: Any, args: Any, kwargs: Any) -> None:
    function(*args, **kwargs)
    check_task_arguments(task(function), args, kwargs)


@pytest.mark.parametrize(("function", "args", "kwargs", "message"), INVALID_CALLS)
def test_invalid_call_raises_type_error(function: Any, args: Any, kwargs: Any, message: str) -> None:
    with pytest.raises(TypeError):
        function(*args, **kwargs)
    with pytest.raises(TypeError, match=message):
        check_task_arguments(task(function), args, kwargs)


def inject_tenant(function: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(function)
    def with_tenant(*args: Any, **kwargs: Any) -> Any:
        return function("tenant", *args, **kwargs)

    return with_tenant


@inject_tenant
def decorated(tenant, order_id): ...


def test_arguments_of_decorated_function_are_not_validated() -> None:
    assert get_task_signature(decorated) is None


def test_arguments_are_not_validated_if_signature_cannot_be_inspected() -> None:
    assert get_task_signature(dict.fromkeys) is None or get_task_signature(type) is None


send_receipt = task(plain)


@task(takes_context=True)
def report(context, day): ...


@pytest.mark.django_db
def test_invalid_call_creates_no_job() -> None:
    for enqueue in (send_receipt.enqueue, async_to_sync(send_receipt.aenqueue)):
        with pytest.raises(TypeError, match=r"^plain\(\) missing a required argument: 'order_id'$"):
            enqueue(copy=True)
    with pytest.raises(
        TypeError, match=r"^calls\[2\]: plain\(\) got an unexpected keyword argument 'order'$"
    ):
        send_receipt.enqueue_many([1, (2, True), frozendict(order=3)])
    assert not Job.objects.exists()


@pytest.mark.django_db
def test_context_parameter_is_excluded_from_signature_check() -> None:
    assert report.enqueue("monday").args == ["monday"]
    with pytest.raises(TypeError, match=r"^report\(\) missing a required argument: 'day'$"):
        report.enqueue()
    with pytest.raises(TypeError, match=r"^report\(\) too many positional arguments$"):
        report.enqueue("context", "monday")
    with pytest.raises(TypeError, match=r"^report\(\) got an unexpected keyword argument 'context'$"):
        report.enqueue("monday", context=1)


def anything(*args, **kwargs): ...


class Keyword(str):
    """A string that supports weak references."""


@pytest.mark.parametrize("function", [plain, variadic, anything])
def test_no_cache_keeps_a_keyword_that_the_task_does_not_declare(function) -> None:
    declared, data = task(function), {Keyword("k" * 20_000_000): 1}
    reference = weakref.ref(*data)
    with pytest.raises((InvalidPayload, TypeError)):
        declared.enqueue(1, **data)
    name_positional_arguments("", {"args": [1], "kwargs": data}, find_task=lambda path: declared)
    data.clear()
    gc.collect()
    is_kept = reference() is not None
    assert not is_kept
