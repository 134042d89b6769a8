"""The shop's tasks."""

import csv
import io

from django.conf import settings
from django.db import DataError
from django.db.models import Count, Sum

from django_pgqueue import JobContext, task

from . import receipts
from .files import write_once
from .models import Order, Product, ProductImport, Receipt, Rendering


@task(queue_name="receipts", takes_context=True)
def send_receipt(context: JobContext, order_id: int) -> dict[str, str]:
    """Render, email and record an order's receipt. The task is idempotent.

    The email has an idempotency key, so the provider drops duplicates. The `Receipt` row commits atomically
    with the job's completion. Calling `context.check()` before sending would not prevent duplicates, because
    the worker could freeze directly after the check.
    """
    order = Order.objects.get(pk=order_id)
    if Receipt.objects.filter(order=order).exists():
        return {"receipt": "sent before"}
    Rendering.objects.create(order=order, job_id=context.job_id, generation=context.generation)

    pdf = receipts.render(order)
    path = settings.SHOP_FILES / "receipts" / f"{order.number}.pdf"
    write_once(path, pdf)
    receipts.mail(order, pdf, key=context.idempotency_key)

    with context.complete({"receipt": str(path)}):
        Receipt.objects.create(
            order=order, job_id=context.job_id, generation=context.generation, pdf=str(path)
        )
    return {"receipt": str(path)}


@task(queue_name="reports")
def summarize_orders() -> dict[str, str]:
    """Return the number of orders, the number of receipts and the total order amount."""
    totals = Order.objects.aggregate(orders=Count("id"), receipts=Count("receipt"), amount=Sum("amount"))
    return {name: str(total or 0) for name, total in totals.items()}


@task()
async def echo(text: str) -> str:
    """Return the text unchanged. This is a minimal async task."""
    return text


@task(max_attempts=3)
def fail_on_purpose(message: str) -> None:
    """Raise RuntimeError, to demonstrate failures and retries in the admin."""
    raise RuntimeError(message)


# The progress bar recipe in docs/recipes/progress-bar.md. A test keeps the two copies the same.
@task(takes_context=True, no_retry_on=(UnicodeDecodeError, csv.Error, KeyError, DataError))
def import_products(context, import_id):
    imports = ProductImport.objects.filter(pk=import_id)
    text = bytes(imports.get().data).decode("utf-8-sig")
    rows = list(csv.DictReader(io.StringIO(text, newline=""), restval=""))
    for count, row in enumerate(rows, start=1):
        context.check()
        Product.objects.update_or_create(sku=row["sku"], defaults={"name": row["name"]})
        context.progress(count / len(rows), f"{count} of {len(rows)} rows")
    with context.complete():
        imports.update(is_done=True)
