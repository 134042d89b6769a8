"""Tests that the backend accepts the same arguments and return values as Django's ImmediateBackend."""

import array
import asyncio
import collections
import datetime
import decimal
import enum
import json
import pathlib
import types
import uuid
from collections.abc import Callable
from typing import Any

import django.tasks
import pytest
from asgiref.sync import sync_to_async
from django.core.management import call_command
from django.db import connections, models, transaction
from django.tasks import TaskResultStatus
from django.utils.safestring import SafeString
from django.utils.translation import gettext_lazy

from django_pgqueue.exceptions import InvalidPayload
from django_pgqueue.models import Job
from testproject.shop.models import Order

pytestmark = pytest.mark.compat

PGQUEUE_BACKEND = "django_pgqueue.backend.PgQueueBackend"
IMMEDIATE = "django.tasks.backends.immediate.ImmediateBackend"
task = django.tasks.task  # django_pgqueue.task accepts more types than Django does.
NUL = chr(0)
Point = collections.namedtuple("Point", "x y")


class Size(models.TextChoices):
    LARGE = "large"


class Colour(enum.Enum):
    RED = "red"


# Factories, because generators can be consumed only once.
VALUES: dict[str, Callable[[], Any]] = {
    "None": lambda: None,
    "a boolean": lambda: True,
    "a large int": lambda: 2**70,
    "a float": lambda: 1.5,
    "a large float": lambda: 1e23,
    "a text": lambda: "é 🙂 …",
    "a safe text": lambda: SafeString("<b>"),
    "a list": lambda: [1, [2, []]],
    "a dict": lambda: {"a": {"b": [None]}},
    "a tuple": lambda: (1, (2, 3)),
    "a named tuple": lambda: Point(1, 2),
    "bytes": lambda: "é".encode(),
    "a bytearray": lambda: bytearray(b"ab"),
    "a memoryview": lambda: memoryview(b"ab"),
    "an array": lambda: array.array("i", [1, 2]),
    "a range": lambda: range(3),
    "a deque": lambda: collections.deque([1, 2]),
    "a UserList": lambda: collections.UserList([1]),
    "a mapping proxy": lambda: types.MappingProxyType({"a": (1,)}),
    "a Counter": lambda: collections.Counter("aab"),
    "a UserDict": lambda: collections.UserDict(a=1),
    "a choice": lambda: Size.LARGE,
    "an int's enum": lambda: enum.IntEnum("Level", "LOW").LOW,
    "an int as a key": lambda: {1: {2: "two"}},
    "other keys": lambda: {None: 0, True: 1, 1.5: 2, b"k": 3, Size.LARGE: 4},
    "a UUID": lambda: uuid.UUID(int=1),
    "a Decimal": lambda: decimal.Decimal("1.10"),
    "a date": lambda: datetime.date(2026, 1, 1),
    "a datetime": lambda: datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC),
    "a timedelta": lambda: datetime.timedelta(1),
    "a set": lambda: {1, 2},
    "a generator": lambda: (number for number in (1, 2)),
    "the items of a dict": lambda: {"a": 1}.items(),
    "a function": lambda: print,
    "an enum": lambda: Colour.RED,
    "a complex number": lambda: 1j,
    "a lazy text": lambda: gettext_lazy("Yes"),
    "a path": lambda: pathlib.Path("/"),
    "a model's instance": lambda: Order(pk=1),
    "a queryset": lambda: Order.objects.all(),
    "bytes that are no text": lambda: b"\xff",
    "a UUID as a key": lambda: {uuid.UUID(int=1): 1},
    "something deep inside": lambda: {"a": [{"b": (1, {2})}]},
}


@task
def accept_anything(*args: Any, **kwargs: Any) -> None:
    """Accept any arguments and do nothing."""


@task
def return_sample(name: str) -> Any:
    return VALUES[name]()


@pytest.fixture(autouse=True)
def both_backends(settings: Any) -> None:
    settings.TASKS = {"default": {"BACKEND": PGQUEUE_BACKEND}, "now": {"BACKEND": IMMEDIATE}}


def try_enqueue(backend: str, name: str) -> Any:
    """Enqueue the named sample value, and return the normalized arguments or the exception raised."""
    try:
        result = accept_anything.using(backend=backend).enqueue(VALUES[name](), key=VALUES[name]())
    except (TypeError, ValueError) as error:
        return error
    return json.loads(json.dumps([result.args, result.kwargs]))


@pytest.mark.slow
@pytest.mark.django_db
@pytest.mark.parametrize("name", VALUES)
def test_argument_validation_matches_immediate_backend(name: str) -> None:
    """An error starts with Django's message, followed by the location of the invalid value."""
    expected, actual = try_enqueue("now", name), try_enqueue("default", name)
    if not isinstance(expected, Exception):
        assert actual == expected
        job = Job.objects.get()
        assert [job.payload["args"], job.payload["kwargs"]] == expected
        assert accept_anything.get_result(str(job.pk)).args == expected[0]
        return
    assert isinstance(actual, type(expected))
    assert str(actual).startswith(f"{expected}: args[0]")
    assert not Job.objects.exists()


@pytest.mark.parametrize("backend", ["now", "default"])
def test_tuple_as_a_key_raises_type_error(backend: str) -> None:
    with pytest.raises(TypeError):
        accept_anything.using(backend=backend).enqueue({(1, 2): 3})


@pytest.mark.django_db(transaction=True)
def test_return_value_validation_matches_immediate_backend() -> None:
    results = {name: return_sample.enqueue(name) for name in VALUES}
    call_command("runworker", "--batch", verbosity=0)
    for name, result in results.items():
        expected = return_sample.using(backend="now").enqueue(name)
        result.refresh()
        attempts = Job.objects.get(pk=result.id).attempts
        assert (name, result.status, attempts) == (name, expected.status, 1)
        if expected.status == TaskResultStatus.SUCCESSFUL:
            assert result.return_value == json.loads(json.dumps(expected.return_value))
            continue
        (error,), (expected_error,) = result.errors, expected.errors
        assert issubclass(error.exception_class, expected_error.exception_class)
        assert (
            error.exception_class is expected_error.exception_class
            or expected_error.exception_class is ValueError
        )
        assert expected_error.traceback.splitlines()[-1].partition(": ")[2] in error.traceback


@pytest.mark.django_db
@pytest.mark.parametrize(
    "value",
    [NUL, {NUL: 1}, "\ud800", float("nan"), float("inf"), 10**5000],
    ids=lambda value: ascii(type(value)),
)
def test_values_that_postgresql_cannot_store_raise_invalid_payload(value: Any) -> None:
    assert accept_anything.using(backend="now").enqueue(value).status == TaskResultStatus.SUCCESSFUL
    with pytest.raises(InvalidPayload, match=r"args\[0\]|the arguments"):
        accept_anything.enqueue(value)


# Typical application code


@task
def delete_files(paths: list[str], *, order_id: int) -> list[Any]:
    return [paths, order_id]


@pytest.mark.django_db(transaction=True)
def test_tuple_enqueued_on_commit_arrives_as_list() -> None:
    order = Order.objects.create(number="1", amount=1)
    found: list[Any] = []

    def after() -> None:
        found.append(delete_files.enqueue(("a.pdf", "b.pdf"), order_id=order.pk))

    with transaction.atomic():
        order_id = order.pk
        transaction.on_commit(after)
        assert not Job.objects.exists()
    call_command("runworker", "--batch", verbosity=0)
    (result,) = found
    result.refresh()
    assert result.return_value == [["a.pdf", "b.pdf"], order_id]


@pytest.mark.django_db(transaction=True)
def test_aenqueue_normalizes_and_validates_arguments() -> None:
    async def view() -> Any:
        try:
            with pytest.raises(TypeError, match="^Unsupported type: <class 'uuid.UUID'>"):
                await accept_anything.aenqueue(uuid.UUID(int=1))
            return await accept_anything.aenqueue((1, 2), key=b"text")
        finally:
            await sync_to_async(connections.close_all)()

    result = asyncio.run(view())
    assert (result.args, result.kwargs) == ([[1, 2]], {"key": "text"})
    assert accept_anything.get_result(result.id) == result
