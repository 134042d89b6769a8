"""Non-idempotent tasks, each with one realistic bug that duplicates or loses a write after a fault."""

import threading
import uuid
from datetime import date, timedelta

from django.db import connection, transaction
from django.db.models import F

from django_pgqueue import JobContext, task
from django_pgqueue.exceptions import LeaseLost
from testproject.shop.models import Order, Receipt, Rendering

LOCK = threading.Lock()


def create_rendering(order_id: int, number: int = 1) -> Rendering:
    """Insert a Rendering. No constraint prevents duplicates."""
    return Rendering.objects.create(order_id=order_id, job_id=number, generation=1)


def create_receipt(order_id: int) -> Receipt:
    """Insert a Receipt. A unique constraint allows one per order."""
    return Receipt.objects.create(order_id=order_id, job_id=1, generation=1, pdf="a.pdf")


@task()
def creates(order_id: int) -> None:
    create_rendering(order_id)


@task()
def counts(order_id: int) -> None:
    Order.objects.filter(pk=order_id).update(amount=F("amount") + 1)


@task()
def increments_in_python(order_id: int) -> None:
    order = Order.objects.get(pk=order_id)
    order.amount += 1
    order.save()


@task()
def gets_or_creates_without_constraint(order_id: int) -> None:
    Rendering.objects.get_or_create(order_id=order_id, job_id=1, generation=1)


@task()
def checks_existence_then_creates(order_id: int) -> None:
    if not Rendering.objects.filter(order_id=order_id).exists():
        create_rendering(order_id)


@task()
def checks_then_creates_in_atomic(order_id: int) -> None:
    with transaction.atomic():
        if not Rendering.objects.filter(order_id=order_id).exists():
            create_rendering(order_id)


@task(takes_context=True)
def writes_after_the_commit(context: JobContext, order_id: int) -> None:
    with context.complete():
        create_receipt(order_id)
        transaction.on_commit(lambda: create_rendering(order_id) and None)


@task()
def commits_marker_before_write(order_id: int) -> None:
    with transaction.atomic():
        _, is_new = Receipt.objects.get_or_create(
            order_id=order_id, defaults={"job_id": 1, "generation": 1, "pdf": "a.pdf"}
        )
    if is_new:
        with transaction.atomic():
            create_rendering(order_id)


@task()
def creates_many(order_id: int) -> None:
    Rendering.objects.bulk_create(
        Rendering(order_id=order_id, job_id=number, generation=1) for number in range(3)
    )


@task()
def inserts_in_sql(order_id: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO shop_rendering (order_id, job_id, generation, started_at) VALUES (%s, 1, 1, now())",
            [order_id],
        )


@task()
async def creates_in_async(order_id: int) -> None:
    await Rendering.objects.acreate(order_id=order_id, job_id=1, generation=1)


@task()
def does_nothing(order_id: int) -> None:
    """Do nothing. Other tasks enqueue this task as a follow-up job."""


@task()
def enqueues_the_next(order_id: int) -> None:
    does_nothing.enqueue(order_id)


@task()
def enqueues_many(order_id: int) -> None:
    does_nothing.enqueue_many([order_id, order_id + 1])


@task(takes_context=True)
def creates_before_it_completes(context: JobContext, order_id: int) -> None:
    create_rendering(order_id)
    with context.complete():
        create_receipt(order_id)


@task(takes_context=True)
def creates_after_it_completes(context: JobContext, order_id: int) -> None:
    with context.complete():
        create_receipt(order_id)
    create_rendering(order_id)


@task(takes_context=True)
def deletes_after_it_completes(context: JobContext, order_id: int) -> None:
    with context.complete():
        pass
    Order.objects.filter(pk=order_id).delete()


@task(takes_context=True)
def fences_without_marker(context: JobContext, order_id: int) -> None:
    with context.fence():
        create_rendering(order_id)


@task(takes_context=True)
def creates_in_once(context: JobContext, order_id: int) -> None:
    context.once("note", lambda: create_rendering(order_id).order_id)


@task(takes_context=True)
def checks_before_it_creates(context: JobContext, order_id: int) -> None:
    context.check()
    create_rendering(order_id)


@task()
def deletes_and_creates(order_id: int) -> None:
    Rendering.objects.filter(order_id=order_id).delete()
    create_rendering(order_id)


@task()
def violates_unique_constraint_on_retry(order_id: int) -> None:
    create_receipt(order_id)


@task(takes_context=True)
def deletes_after_lost_lease(context: JobContext, order_id: int) -> None:
    Receipt.objects.get_or_create(order_id=order_id, defaults={"job_id": 1, "generation": 1, "pdf": "a.pdf"})
    try:
        context.check()
    except LeaseLost:
        Receipt.objects.filter(order_id=order_id).delete()


@task()
def creates_under_a_new_key(order_id: int) -> None:
    Order.objects.get_or_create(
        number=uuid.uuid4().hex[:20], defaults={"customer": "B", "email": "b@example.com", "amount": 1}
    )


@task()
def creates_under_a_lock(order_id: int) -> None:
    with LOCK:
        create_rendering(order_id)


@task()
def extends_date(order_id: int) -> None:
    order = Order.objects.get(pk=order_id)
    until = date.fromisoformat(order.customer) + timedelta(days=30)
    Order.objects.filter(pk=order_id).update(customer=until.isoformat())
