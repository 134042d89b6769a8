"""Helpers for tests that write orders in `fence()` and `complete()` blocks."""

import pytest

from testproject.shop.models import Order

BLOCKS = ("fence", "complete")
for_fence_and_complete = pytest.mark.parametrize("block", BLOCKS)


def create_order(number="1", using="default"):
    Order.objects.using(using).create(number=number, customer="c", email="c@example.com", amount=1)


def order_numbers(using="default"):
    return set(Order.objects.using(using).values_list("number", flat=True))
