"""Tests that assert_idempotent() passes for idempotent tasks and fails for the others."""

from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from asgiref.sync import sync_to_async
from django.db import connection
from django.test import TestCase, TransactionTestCase

from django_pgqueue.compat import Task, is_task
from django_pgqueue.models import Job
from django_pgqueue.testing.faults import assert_idempotent, runs
from testproject.shop.models import Order, Receipt
from testproject.shop.tasks import send_receipt

from . import external_effects, idempotent, non_idempotent

# Follow-up tasks, and a task whose in-process lock prevents fault injection.
EXCLUDED_TASKS = ("does_nothing", "creates_under_a_lock", "unique_follow_up")


def new_order() -> Order:
    return Order.objects.create(number="1", customer="2026-01-01", email="a@example.com", amount=10)


def get_task_params(module: ModuleType) -> list[Any]:
    tasks = (value for value in vars(module).values() if is_task(value))
    own = (task for task in tasks if task.module_path.startswith(module.__name__))
    return [pytest.param(task, id=task.name) for task in own if task.name not in EXCLUDED_TASKS]


def test_enough_idempotent_and_non_idempotent_sample_tasks_are_found() -> None:
    assert len(get_task_params(non_idempotent)) >= 20
    assert len(get_task_params(idempotent)) >= 20


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("task", get_task_params(idempotent))
def test_idempotent_task_passes(task: Task, order: Order) -> None:
    report = assert_idempotent(task, order.pk)
    assert report.faults_injected >= 3


def test_assert_idempotent_works_for_tasks_with_unique_keys(order: Order) -> None:
    idempotent.reenqueues_itself_with_limit.enqueue(order.pk)
    assert_idempotent(idempotent.reenqueues_itself_with_limit, order.pk)
    assert_idempotent(idempotent.enqueues_unique_work.using(headers={"tenant": 42}), order.pk)
    assert Job.objects.get().unique_key == str(order.pk)


@pytest.mark.nightly_variants
@pytest.mark.parametrize("task", get_task_params(non_idempotent))
def test_non_idempotent_task_fails_with_location_and_hint(task: Task, order: Order) -> None:
    with pytest.raises(AssertionError) as excinfo:
        assert_idempotent(task, order.pk)
    message = str(excinfo.value)
    assert message.startswith(f"{task.module_path} ")
    assert "\nAt faults/non_idempotent.py:" in message
    assert "\nHint: " in message


@pytest.mark.parametrize(
    ("fault", "task"),
    [
        pytest.param("lose_lease", non_idempotent.deletes_and_creates, id="lose_lease"),
        pytest.param("run_twice", non_idempotent.checks_then_creates_in_atomic, id="run_twice"),
        pytest.param("crash", non_idempotent.writes_after_the_commit, id="crash"),
    ],
)
def test_each_fault_can_be_injected_separately(fault: str, task: Task, order: Order) -> None:
    with pytest.raises(AssertionError, match=f"after the fault '{fault}'"):
        assert_idempotent(task, order.pk, faults=[fault])


def test_non_idempotent_task_can_pass_if_only_one_kind_of_fault_is_injected(order: Order) -> None:
    report = assert_idempotent(non_idempotent.checks_existence_then_creates, order.pk, faults=["crash"])
    assert report.faults_injected == 2
    report = assert_idempotent(non_idempotent.writes_after_the_commit, order.pk, faults=["lose_lease"])
    assert report.faults_injected == 1


def test_assertion_message_shows_where_fault_was_injected_and_what_changed(order: Order) -> None:
    with pytest.raises(AssertionError) as excinfo:
        assert_idempotent(non_idempotent.counts, order.pk, faults=["crash"])
    line = non_idempotent.counts.func.__code__.co_firstlineno + 2
    title, where, _, difference, hint = str(excinfo.value).splitlines()
    assert title == f"{non_idempotent.__name__}.counts has a different effect after the fault 'crash'."
    assert where.startswith(
        f"At faults/non_idempotent.py:{line}, before the outcome is saved: the worker crashed"
    )
    assert difference == f"shop_order {order.pk}: amount 12.0 instead of 11.0"
    assert "context.complete()" in hint


def test_task_that_always_fails_after_crash_is_reported(order: Order) -> None:
    with pytest.raises(
        AssertionError, match="(?s)no longer succeeds.*Each later attempt fails: IntegrityError"
    ):
        assert_idempotent(non_idempotent.violates_unique_constraint_on_retry, order.pk, faults=["crash"])


def test_fault_injection_can_be_restricted_to_matching_statements(order: Order) -> None:
    report = assert_idempotent(idempotent.updates_or_creates, order.pk, at="INSERT INTO")
    assert report.points_tested == 1 < len(report.points)
    with pytest.raises(
        ValueError,
        match="no suitable point matches at='shop_invoice'. Injection points:\nfaults/idempotent.py",
    ):
        assert_idempotent(idempotent.updates_or_creates, order.pk, at="shop_invoice")


def test_number_of_fault_injection_points_can_be_limited(order: Order) -> None:
    report = assert_idempotent(idempotent.updates_row_repeatedly, order.pk, max_points=3, faults=["crash"])
    assert len(report.points) == 6
    assert str(report) == "Effect unchanged after 3 faults at 3 of 6 points"


def test_assert_idempotent_leaves_no_rows(order: Order) -> None:
    assert_idempotent(idempotent.completes, order.pk)
    with pytest.raises(AssertionError):
        assert_idempotent(non_idempotent.creates, order.pk)
    assert not order.renderings.exists()
    assert not Job.objects.exists()


@pytest.mark.slow
def test_comparison_of_database_rows_can_be_disabled(order: Order, settings: Any, tmp_path: Path) -> None:
    settings.SHOP_FILES = tmp_path
    with pytest.raises(
        AssertionError, match="shop_rendering, unexpected"
    ):  # one for each attempt, on purpose
        assert_idempotent(send_receipt, order.pk)
    assert_idempotent(
        send_receipt,
        order.pk,
        observe=lambda: Receipt.objects.values_list("order", "pdf"),
        rows=False,
        faults=["crash"],
    )


def test_external_side_effects_are_compared_by_idempotency_key(order: Order) -> None:
    observe = external_effects.pop_received_keys
    assert_idempotent(external_effects.sends_with_the_key, order.pk, observe=observe)
    with pytest.raises(
        AssertionError, match="a different effect on each run.*(?s:.*)context.idempotency_key"
    ):
        assert_idempotent(external_effects.sends_with_a_new_key, order.pk, observe=observe)
    with pytest.raises(
        AssertionError,
        match=r"(?s)fault 'crash'.*after the commit in `with .*\[\] instead of \['",
    ):
        assert_idempotent(external_effects.completes_before_sending, order.pk, observe=observe)


def test_incorrect_use_of_assert_idempotent_raises(order: Order) -> None:
    with pytest.raises(TypeError, match="Is @task missing"):
        assert_idempotent(non_idempotent.create_rendering, order.pk)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="must list one or more of 'lose_lease', 'run_twice', 'crash'"):
        assert_idempotent(idempotent.completes, order.pk, faults="crash")
    with pytest.raises(ValueError, match="max_points=0"):
        assert_idempotent(idempotent.completes, order.pk, max_points=0)
    with pytest.raises(AssertionError, match="does not succeed, even without faults: TypeError"):
        assert_idempotent(idempotent.completes)
    with pytest.raises(AssertionError, match="made no database changes"):
        assert_idempotent(non_idempotent.does_nothing, order.pk)


class IdempotencyInTestCaseTests(TestCase):
    """assert_idempotent() works inside a test transaction and leaves its data unchanged."""

    def test_assert_idempotent_preserves_test_data(self) -> None:
        order = new_order()
        assert_idempotent(idempotent.gets_or_creates, order.pk)
        with self.assertRaises(AssertionError):
            assert_idempotent(non_idempotent.creates, order.pk)
        self.assertEqual(Order.objects.get(), order)

    async def test_assert_idempotent_works_in_async_test(self) -> None:
        order = await sync_to_async(new_order)()
        for task in (idempotent.completes, idempotent.completes_in_async):
            await sync_to_async(assert_idempotent)(task, order.pk)


class IdempotencyInTransactionTestCaseTests(TransactionTestCase):
    """assert_idempotent() works in autocommit mode and commits nothing."""

    def test_assert_idempotent_commits_nothing(self) -> None:
        order = new_order()
        assert_idempotent(idempotent.gets_or_creates, order.pk)
        with self.assertRaises(AssertionError):
            assert_idempotent(non_idempotent.creates, order.pk)
        self.assertFalse(connection.in_atomic_block)
        self.assertEqual(Order.objects.get(), order)
        self.assertFalse(Job.objects.exists())


def test_deadlock_on_in_process_lock_is_reported(order: Order, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runs, "STALL_TIMEOUT_SECONDS", 0.5)
    with pytest.raises(RuntimeError, match="an in-process lock held by the first run"):
        assert_idempotent(non_idempotent.creates_under_a_lock, order.pk, faults=["lose_lease"])
