"""Tests for the comparison of `mail.outbox` in the fault assertions."""

from typing import Any
from uuid import uuid4

import pytest
from django.core import mail
from django.db import transaction
from django.test import override_settings

from django_pgqueue import task
from django_pgqueue.testing import assert_idempotent
from testproject.shop.models import Order
from tests.mail.backends import LOCMEM, build_email_settings

pytestmark = pytest.mark.django_db


def send(subject: str = "Receipt") -> None:
    mail.send_mail(subject, f"Token {uuid4()}", None, ["ada@example.com"])


@task
def sends_every_time() -> None:
    Order.objects.update(amount=1)
    send()


@task
def sends_on_every_commit() -> None:
    with transaction.atomic():
        Order.objects.update(amount=1)
        transaction.on_commit(send)


@task
def only_sends() -> None:
    send()


@task
def marks_then_sends() -> None:
    if Order.objects.exclude(amount=1).update(amount=1):
        send(f"Receipt {uuid4()}")


@task(takes_context=True)
def sends_after_completion(context: Any) -> None:
    with context.complete():
        transaction.on_commit(send)


@pytest.mark.parametrize(
    "options", [{}, {"faults": ["crash"]}, {"faults": ["lose_lease"]}, {"faults": ["run_twice"]}]
)
@pytest.mark.parametrize("sender", [sends_every_time, sends_on_every_commit, only_sends])
def test_duplicate_email_fails(order: Order, options: Any, sender: Any) -> None:
    send("Earlier")
    with pytest.raises(AssertionError) as error:
        assert_idempotent(sender, **options)
    *_, count, email, hint = str(error.value).splitlines()
    assert count == "Compared with a run without faults, 2 email(s) sent instead of 1"
    assert email == "mail.outbox, unexpected: subject='Receipt', to='ada@example.com'"
    assert "outbox=False" in hint
    assert [message.subject for message in mail.outbox] == ["Earlier"]


@pytest.mark.parametrize("sender", [marks_then_sends, sends_after_completion])
def test_guarded_email_passes(order: Order, sender: Any) -> None:
    assert_idempotent(sender)


def test_injected_faults_are_not_logged(order: Order, caplog: pytest.LogCaptureFixture) -> None:
    assert_idempotent(sends_after_completion)
    assert [record.message for record in caplog.records if record.name.startswith("django_pgqueue")] == []


@task(transactional=True)
def sends_in_its_transaction() -> None:
    send()


def test_queued_email_commits_with_the_job(order: Order) -> None:
    with override_settings(**build_email_settings(LOCMEM)):
        assert_idempotent(sends_in_its_transaction)
        with pytest.raises(AssertionError, match="django_pgqueue.mail.send_email"):
            assert_idempotent(only_sends)


def test_outbox_comparison_can_be_turned_off(order: Order) -> None:
    assert_idempotent(sends_every_time, outbox=False)


def test_outbox_need_not_exist(order: Order, monkeypatch: pytest.MonkeyPatch, settings: Any) -> None:
    monkeypatch.delattr(mail, "outbox")
    with pytest.raises(AssertionError, match="2 email"):  # The in-memory backend creates the outbox.
        assert_idempotent(sends_every_time)
    del mail.outbox
    monkeypatch.setattr(mail, "send_mail", lambda *args: None)
    assert_idempotent(sends_every_time)
