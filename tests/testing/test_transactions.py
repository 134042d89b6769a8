"""A connection inside a test's transaction that behaves as a worker's does."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import pytest
from django.db import DatabaseError, IntegrityError, connection, connections, transaction
from django.test import TestCase

from django_pgqueue.db.connections import outside_transaction
from django_pgqueue.models import Failure
from django_pgqueue.testing import run_jobs
from django_pgqueue.testing.transactions import emulate_autocommit
from testproject.shop.models import Order
from tests.support.tools import new_job


def place(number: str) -> None:
    Order.objects.create(number=number, amount=1)


def orders() -> list[str]:
    return list(Order.objects.order_by("pk").values_list("number", flat=True))


class InATestCase(TestCase):
    """As most tests are."""

    databases = {"default", "other"}

    @classmethod
    def setUpTestData(cls) -> None:
        place("before")

    def test_the_block_is_in_no_transaction_and_the_test_is_in_its_own_again(self) -> None:
        before = vars(connection).copy()
        with emulate_autocommit():
            assert connection.get_autocommit() and not connection.in_atomic_block
            assert not connections["other"].in_atomic_block
            with transaction.atomic(durable=True):
                place("durable")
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
        assert orders() == ["before", "durable"]

    def test_callbacks_run_at_the_outermost_commit_and_never_after_a_rollback(self) -> None:
        said: list[str] = []
        transaction.on_commit(lambda: said.append("the test's own"))
        with emulate_autocommit():
            transaction.on_commit(lambda: said.append("at once"))
            with transaction.atomic():
                transaction.on_commit(lambda: said.append(f"in autocommit: {connection.get_autocommit()}"))
                with transaction.atomic():
                    transaction.on_commit(lambda: said.append("inner"))
                assert said == ["at once"]
            assert said == ["at once", "in autocommit: True", "inner"]
            with pytest.raises(ZeroDivisionError), transaction.atomic():
                transaction.on_commit(lambda: said.append("never"))
                _ = 1 / 0
        assert said == ["at once", "in autocommit: True", "inner"]

    def test_an_error_leaves_the_next_statement_alone(self) -> None:
        job = new_job()
        with emulate_autocommit():
            with pytest.raises(DatabaseError), connection.cursor() as cursor:
                cursor.execute("SELECT 1 / 0")
            with pytest.raises(IntegrityError):
                place("before")
            with transaction.atomic():  # caught inside the block, which the server then rolls back
                place("lost")
                with pytest.raises(DatabaseError), connection.cursor() as cursor:
                    cursor.execute("SELECT 1 / 0")
            assert orders() == ["before"]
            with pytest.raises(IntegrityError):  # a foreign key, deferred until the commit
                Failure.objects.create(job_id=job + 1, generation=1, kind="error")
            with pytest.raises(IntegrityError), transaction.atomic():
                place("with a lost one")
                Failure.objects.create(job_id=job + 1, generation=1, kind="error")
            Failure.objects.create(job_id=job, generation=1, kind="error")
        assert (orders(), Failure.objects.count()) == (["before"], 1)

    def test_constraints_are_checked_when_they_are_in_production(self) -> None:
        with connection.cursor() as cursor:
            cursor.execute("CREATE TABLE seat (number int, UNIQUE (number) DEFERRABLE INITIALLY IMMEDIATE)")
            with emulate_autocommit():
                cursor.execute("INSERT INTO seat VALUES (1)")
                with pytest.raises(IntegrityError), transaction.atomic():
                    cursor.execute("INSERT INTO seat VALUES (1)")
                    pytest.fail("it waited for the commit")

    def test_a_transaction_by_hand_and_what_is_left_open(self) -> None:
        with emulate_autocommit():
            transaction.set_autocommit(False)
            place("rolled back")
            transaction.rollback()
            place("committed")
            transaction.commit()
            place("left open")
        assert orders() == ["before", "committed"]
        with emulate_autocommit():
            transaction.atomic().__enter__()
            place("left open")
        assert orders() == ["before", "committed"]

    def test_a_closed_connection_is_opened_again_and_sees_the_same_rows(self) -> None:
        with emulate_autocommit():
            connection.close()
            place("after")
            connections.close_all()
            with pytest.raises(transaction.TransactionManagementError), transaction.atomic():
                place("lost")
                connection.close()
                place("too late")
            assert orders() == ["before", "after"]
        assert orders() == ["before", "after"]

    def test_what_is_written_apart_holds_whatever_becomes_of_the_block(self) -> None:
        for name, ending in {"kept": None, "undone": ZeroDivisionError()}.items():
            with emulate_autocommit(), suppress(ZeroDivisionError), transaction.atomic():
                place(name)
                with outside_transaction("default"), outside_transaction("default"):
                    assert name in orders()
                    place(f"apart, {name}")
                if ending is not None:
                    raise ending
        assert orders() == ["before", "kept", "apart, kept", "apart, undone"]

    def test_a_transaction_that_an_error_has_ended_is_named_as_django_does(self) -> None:
        with suppress(IntegrityError):
            place("before")
            Order.objects.create(pk=Order.objects.get(number="before").pk, number="again", amount=1)
        with pytest.raises(transaction.TransactionManagementError, match="end of the 'atomic' block"):
            run_jobs()

    def test_rows_are_read_in_parts_outside_of_a_block(self) -> None:
        with emulate_autocommit():
            assert [order.number for order in Order.objects.iterator(chunk_size=1)] == ["before"]


@pytest.mark.django_db(transaction=True)
def test_a_connection_in_no_transaction_is_the_next_ones_as_new() -> None:
    leavings: list[Callable[[], object]] = [
        lambda: transaction.atomic().__enter__(),
        lambda: transaction.set_autocommit(False),
        connection.close,
    ]
    mine = connections["default"]
    for number, leave in enumerate(leavings):
        with emulate_autocommit():
            place(str(number))
            leave()
        assert (
            connections["default"] is mine
        )  # or nobody would close it before the test's database is dropped
        assert connection.get_autocommit() and not connection.in_atomic_block
    assert orders() == ["0", "1", "2"]
