"""Fixtures for the fault injection tests."""

import pytest

from testproject.shop.models import Order


@pytest.fixture
def order(db: None) -> Order:
    return Order.objects.create(number="1", customer="2026-01-01", email="a@example.com", amount=10)
