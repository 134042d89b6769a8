"""Tests that injection points are labelled with the task's own line of code, not with the queue's SQL."""

import pytest

from django_pgqueue.compat import Task
from django_pgqueue.testing.faults import assert_idempotent
from testproject.shop.models import Order

from . import idempotent

QUERY = "a query on the queue's tables"


def get_point_labels(fault: str, task: Task, order: Order) -> list[str]:
    return [point.when for point in assert_idempotent(task, order.pk, faults=[fault], max_points=1).points]


@pytest.mark.parametrize(
    ("task", "label"),
    [
        pytest.param(idempotent.completes, " in `with context.complete():`", id="complete"),
        pytest.param(idempotent.completes_in_async, " in `with context.complete():`", id="async"),
        pytest.param(idempotent.checks_marker_inside_fence, " in `with context.fence():`", id="fence"),
        pytest.param(idempotent.is_transactional, "", id="transactional"),
    ],
)
def test_faults_can_be_injected_at_start_and_end_of_job_transaction(
    task: Task, label: str, order: Order
) -> None:
    begin, end, *_ = get_point_labels("lose_lease", task, order)
    assert (begin, end) == (f"before {QUERY}{label}", f"before the commit{label}")


def test_faults_can_be_injected_while_side_effect_result_is_saved(order: Order) -> None:
    begin, end, *_ = get_point_labels("crash", idempotent.stores_random_number_with_once, order)
    line = 'number = context.once("number", lambda: str(uuid.uuid4().int % 10**9))'
    assert (begin, end) == (f"before {QUERY} in `{line}`", f"before the commit in `{line}`")


def test_fault_injected_before_enqueue_has_a_readable_label(order: Order) -> None:
    label, *_ = get_point_labels("crash", idempotent.enqueues_with_unique_key, order)
    line = 'does_nothing.using(unique_key=f"next-{order_id}").enqueue(order_id)'
    assert label == f"before {QUERY} in `{line}`"
