"""Careless tasks are found out and careful ones are not, in three lines of a project's own test."""

from __future__ import annotations

from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.db import connection
from django.test import TestCase, TransactionTestCase

from django_pgqueue.compat import Task, is_task
from django_pgqueue.models import Job
from django_pgqueue.testing.faults import assert_idempotent, crash, lose_lease, run_twice, runs
from testproject.shop.models import Order, Receipt
from testproject.shop.tasks import send_receipt

from . import careful, careless, elsewhere

# Not among the mistakes: the next step of a chain, and what cannot be proven.
OTHERS = ("does_nothing", "creates_under_a_lock", "notes_once")


def new_order() -> Order:
    return Order.objects.create(number="1", customer="2026-01-01", email="a@example.com", amount=10)


def tasks_of(module: ModuleType) -> list[Any]:
    found = (value for value in vars(module).values() if is_task(value))
    own = (task for task in found if task.module_path.startswith(module.__name__))
    return [pytest.param(task, id=task.name) for task in own if task.name not in OTHERS]


def test_there_are_enough_mistakes_and_cures() -> None:
    assert len(tasks_of(careless)) >= 20
    assert len(tasks_of(careful)) >= 20


@pytest.mark.parametrize("task", tasks_of(careful))
def test_a_careful_task_has_one_effect(task: Task, order: Order) -> None:
    report = assert_idempotent(task, order.pk)
    assert report.faults_injected >= 3


def test_headers_and_a_key_that_the_test_has_taken_already(order: Order) -> None:
    careful.is_limited_and_enqueues_its_next.enqueue(order.pk)
    assert_idempotent(careful.is_limited_and_enqueues_its_next, order.pk)
    assert_idempotent(careful.enqueues_unique_work.using(headers={"tenant": 42}), order.pk)
    assert Job.objects.get().unique_key == str(order.pk)


@pytest.mark.parametrize("task", tasks_of(careless))
def test_a_careless_task_is_found_out(task: Task, order: Order) -> None:
    with pytest.raises(AssertionError) as found:
        assert_idempotent(task, order.pk)
    said = str(found.value)
    assert said.startswith(f"{task.module_path} ")
    assert "\nAt faults/careless.py:" in said
    assert "\nHint: " in said


@pytest.mark.parametrize(
    ("prove", "task"),
    [
        pytest.param(lose_lease, careless.deletes_and_creates, id="lose_lease"),
        pytest.param(run_twice, careless.looks_and_creates_in_a_block, id="run_twice"),
        pytest.param(crash, careless.writes_after_the_commit, id="crash"),
    ],
)
def test_a_fault_can_strike_alone(prove: Any, task: Task, order: Order) -> None:
    with pytest.raises(AssertionError, match=f"after the fault '{prove.__name__}'"):
        prove(task, order.pk)


def test_what_one_fault_cannot_show_another_does(order: Order) -> None:
    assert crash(careless.looks_before_it_creates, order.pk).faults_injected == 2
    assert lose_lease(careless.writes_after_the_commit, order.pk).faults_injected == 1


def test_the_message_names_fault_line_statement_and_difference(order: Order) -> None:
    with pytest.raises(AssertionError) as found:
        crash(careless.counts, order.pk)
    line = careless.counts.func.__code__.co_firstlineno + 2
    title, where, _, shown, cure = str(found.value).splitlines()
    assert title == f"{careless.__name__}.counts has a different effect after the fault 'crash'."
    assert where.startswith(f"At faults/careless.py:{line}, before the outcome is saved: the worker crashed")
    assert shown == f"shop_order {order.pk}: amount 12.0 instead of 11.0"
    assert "context.complete()" in cure


def test_a_job_that_can_never_end_is_no_success(order: Order) -> None:
    with pytest.raises(
        AssertionError, match="(?s)no longer succeeds.*Each later attempt fails: IntegrityError"
    ):
        crash(careless.stumbles_over_its_own_row, order.pk)


def test_a_part_of_a_points_name_chooses_where_to_strike(order: Order) -> None:
    report = assert_idempotent(careful.updates_or_creates, order.pk, at="INSERT INTO")
    assert report.points_tested == 1 < len(report.points)
    with pytest.raises(
        ValueError, match="no suitable point matches at='shop_invoice'. Injection points:\nfaults/careful.py"
    ):
        assert_idempotent(careful.updates_or_creates, order.pk, at="shop_invoice")


def test_a_long_task_is_struck_at_points_evenly_spread(order: Order) -> None:
    report = crash(careful.writes_the_same_many_times, order.pk, max_points=3)
    assert len(report.points) == 6
    assert str(report) == "Effect unchanged after 3 faults at 3 of 6 points"


def test_nothing_is_left_of_a_proof(order: Order) -> None:
    assert_idempotent(careful.completes, order.pk)
    with pytest.raises(AssertionError):
        assert_idempotent(careless.creates, order.pk)
    assert not order.renderings.exists()
    assert not Job.objects.exists()


def test_the_tests_own_function_says_what_counts(order: Order, settings: Any, tmp_path: Path) -> None:
    settings.SHOP_FILES = tmp_path
    with pytest.raises(
        AssertionError, match="shop_rendering, unexpected"
    ):  # one for each attempt, on purpose
        assert_idempotent(send_receipt, order.pk)
    crash(send_receipt, order.pk, observe=lambda: Receipt.objects.values_list("order", "pdf"), rows=False)


def test_an_effect_elsewhere_is_shown_by_its_keys(order: Order) -> None:
    observe = elsewhere.newly_received
    assert_idempotent(elsewhere.sends_with_the_key, order.pk, observe=observe)
    with pytest.raises(
        AssertionError, match="a different effect on each run.*(?s:.*)context.idempotency_key"
    ):
        assert_idempotent(elsewhere.sends_with_a_new_key, order.pk, observe=observe)
    with pytest.raises(
        AssertionError,
        match=r"(?s)fault 'crash'.*after the end of `with .*\[\] instead of \['",
    ):
        assert_idempotent(elsewhere.notes_before_it_sends, order.pk, observe=observe)


def test_misuse_is_named(order: Order) -> None:
    with pytest.raises(TypeError, match="Is @task missing"):
        assert_idempotent(careless.note, order.pk)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="must list one or more of 'lose_lease', 'run_twice', 'crash'"):
        assert_idempotent(careful.completes, order.pk, faults="crash")
    with pytest.raises(ValueError, match="max_points=0"):
        assert_idempotent(careful.completes, order.pk, max_points=0)
    with pytest.raises(AssertionError, match="does not succeed, even without faults: TypeError"):
        assert_idempotent(careful.completes)
    with pytest.raises(AssertionError, match="made no database changes"):
        assert_idempotent(careless.does_nothing, order.pk)


class InATestCase(TestCase):
    """The helper works in a test's transaction, and leaves it as it was."""

    def test_a_task_is_proven(self) -> None:
        order = new_order()
        assert_idempotent(careful.gets_or_creates, order.pk)
        with self.assertRaises(AssertionError):
            assert_idempotent(careless.creates, order.pk)
        self.assertEqual(Order.objects.get(), order)

    async def test_a_task_is_proven_in_an_async_test(self) -> None:
        order = await sync_to_async(new_order)()
        for task in (careful.completes, careful.completes_in_async):
            await sync_to_async(assert_idempotent)(task, order.pk)


class InATransactionTestCase(TransactionTestCase):
    """The helper works where the test commits, and commits nothing."""

    def test_a_task_is_proven(self) -> None:
        order = new_order()
        assert_idempotent(careful.gets_or_creates, order.pk)
        with self.assertRaises(AssertionError):
            assert_idempotent(careless.creates, order.pk)
        self.assertFalse(connection.in_atomic_block)
        self.assertEqual(Order.objects.get(), order)
        self.assertFalse(Job.objects.exists())


def test_a_lock_of_the_process_is_named(order: Order, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runs, "STALL_TIMEOUT_SECONDS", 0.5)
    with pytest.raises(RuntimeError, match="an in-process lock held by the first run"):
        lose_lease(careless.creates_under_a_lock, order.pk)
