"""Which values count as equal when a task repeats a call."""

from dataclasses import dataclass
from datetime import date, timedelta
from decimal import Decimal
from fractions import Fraction
from functools import cache, partial, wraps
from uuid import UUID

import pytest
from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.utils.functional import SimpleLazyObject

from django_pgqueue import task
from django_pgqueue.jobs.running.fingerprints import are_equal, take_fingerprint


@dataclass
class Address:
    city: str

    def format(self): ...


class Client:
    def send(self): ...

    @classmethod
    def create(cls): ...


@task
def send(): ...


@cache
def get_rate(): ...


def load_group(pk):
    return Group.from_db("default", ["id", "name"], [pk, "name"])


def make_cycle():
    value = []
    value += [value, value]
    return value


def decorate(function):
    return wraps(function)(lambda: function())


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({"a": 1, 2: [3]}, {2: [3], "a": 1.0}),
        ({1, 9}, {9, 1}),
        (Decimal("1.50"), Decimal("1.5")),
        (Fraction(1, 2), Fraction(2, 4)),
        (Address("Rome"), Address("Rome")),
        (load_group(1), load_group(1)),
        (load_group(1).save, load_group(1).save),
        (Client.create, Client.create),
        (sync_to_async(load_group), load_group),
        (send.enqueue, send.enqueue),
        (len, len),
        (get_rate, get_rate),
        (partial(str, 1), partial(str, 1)),
        (make_cycle(), make_cycle()),
    ],
)
def test_equal_values_have_equal_fingerprints(first, second):
    assert are_equal(first, second)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (1, "1"),
        (-1, -2),
        ([[1], 2], [1, [2]]),
        ({"a": 1, "b": 2}, {"a": 2, "b": 1}),
        (Decimal(10**40), Decimal(10**40 + 1)),
        (Fraction(1, 2), Fraction(1, 3)),
        (Address("Rome"), Address("Oslo")),
        (load_group(1), load_group(2)),
        (load_group, make_cycle),
        (load_group(1).save, load_group(1).delete),
        (partial(str, 1), partial(str, 2)),
    ],
)
def test_different_values_have_different_fingerprints(first, second):
    assert take_fingerprint(first) != take_fingerprint(second)


def test_other_objects_have_no_fingerprint_and_are_not_evaluated():
    objects = [Client(), Client().send, Group(), Group.objects.all(), SimpleLazyObject(pytest.fail)]
    for each in [*objects, lambda: None, decorate(load_group), [].append]:
        assert take_fingerprint({"argument": [each]}) is None
        assert not are_equal(each, each)


def test_method_does_not_read_its_object():
    """A loop that passes `importer.send` to `once()` would read all of the importer's rows for each row."""

    class Rows(list):
        def __iter__(self):
            pytest.fail("The rows were read.")

    assert take_fingerprint(Address(Rows()).format) is None


def test_stored_format_of_digest():
    """A retry after an upgrade must derive the same idempotency key."""
    scalars = ["é", True, 1, 1.5, None, b"x", Decimal("1.5"), UUID(int=1), date(2020, 1, 2), timedelta(1)]
    fingerprint = take_fingerprint([scalars, {"a": {1}}, load_group(1), Address("Rome")])
    assert fingerprint.hex() == "38b6f08849050d26fd479e304c621903"
