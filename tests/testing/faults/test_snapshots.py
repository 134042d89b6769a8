"""Tests for the `observe` and `rows` arguments of the fault injection helpers."""

import pytest
from django.core import mail

from django_pgqueue.compat import Task
from django_pgqueue.testing.faults import assert_idempotent
from testproject.shop.models import Order, Receipt

from . import external_effects, idempotent


def test_database_rows_are_still_compared_when_observe_callback_is_given(order: Order) -> None:
    task, observe = (
        external_effects.sends_with_the_key_and_writes_two_rows,
        external_effects.pop_received_keys,
    )
    with pytest.raises(AssertionError, match="shop_rendering, unexpected") as excinfo:
        assert_idempotent(task, order.pk, observe=observe, faults=["crash"])
    assert "outside the database" not in str(excinfo.value)
    assert_idempotent(task, order.pk, observe=observe, rows=False, faults=["crash"])


@pytest.mark.parametrize("task", [external_effects.sends_email_inside_complete, external_effects.mails_once])
def test_duplicate_email_hint_suggests_idempotency_key(task: Task, order: Order) -> None:
    with pytest.raises(AssertionError) as excinfo:
        assert_idempotent(task, order.pk, observe=lambda: len(mail.outbox))
    *_, difference, hint = str(excinfo.value).splitlines()
    assert difference == "Compared with a run without faults, `observe` returned 2 instead of 1."
    assert hint.startswith("Hint: An effect outside the database")
    assert "context.idempotency_key" in hint
    assert "context.complete()" not in hint


def test_assert_idempotent_restores_the_mail_outbox(order: Order) -> None:
    mail.EmailMessage("Before", to=["a@example.com"]).send()
    assert_idempotent(
        external_effects.sends_email_inside_complete,
        order.pk,
        observe=lambda: {message.extra_headers.get("X-Key") for message in mail.outbox},
        outbox=False,
    )
    assert [message.subject for message in mail.outbox] == ["Before"]


def test_duplicate_rows_error_suggests_using_a_single_transaction(order: Order) -> None:
    with pytest.raises(AssertionError, match=r"Hint: Put all writes in one `with context.complete\(\):`"):
        assert_idempotent(
            external_effects.sends_with_the_key_and_writes_two_rows,
            order.pk,
            observe=order.renderings.count,
            rows=False,
            faults=["crash"],
        )


def test_unusable_or_missing_observe_callback_raises(order: Order) -> None:
    with pytest.raises(AssertionError, match=r"`observe` returned 1 both before and after"):
        assert_idempotent(idempotent.completes, order.pk, observe=Order.objects.count)
    with pytest.raises(AssertionError, match="must reset its state on each call"):
        assert_idempotent(
            external_effects.sends_with_the_key, order.pk, observe=lambda: external_effects.received
        )
    external_effects.received.clear()
    with pytest.raises(ValueError, match="rows=False requires observe="):
        assert_idempotent(idempotent.completes, order.pk, rows=False)


def test_querysets_in_custom_snapshot_are_evaluated_immediately(order: Order) -> None:
    assert_idempotent(
        external_effects.sends_with_the_key,
        order.pk,
        observe=lambda: (external_effects.pop_received_keys(), Receipt.objects.values_list("order")),
        rows=False,
        faults=["crash"],
    )
