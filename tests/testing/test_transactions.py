"""Tests for emulating a worker's autocommit connection inside a test transaction."""

from collections.abc import Callable
from contextlib import suppress

import pytest
from django.db import DatabaseError, IntegrityError, connection, connections, transaction
from django.test import TestCase

from django_pgqueue.db.connections import bypass_current_transaction
from django_pgqueue.models import Failure
from django_pgqueue.testing import run_jobs
from django_pgqueue.testing.transactions import emulate_autocommit
from testproject.shop.models import Order
from tests.support.jobs import new_job
from tests.testing.tasks import order_numbers


def create_order(number: str) -> None:
    Order.objects.create(number=number, amount=1)


class EmulateAutocommitTests(TestCase):
    """Use emulate_autocommit() inside a TestCase transaction."""

    databases = {"default", "other"}

    @classmethod
    def setUpTestData(cls) -> None:
        create_order("before")

    def test_autocommit_can_be_emulated_temporarily_inside_test_case(self) -> None:
        before = vars(connection).copy()
        with emulate_autocommit():
            assert connection.get_autocommit() and not connection.in_atomic_block
            assert not connections["other"].in_atomic_block
            with transaction.atomic(durable=True):
                create_order("durable")
            with (
                transaction.atomic(),
                pytest.raises(RuntimeError, match="durable"),
                transaction.atomic(durable=True),
            ):
                pass
        after = vars(connection)
        assert {name: after[name] for name in before if name != "queries_log"} == {
            name: value for name, value in before.items() if name != "queries_log"
        }
        assert connection.in_atomic_block
        assert order_numbers() == ["before", "durable"]

    def test_on_commit_callbacks_run_only_when_outermost_transaction_commits(self) -> None:
        calls: list[str] = []
        transaction.on_commit(lambda: calls.append("the test's own"))
        with emulate_autocommit():
            transaction.on_commit(lambda: calls.append("immediate"))
            with transaction.atomic():
                transaction.on_commit(lambda: calls.append(f"in autocommit: {connection.get_autocommit()}"))
                with transaction.atomic():
                    transaction.on_commit(lambda: calls.append("inner"))
                assert calls == ["immediate"]
            assert calls == ["immediate", "in autocommit: True", "inner"]
            with pytest.raises(ZeroDivisionError), transaction.atomic():
                transaction.on_commit(lambda: calls.append("never"))
                _ = 1 / 0
        assert calls == ["immediate", "in autocommit: True", "inner"]

    def test_database_error_does_not_break_next_query(self) -> None:
        job = new_job()
        with emulate_autocommit():
            with pytest.raises(DatabaseError), connection.cursor() as cursor:
                cursor.execute("SELECT 1 / 0")
            with pytest.raises(IntegrityError):
                create_order("before")
            with transaction.atomic():  # caught inside the block, which the server then rolls back
                create_order("lost")
                with pytest.raises(DatabaseError), connection.cursor() as cursor:
                    cursor.execute("SELECT 1 / 0")
            assert order_numbers() == ["before"]
            with pytest.raises(IntegrityError):  # a foreign key, deferred until the commit
                Failure.objects.create(job_id=job + 1, generation=1, kind="error")
            with pytest.raises(IntegrityError), transaction.atomic():
                create_order("with a lost one")
                Failure.objects.create(job_id=job + 1, generation=1, kind="error")
            Failure.objects.create(job_id=job, generation=1, kind="error")
        assert (order_numbers(), Failure.objects.count()) == (["before"], 1)

    def test_immediate_constraint_is_checked_before_commit(self) -> None:
        with connection.cursor() as cursor:
            cursor.execute("CREATE TABLE seat (number int, UNIQUE (number) DEFERRABLE INITIALLY IMMEDIATE)")
            with emulate_autocommit():
                cursor.execute("INSERT INTO seat VALUES (1)")
                with pytest.raises(IntegrityError), transaction.atomic():
                    cursor.execute("INSERT INTO seat VALUES (1)")
                    pytest.fail("The constraint check was deferred until commit.")

    def test_emulated_autocommit_supports_manual_transaction_management(self) -> None:
        with emulate_autocommit():
            transaction.set_autocommit(False)
            create_order("rolled back")
            transaction.rollback()
            create_order("committed")
            transaction.commit()
            create_order("left open")
        assert order_numbers() == ["before", "committed"]
        with emulate_autocommit():
            transaction.atomic().__enter__()
            create_order("left open")
        assert order_numbers() == ["before", "committed"]

    def test_closed_connection_is_opened_again_and_sees_the_same_rows(self) -> None:
        with emulate_autocommit():
            connection.close()
            create_order("after")
            connections.close_all()
            with pytest.raises(transaction.TransactionManagementError), transaction.atomic():
                create_order("lost")
                connection.close()
                create_order("too late")
            assert order_numbers() == ["before", "after"]
        assert order_numbers() == ["before", "after"]

    def test_writes_can_be_exempted_from_rollback_of_emulated_transaction(self) -> None:
        for name, error in {"kept": None, "undone": ZeroDivisionError()}.items():
            with emulate_autocommit(), suppress(ZeroDivisionError), transaction.atomic():
                create_order(name)
                with bypass_current_transaction("default"), bypass_current_transaction("default"):
                    assert name in order_numbers()
                    create_order(f"apart, {name}")
                if error is not None:
                    raise error
        assert order_numbers() == ["before", "kept", "apart, kept", "apart, undone"]

    def test_broken_test_transaction_raises_transaction_management_error(self) -> None:
        with suppress(IntegrityError):
            create_order("before")
            Order.objects.create(pk=Order.objects.get(number="before").pk, number="again", amount=1)
        with pytest.raises(transaction.TransactionManagementError, match="end of the 'atomic' block"):
            run_jobs()

    def test_queryset_iterator_works_in_emulated_autocommit(self) -> None:
        with emulate_autocommit():
            assert [order.number for order in Order.objects.iterator(chunk_size=1)] == ["before"]


@pytest.mark.django_db(transaction=True)
def test_leaving_emulated_autocommit_resets_connection_outside_test_case() -> None:
    state_changes: list[Callable[[], object]] = [
        lambda: transaction.atomic().__enter__(),
        lambda: transaction.set_autocommit(False),
        connection.close,
    ]
    original = connections["default"]
    for number, change_state in enumerate(state_changes):
        with emulate_autocommit():
            create_order(str(number))
            change_state()
        assert (
            connections["default"] is original
        )  # A replacement would still be open when the test database is dropped.
        assert connection.get_autocommit() and not connection.in_atomic_block
    assert order_numbers() == ["0", "1", "2"]
