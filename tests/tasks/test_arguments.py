"""A call that a task's function cannot take is refused before a job is stored, by the parameter's name."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

import pytest
from asgiref.sync import async_to_sync

from django_pgqueue import task
from django_pgqueue.models import Job
from django_pgqueue.tasks.arguments import Signature, signature_of


def plain(order_id, copy=False): ...


def by_name(order_id, *, urgent, note=""): ...


def by_place(order_id, size=1, /, copy=False): ...


def open_ended(first, *more, urgent=False, **rest): ...


def nothing(): ...


def place_and_rest(first, /, **rest): ...


# Each with calls that Python takes, and calls that it does not, with what is said of them.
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
    (plain, (), {}, "missing argument 'order_id'"),
    (plain, (), {"copy": True}, "missing argument 'order_id'"),
    (plain, (1, 2, 3), {}, "takes 2 positional arguments (order_id, copy), not 3"),
    (plain, (1,), {"order_id": 1}, "got argument 'order_id' twice, by its place and by its name"),
    (plain, (1,), {"order": 1}, "has no argument 'order'"),
    (by_name, (1,), {}, "missing argument 'urgent'"),
    (by_name, (1, 2), {}, "takes 1 positional arguments (order_id), not 2"),
    (by_place, (), {"order_id": 1}, "takes argument 'order_id' by its place only, not by its name"),
    (by_place, (1,), {"size": 1}, "takes argument 'size' by its place only, not by its name"),
    (open_ended, (), {"rest": 1}, "missing argument 'first'"),
    (open_ended, (1,), {"first": 1}, "got argument 'first' twice, by its place and by its name"),
    (place_and_rest, (), {"first": 1}, "missing argument 'first'"),
    (nothing, (1,), {}, "takes 0 positional arguments, not 1"),
    (nothing, (), {"a": 1}, "has no argument 'a'"),
]


def read(function: Callable[..., Any]) -> Signature:
    signature = signature_of(function)
    assert signature is not None
    return signature


@pytest.mark.parametrize(("function", "args", "kwargs"), RIGHT)
def test_a_call_that_python_takes_fits(function: Any, args: Any, kwargs: Any) -> None:
    function(*args, **kwargs)
    assert read(function).misfit(args, kwargs) is None


@pytest.mark.parametrize(("function", "args", "kwargs", "said"), WRONG)
def test_a_call_that_python_refuses_is_named(function: Any, args: Any, kwargs: Any, said: str) -> None:
    with pytest.raises(TypeError):
        function(*args, **kwargs)
    assert not read(function).fits(args, kwargs)
    assert read(function).misfit(args, kwargs) == said


def test_what_surely_fits_is_known_without_a_search() -> None:
    """Each enqueue pays for it; only functions of `*args` or `**kwargs` beside others go the long way."""
    simple = [call for call in RIGHT if call[0] not in (open_ended, place_and_rest)]
    assert all(read(function).fits(args, kwargs) for function, args, kwargs in simple)


def gives_tenant(function: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(function)
    def with_tenant(*args: Any, **kwargs: Any) -> Any:
        return function("tenant", *args, **kwargs)

    return with_tenant


@gives_tenant
def decorated(tenant, order_id): ...


def test_a_decorator_may_give_arguments_that_callers_do_not() -> None:
    assert signature_of(decorated) is None


def test_a_function_without_a_readable_signature_takes_anything() -> None:
    assert signature_of(dict.fromkeys) is None or signature_of(type) is None


send_receipt = task(plain)


@task(takes_context=True)
def report(context, day): ...


@pytest.mark.django_db
def test_a_wrong_call_leaves_no_job() -> None:
    for enqueue in (send_receipt.enqueue, async_to_sync(send_receipt.aenqueue)):
        with pytest.raises(TypeError, match=r"^plain\(\) missing argument 'order_id'$"):
            enqueue(copy=True)
    with pytest.raises(TypeError, match=r"^calls\[2\]: plain\(\) has no argument 'order'$"):
        send_receipt.enqueue_many([1, (2, True), {"order": 3}])
    assert not Job.objects.exists()


@pytest.mark.django_db
def test_the_context_is_no_argument_of_the_callers() -> None:
    assert report.enqueue("monday").args == ["monday"]
    with pytest.raises(TypeError, match=r"^report\(\) missing argument 'day'$"):
        report.enqueue()
    with pytest.raises(TypeError, match=r"^report\(\) takes 1 positional arguments \(day\), not 2$"):
        report.enqueue("context", "monday")
    with pytest.raises(TypeError, match=r"^report\(\) has no argument 'context'$"):
        report.enqueue("monday", context=1)
