"""`assert_idempotent()` gives a workflow step the results that the test supplies."""

from contextlib import suppress
from decimal import Decimal

import pytest
from django.db.models import F

from django_pgqueue import task
from django_pgqueue.testing import assert_idempotent
from testproject.shop.models import Order

pytestmark = pytest.mark.usefixtures("order")

seen = []


@task(takes_context=True)
def bill(context):
    with suppress(Exception):  # This must not hide that the results are missing.
        Order.objects.update(customer="billed", amount=F("amount") + sum(context.results))


@task(takes_context=True)
async def abill(context):
    await Order.objects.aupdate(customer="billed", amount=F("amount") + sum(await context.aresults()))


@task(takes_context=True, transactional=True)
def bill_once(context):
    context.results.clear()
    seen.append(context.results)
    Order.objects.update(amount=F("amount") + context.results[0])


@task(transactional=True)
def save(results):
    Order.objects.update(amount=sum(results))


@pytest.mark.parametrize("step", [bill, abill])
def test_step_that_reads_results_requires_them(step):
    with pytest.raises(ValueError, match=r"reads context.results.*results=\[10, 20\]"):
        assert_idempotent(step)
    with pytest.raises(AssertionError, match="amount 20.0 instead of 15.0"):
        assert_idempotent(step, results=[2, 3])
    assert assert_idempotent(step, results=[]).faults_injected


def test_every_attempt_receives_results_as_a_workflow_would_pass_them():
    assert_idempotent(bill_once, results=(Decimal("2.5"), None, (1, 2)))
    assert len(seen) > 2
    assert seen == [[Decimal("2.5"), None, [1, 2]]] * len(seen)


@pytest.mark.parametrize("results", [5, "12", {"total": 5}])
def test_single_value_in_place_of_results_is_refused(results):
    with pytest.raises(ValueError, match="results must be a list"):
        assert_idempotent(bill, results=results)


@pytest.mark.parametrize("results", [[], [1]])
def test_parameter_named_results_must_be_passed_by_position(results):
    with pytest.raises(TypeError, match="'results' of save conflicts"):
        assert_idempotent(save, results=results)
    assert assert_idempotent(save, results).faults_injected
