"""Which values count as equal when a task repeats a call."""

import weakref
from dataclasses import dataclass
from datetime import date, timedelta
from decimal import Decimal
from fractions import Fraction
from functools import partial
from uuid import UUID

import pytest
from django.contrib.auth.models import Group
from django.utils.functional import SimpleLazyObject

from django_pgqueue.jobs.running.fingerprints import take_fingerprint


@dataclass
class Address:
    city: str


class Client:
    def send(self): ...

    def close(self): ...


def load_group(pk):
    return Group.from_db("default", ["id", "name"], [pk, "name"])


def make_cycle():
    value = []
    value += [value, value]
    return value


CLIENT = Client()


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
        (CLIENT.send, CLIENT.send),
        (partial(str, 1), partial(str, 1)),
        (make_cycle(), make_cycle()),
    ],
)
def test_equal_values_have_equal_fingerprints(first, second):
    assert take_fingerprint(first) == take_fingerprint(second)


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
        (Group(), Group()),
        (CLIENT.send, CLIENT.close),
        (CLIENT.send, Client().send),
        (partial(str, 1), partial(str, 2)),
    ],
)
def test_different_values_have_different_fingerprints(first, second):
    assert take_fingerprint(first) != take_fingerprint(second)


def test_fingerprint_neither_keeps_nor_evaluates_objects():
    client = Client()
    reference = weakref.ref(client)
    fingerprint = take_fingerprint([client.send, client, SimpleLazyObject(pytest.fail)])
    del client
    assert reference() is None
    assert fingerprint.objects


def test_stored_format_of_digest():
    """A retry after an upgrade must derive the same idempotency key."""
    scalars = ["é", True, 1, 1.5, None, b"x", Decimal("1.5"), UUID(int=1), date(2020, 1, 2), timedelta(1)]
    fingerprint = take_fingerprint([scalars, {"a": {1}}, load_group(1), Address("Rome")])
    assert (fingerprint.digest.hex(), fingerprint.objects) == ("38b6f08849050d26fd479e304c621903", [])
