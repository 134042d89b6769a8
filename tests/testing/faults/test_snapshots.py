"""What a test's own function returns counts beside the rows, and what lies outside the database has its own cure."""

from __future__ import annotations

import pytest
from django.core import mail

from django_pgqueue.compat import Task
from django_pgqueue.testing.faults import assert_idempotent, crash
from testproject.shop.models import Order, Receipt

from . import careful, elsewhere


def test_rows_count_also_with_a_function_of_the_tests_own(order: Order) -> None:
    task, observe = elsewhere.sends_with_the_key_and_writes_two_rows, elsewhere.newly_received
    with pytest.raises(AssertionError, match="shop_rendering, unexpected") as found:
        crash(task, order.pk, observe=observe)
    assert "outside the database" not in str(found.value)
    crash(task, order.pk, observe=observe, rows=False)


@pytest.mark.parametrize("task", [elsewhere.mails_inside_its_block, elsewhere.mails_once])
def test_a_second_mail_is_told_another_cure_than_a_block(task: Task, order: Order) -> None:
    with pytest.raises(AssertionError) as found:
        assert_idempotent(task, order.pk, observe=lambda: len(mail.outbox))
    *_, shown, cure = str(found.value).splitlines()
    assert shown == "Compared with a run without faults, `observe` returned 2 instead of 1."
    assert cure.startswith("Hint: An effect outside the database")
    assert "context.idempotency_key" in cure
    assert "context.complete()" not in cure


def test_mails_with_the_key_are_one_and_none_is_left(order: Order) -> None:
    mail.EmailMessage("Before", to=["a@example.com"]).send()
    assert_idempotent(
        elsewhere.mails_inside_its_block,
        order.pk,
        observe=lambda: {message.extra_headers.get("X-Key") for message in mail.outbox},
    )
    assert [message.subject for message in mail.outbox] == ["Before"]


def test_rows_of_a_function_have_the_cure_of_rows(order: Order) -> None:
    with pytest.raises(AssertionError, match=r"Hint: Put all writes in one `with context.complete\(\):`"):
        crash(
            elsewhere.sends_with_the_key_and_writes_two_rows,
            order.pk,
            observe=order.renderings.count,
            rows=False,
        )


def test_a_function_that_shows_nothing_or_forgets_nothing_is_refused(order: Order) -> None:
    with pytest.raises(AssertionError, match=r"`observe` returned 1 both before and after"):
        assert_idempotent(careful.completes, order.pk, observe=Order.objects.count)
    with pytest.raises(AssertionError, match="must reset its state on each call"):
        assert_idempotent(elsewhere.sends_with_the_key, order.pk, observe=lambda: elsewhere.received)
    elsewhere.received.clear()
    with pytest.raises(ValueError, match="rows=False requires observe="):
        assert_idempotent(careful.completes, order.pk, rows=False)


def test_a_query_inside_what_is_returned_is_read_at_once(order: Order) -> None:
    crash(
        elsewhere.sends_with_the_key,
        order.pk,
        observe=lambda: (elsewhere.newly_received(), Receipt.objects.values_list("order")),
        rows=False,
    )
