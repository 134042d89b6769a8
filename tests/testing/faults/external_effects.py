"""Tasks with side effects outside the database, and a fake service that deduplicates requests by key."""

import uuid

from django.core.mail import EmailMessage

from django_pgqueue import JobContext, task

from .non_idempotent import create_receipt, create_rendering

received: list[str] = []


def pop_received_keys() -> list[str]:
    """Return the distinct keys that the fake service received since the last call."""
    keys = sorted(set(received))
    received.clear()
    return keys


@task(takes_context=True)
def sends_with_the_key(context: JobContext, order_id: int) -> None:
    received.append(context.idempotency_key)
    with context.complete():
        create_receipt(order_id)


@task()
def sends_with_a_new_key(order_id: int) -> None:
    received.append(uuid.uuid4().hex)


@task(takes_context=True)
def completes_before_sending(context: JobContext, order_id: int) -> None:
    with context.complete():
        create_receipt(order_id)
    received.append(context.idempotency_key)


@task(takes_context=True)
def sends_email_inside_complete(context: JobContext, order_id: int) -> None:
    with context.complete():
        create_receipt(order_id)
        EmailMessage("Paid", to=["a@example.com"], headers={"X-Key": context.idempotency_key}).send()


@task(takes_context=True)
def mails_once(context: JobContext, order_id: int) -> None:
    context.once("mail", EmailMessage("Paid", to=["a@example.com"]).send)
    with context.complete():
        create_receipt(order_id)


@task(takes_context=True)
def sends_with_the_key_and_writes_two_rows(context: JobContext, order_id: int) -> None:
    received.append(context.idempotency_key)
    create_rendering(order_id)
