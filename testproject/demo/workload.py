"""The simulated shop traffic of `demo --serve`: quick, slow, unreliable, limited and ordered jobs, and workflows."""

import asyncio
import logging
import math
import random
import secrets
import time
from datetime import timedelta

from django.utils import timezone

from django_pgqueue import Backoff, JobContext, Rate, Snooze, chain, group, send_answer, task
from django_pgqueue.models import JobStats, Schedule
from django_pgqueue.monitoring.stats import Histogram
from testproject.shop.tasks import summarize_orders

from .orders import CUSTOMERS

logger = logging.getLogger(__name__)

REGIONS = ["north", "east", "south", "west"]
# The shop pretends that a deploy has just made resize_image() this many times slower.
SLOWDOWN = 30
RESIZE_INTERVAL_SECONDS = 2


@task(queue_name="receipts", no_retry_on=(LookupError,))
def send_confirmation(email: str, order: int) -> None:
    time.sleep(random.uniform(0.2, 0.9))
    if email.endswith(".invalid"):
        logger.warning("The DNS lookup for the confirmation of order %s returned no MX record", order)
        raise LookupError(f"No mail server was found for {email}")


@task(backoff=Backoff(base=timedelta(seconds=3)))
async def sync_stock(sku: str) -> int:
    await asyncio.sleep(random.uniform(0.1, 0.6))
    if random.random() < 0.15:
        raise TimeoutError("The warehouse did not respond")
    return random.randrange(200)


@task()
def resize_image(product: int) -> None:
    time.sleep(SLOWDOWN * choose_usual_resize_seconds())


def choose_usual_resize_seconds() -> float:
    """Return a random duration of `resize_image()` from before it became slow."""
    return random.uniform(0.06, 0.12)


@task(takes_context=True, limit="supplier-{supplier}", concurrency=1)
def import_catalog(context: JobContext, supplier: str, pages: int) -> None:
    for page in range(1, pages + 1):
        time.sleep(1)
        context.progress(page / pages, f"page {page} of {pages}")


@task(
    limit="endpoint-{endpoint}", ordered=True, backoff=Backoff(base=timedelta(minutes=1)), takes_context=True
)
def deliver_webhook(context: JobContext, endpoint: str, event: str) -> None:
    """Tell a partner about an order. Each refund fails once, and holds back the partner's later events."""
    time.sleep(random.uniform(0.1, 0.3))
    if event == "refunded" and context.attempt == 1:
        raise ConnectionError(f"The endpoint {endpoint} answered with status 503")


@task(limit="marketplace-{marketplace}", rate=Rate(1))
def push_price(marketplace: str, sku: str) -> None:
    """Send a price to a marketplace, which asks for a break during the first 40 seconds of every third minute."""
    time.sleep(random.uniform(0.1, 0.3))
    if (retry_after := 40 - time.time() % 180) > 0:
        raise Snooze(timedelta(seconds=math.ceil(retry_after)), pause_limit=True)


@task()
def reserve_stock(order: int) -> None:
    time.sleep(random.uniform(0.5, 1))


@task(no_retry_on=(PermissionError,))
def charge_card(order: int, card: str) -> None:
    time.sleep(random.uniform(1, 2))
    if card == "expired":
        raise PermissionError(f"The card for order {order} was declined")


@task()
def ship_order(order: int) -> None:
    time.sleep(random.uniform(1, 2))


@task()
def release_stock(order: int) -> None:
    """Undo `reserve_stock()` for an order whose checkout has failed."""
    time.sleep(random.uniform(0.5, 1))


@task(takes_context=True)
def refund_order(context: JobContext, request: str) -> str:
    """Wait for a manager's decision about a refund, without holding a slot."""
    return str(
        context.receive_answer(f"refund-{request}", timeout=timedelta(minutes=10), default="escalated")
    )


@task()
def approve_refund(request: str) -> None:
    """Stand in for the view in which a manager approves a refund."""
    send_answer(f"refund-{request}", "approved")


@task(queue_name="reports")
def count_sales(region: str) -> int:
    time.sleep(random.uniform(2, 6))
    return random.randrange(1000)


@task(queue_name="reports", takes_context=True)
def publish_report(context: JobContext) -> int:
    return sum(context.results)


def enqueue_traffic(second: int) -> None:
    """Enqueue the jobs for one second of the demo. The number of orders rises and falls every few minutes."""
    email, order = f"{random.choice(CUSTOMERS).lower()}@example.com", 1000 + 10 * second
    for number in range(round(3 + 2 * math.sin(second / 60))):
        send_confirmation.enqueue(email=email, order=order + number)
    sync_stock.enqueue(sku=f"SKU-{random.randrange(1000):03}")
    if second % RESIZE_INTERVAL_SECONDS == 0:
        resize_image.enqueue(random.randrange(500))
    if second % 5 == 0:
        deliver_webhook.enqueue(endpoint="partner", event="refunded" if second % 600 == 0 else "paid")
        push_price.enqueue(marketplace="bazaar", sku=f"SKU-{random.randrange(1000):03}")
    if second % 20 == 0:
        card = "expired" if second % 600 == 0 else "valid"
        checkout = chain(reserve_stock.s(order), charge_card.s(order, card=card), ship_order.s(order))
        checkout.enqueue(on_failure=release_stock.s(order))
    if second % 30 == 0:
        group(count_sales.s(region=region) for region in REGIONS).then(publish_report.s()).enqueue()
        delayed = send_confirmation.using(run_after=timezone.now() + timedelta(minutes=2))
        delayed.enqueue(email=email, order=order)
    if second % 60 == 0:
        for pages in (12, 15, 20):
            import_catalog.enqueue(supplier="acme", pages=pages)
        request = secrets.token_hex(4)  # Order numbers repeat after a restart, and an answer's key must not.
        refund_order.enqueue(request)
        approve_refund.using(run_after=timedelta(seconds=90)).enqueue(request)
    if second % 300 == 0:
        send_confirmation.enqueue(email="grace@example.invalid", order=order)


def simulate_statistics_before_slowdown() -> None:
    """Replace the statistics of `resize_image()` with a fast previous hour, for the Tasks page to compare with."""
    JobStats.objects.filter(task=resize_image.module_path).delete()
    now = timezone.now().replace(second=0, microsecond=0)
    for age in range(61, 121):
        durations = [choose_usual_resize_seconds() for _ in range(60 // RESIZE_INTERVAL_SECONDS)]
        histogram = Histogram()
        for duration in durations:
            histogram.add(duration)
        JobStats.objects.create(
            minute=now - timedelta(minutes=age),
            queue=resize_image.queue_name,
            task=resize_image.module_path,
            claimed=len(durations),
            done=len(durations),
            run_seconds=histogram.total,
            run_max=max(durations),
            run_histogram=histogram.counts,
        )


def add_sample_schedule() -> None:
    """Schedule a periodic task, unless an earlier run has. The user's changes to that schedule stay."""
    Schedule.objects.get_or_create(
        name="demo order summary", defaults={"task": summarize_orders.module_path, "rule": "* * * * *"}
    )
