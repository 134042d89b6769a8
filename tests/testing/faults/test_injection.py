"""A point in the queue's own code is named as the task's author wrote it, not by SQL that they have never seen."""

from __future__ import annotations

from typing import Any

import pytest

from django_pgqueue.compat import Task
from django_pgqueue.testing.faults import crash, lose_lease
from testproject.shop.models import Order

from . import careful


def moments(prove: Any, task: Task, order: Order) -> list[str]:
    return [point.when for point in prove(task, order.pk, max_points=1).points]


@pytest.mark.parametrize(
    ("task", "named"),
    [
        pytest.param(careful.completes, "`with context.complete()`", id="complete"),
        pytest.param(careful.completes_in_async, "`with context.complete()`", id="async"),
        pytest.param(careful.fences_with_a_mark, "`with context.fence()`", id="fence"),
        pytest.param(careful.is_transactional, "the transactional task", id="transactional"),
    ],
)
def test_a_block_begins_and_ends(task: Task, named: str, order: Order) -> None:
    begin, end, *_ = moments(lose_lease, task, order)
    assert begin == f"when {named.replace('with ', '')} begins"
    assert end == f"before the end of {named}"


def test_once_saves_a_result(order: Order) -> None:
    begin, end, *_ = moments(crash, careful.keeps_a_number_by_once, order)
    assert (begin, end) == ("when `context.once()` saves the result", "before the end of `context.once()`")


def test_any_other_call_has_its_name(order: Order) -> None:
    assert moments(crash, careful.enqueues_the_next_under_a_key, order)[0] == "before `enqueue()`"
