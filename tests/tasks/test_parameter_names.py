"""Tests for naming a stored job's positional arguments after their parameters."""

import sys
from collections.abc import Callable
from copy import deepcopy
from functools import wraps
from typing import Any

import pytest

from django_pgqueue import task
from django_pgqueue.tasks.parameter_names import name_positional_arguments


def pass_through(func: Callable[..., None]) -> Callable[..., None]:
    @wraps(func)
    def wrapper(*args: Any, **kwargs: Any) -> None: ...

    return wrapper


@task(aliases=["former.tasks.sign_in"])
def login(user: str, password: str, remember: bool = False) -> None: ...


@task(takes_context=True)
def collect(context: Any, first: int, /, *rest: int, **options: int) -> None: ...


@task
@pass_through
def decorated(customer_id: int, note: str) -> None: ...


@pytest.mark.parametrize("path", [login.module_path, "former.tasks.sign_in"])
def test_positional_arguments_are_named_in_signature_order(path: str) -> None:
    payload = {"args": ["ada", "hunter2"], "kwargs": {"remember": True}, "delay": 5}
    original = deepcopy(payload)

    named = name_positional_arguments(path, payload)

    assert named == {
        "args": [],
        "kwargs": {"user": "ada", "password": "hunter2", "remember": True},
        "delay": 5,
    }
    assert list(named["kwargs"]) == ["user", "password", "remember"]
    assert payload == original


def test_context_is_skipped_and_variadic_arguments_stay_positional() -> None:
    payload = {"args": [1, 2, 3], "kwargs": {"code": 4}, "sensitive": [0, 2, "code"]}

    assert name_positional_arguments(collect.module_path, payload) == {
        "args": [2, 3],
        "kwargs": {"first": 1, "code": 4},
        "sensitive": ["first", 1, "code"],
    }


def test_names_are_found_behind_a_decorator() -> None:
    named = name_positional_arguments(decorated.module_path, {"args": [4, "x"]})

    assert named == {"args": [], "kwargs": {"customer_id": 4, "note": "x"}}


@pytest.mark.parametrize(
    ("path", "payload"),
    [
        (login.module_path, {"args": ["ada"], "kwargs": {}}),
        (login.module_path, {"args": ["ada", "x"], "kwargs": {"user": "bob"}}),
        (login.module_path, {"args": "ab", "kwargs": {}}),
        (login.module_path, ["ada", "x"]),
        (decorated.module_path, {"args": ["x"], "kwargs": {}}),
        (collect.module_path, {"args": [1], "kwargs": {"first": 2}}),
        ("tests.missing.task", {"args": [1], "kwargs": {}}),
        ("this.s", {"args": [1], "kwargs": {}}),
    ],
)
def test_payload_is_unchanged_if_task_is_unknown_or_call_does_not_bind(path: str, payload: Any) -> None:
    assert name_positional_arguments(path, deepcopy(payload)) == payload
    assert "this" not in sys.modules
