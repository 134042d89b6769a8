"""Tests for the hint that `assert_idempotent()` gives when the rows differ after a fault."""

import pytest

from django_pgqueue import task
from django_pgqueue.testing import assert_idempotent
from testproject.shop.models import Order


@task()
def replace_order(order_id: int, customer: str) -> None:
    if Order.objects.filter(pk=order_id, amount__gt=0).update(amount=0):
        Order.objects.create(number="2", customer=customer, amount=10)


@pytest.mark.parametrize("customer", ["Ada", "Ada instead of Bob"])
def test_lost_row_gets_the_write_hint_whatever_its_text(order: Order, customer: str) -> None:
    with pytest.raises(AssertionError, match="Hint: Put all writes in one"):
        assert_idempotent(replace_order, order.pk, customer, faults=["crash"])
