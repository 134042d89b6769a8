"""Tasks whose annotations cannot be evaluated at run time."""

from typing import TYPE_CHECKING

import pytest

from django_pgqueue import task
from django_pgqueue.testing import assert_enqueued, assert_idempotent, run_jobs
from testproject.shop.models import Order

pytestmark = pytest.mark.compat

if TYPE_CHECKING:
    from collections.abc import Sequence


@task(unique_key="total-{customer}", transactional=True)
def total(customer: int, amounts: Sequence[int]) -> None:
    Order.objects.create(number=str(customer), amount=sum(amounts))


@pytest.mark.django_db
def test_task_runs_when_its_annotation_is_imported_only_for_type_checking() -> None:
    total.enqueue(1, [2, 3])
    assert_enqueued(total, customer=1, amounts=[2, 3])
    assert len(run_jobs().done) == 1


@pytest.mark.django_db(transaction=True)
def test_fault_injection_accepts_annotation_imported_under_type_checking() -> None:
    assert_idempotent(total, 1, [2, 3])
