"""Tests that injection points are labelled with the API call that the task made, not its internal SQL."""

import pytest

from django_pgqueue.compat import Task
from django_pgqueue.testing.faults import assert_idempotent
from testproject.shop.models import Order

from . import idempotent


def get_point_labels(fault: str, task: Task, order: Order) -> list[str]:
    return [point.when for point in assert_idempotent(task, order.pk, faults=[fault], max_points=1).points]


@pytest.mark.parametrize(
    ("task", "label"),
    [
        pytest.param(idempotent.completes, "`with context.complete()`", id="complete"),
        pytest.param(idempotent.completes_in_async, "`with context.complete()`", id="async"),
        pytest.param(idempotent.checks_marker_inside_fence, "`with context.fence()`", id="fence"),
        pytest.param(idempotent.is_transactional, "the transactional task", id="transactional"),
    ],
)
def test_faults_can_be_injected_at_start_and_end_of_job_transaction(
    task: Task, label: str, order: Order
) -> None:
    begin, end, *_ = get_point_labels("lose_lease", task, order)
    assert begin == f"when {label.replace('with ', '')} begins"
    assert end == f"before the end of {label}"


def test_faults_can_be_injected_while_side_effect_result_is_saved(order: Order) -> None:
    begin, end, *_ = get_point_labels("crash", idempotent.stores_random_number_with_once, order)
    assert (begin, end) == ("when `context.once()` saves the result", "before the end of `context.once()`")


def test_fault_injected_before_enqueue_has_a_readable_label(order: Order) -> None:
    assert get_point_labels("crash", idempotent.enqueues_with_unique_key, order)[0] == "before `enqueue()`"
