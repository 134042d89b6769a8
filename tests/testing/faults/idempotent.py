"""Idempotent tasks, each of which uses a different technique to tolerate injected faults."""

import contextlib
import uuid
from datetime import timedelta

from asgiref.sync import sync_to_async
from django.db import IntegrityError, connection, transaction
from django.db.models import F
from django.utils import timezone

from django_pgqueue import JobContext, Rate, task
from testproject.shop.models import Order, Receipt, Rendering

from .non_idempotent import create_receipt, create_rendering, does_nothing


@task(takes_context=True)
def completes(context: JobContext, order_id: int) -> None:
    with context.complete():
        create_rendering(order_id)


@task(takes_context=True)
def records_job_id_and_generation(context: JobContext, order_id: int) -> None:
    with context.complete():
        Rendering.objects.create(
            order_id=order_id, job_id=context.job_id, generation=context.generation, started_at=timezone.now()
        )


@task(transactional=True)
def is_transactional(order_id: int) -> None:
    create_rendering(order_id)
    Order.objects.filter(pk=order_id).update(amount=F("amount") + 1)


@task(takes_context=True)
def checks_marker_inside_fence(context: JobContext, order_id: int) -> None:
    with context.fence():
        if not Receipt.objects.filter(order_id=order_id).exists():
            create_receipt(order_id)
            create_rendering(order_id)


@task(takes_context=True)
def fences_in_steps(context: JobContext, order_id: int) -> None:
    for number in range(2):
        with context.fence():
            if Rendering.objects.filter(order_id=order_id).count() == number:
                create_rendering(order_id, number)
    with context.complete():
        create_receipt(order_id)


@task(takes_context=True)
def stores_random_number_with_once(context: JobContext, order_id: int) -> None:
    number = context.once("number", lambda: str(uuid.uuid4().int % 10**9))
    with context.complete():
        create_rendering(order_id, int(number))


@task()
def upserts_in_sql(order_id: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO shop_receipt (order_id, job_id, generation, pdf, sent_at) VALUES (%s, 1, 1, 'a', now()) "
            "ON CONFLICT (order_id) DO UPDATE SET pdf = EXCLUDED.pdf",
            [order_id],
        )


@task()
def updates_or_creates(order_id: int) -> None:
    Receipt.objects.update_or_create(order_id=order_id, defaults={"job_id": 1, "generation": 1, "pdf": "a"})


@task()
def gets_or_creates(order_id: int) -> None:
    Receipt.objects.get_or_create(order_id=order_id, defaults={"job_id": 1, "generation": 1, "pdf": "a"})


@task()
def suppresses_integrity_error(order_id: int) -> None:
    with contextlib.suppress(IntegrityError), transaction.atomic():
        create_receipt(order_id)


@task()
def ignores_conflicts(order_id: int) -> None:
    Receipt.objects.bulk_create(
        [Receipt(order_id=order_id, job_id=1, generation=1, pdf="a")], ignore_conflicts=True
    )


@task()
def sets_a_fixed_value(order_id: int) -> None:
    Order.objects.filter(pk=order_id).update(customer="Paid")


@task()
def deletes(order_id: int) -> None:
    Order.objects.filter(pk=order_id).delete()


@task()
def checks_under_row_lock(order_id: int) -> None:
    with transaction.atomic():
        order = Order.objects.select_for_update().get(pk=order_id)
        if order.customer != "Paid":
            order.customer = "Paid"
            order.amount += 1
            order.save()
            create_rendering(order_id)


@task()
def checks_under_advisory_lock(order_id: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_lock(%s)", [order_id])
        try:
            if not Rendering.objects.filter(order_id=order_id).exists():
                create_rendering(order_id)
        finally:
            cursor.execute("SELECT pg_advisory_unlock(%s)", [order_id])


@task()
def increments_conditionally(order_id: int) -> None:
    with transaction.atomic():
        if (
            Order.objects.filter(pk=order_id)
            .exclude(customer="Paid")
            .update(customer="Paid", amount=F("amount") + 1)
        ):
            create_rendering(order_id)


@task(takes_context=True)
async def completes_in_async(context: JobContext, order_id: int) -> None:
    def complete() -> None:
        with context.complete():
            Rendering.objects.create(order_id=order_id, job_id=1, generation=1)

    await sync_to_async(complete)()


@task(transactional=True)
def enqueues_transactionally(order_id: int) -> None:
    does_nothing.enqueue(order_id)


@task()
def enqueues_with_unique_key(order_id: int) -> None:
    does_nothing.using(unique_key=f"next-{order_id}").enqueue(order_id)


@task(takes_context=True)
def checks_between_steps(context: JobContext, order_id: int) -> None:
    for _ in range(2):
        context.check()
    with context.complete() as completion:
        create_rendering(order_id)
        completion.result = 1


@task()
def updates_row_repeatedly(order_id: int) -> None:
    for number in range(5):
        Order.objects.filter(pk=order_id).update(customer=f"Step {number}")


@task(takes_context=True)
def fails_at_first(context: JobContext, order_id: int) -> None:
    if context.attempt == 1:
        raise ConnectionError("the service is unavailable")
    with context.complete():
        create_rendering(order_id)


@task()
def imports_through_a_temporary_table(order_id: int) -> None:
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("CREATE TEMP TABLE given (number text)")
        cursor.execute("INSERT INTO given VALUES ('T-1')")
        cursor.execute(
            "INSERT INTO shop_order (number, customer, email, amount, rendering_seconds, placed_at)"
            " SELECT number, '', '', 1, 0, now() FROM given"
            " ON CONFLICT DO NOTHING"
        )
        cursor.execute("DROP TABLE given")


@task(
    limit="receipts-{order_id}",
    concurrency=1,
    unique_key="{order_id}",
    unique_until="start",
    takes_context=True,
)
def reenqueues_itself_with_limit(context: JobContext, order_id: int) -> None:
    reenqueues_itself_with_limit.enqueue(order_id)  # The unique key prevents a duplicate.
    with context.complete():
        create_rendering(order_id)


@task(unique_key="{order_id}", on_duplicate="replace")
def unique_follow_up(order_id: int, text: str) -> None: ...


@task(takes_context=True, rate=Rate(1, per=timedelta(minutes=1)))
def enqueues_unique_work(context: JobContext, order_id: int) -> None:
    tenant = context.headers.get("tenant", "none")
    unique_follow_up.using(headers={"tenant": tenant}).enqueue(order_id, text=f"of {tenant}")
