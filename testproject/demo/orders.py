"""Create the demo's orders, jobs and admin user, and query the results."""

import secrets
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path

from django.contrib.auth import get_user_model
from django.db import transaction
from django.db.models import QuerySet

from django_pgqueue.models import Failure, Job, Rejection
from testproject.shop.models import Order, Receipt, Rendering
from testproject.shop.tasks import send_receipt

from .mails import get_delivered_subjects, get_dropped_subjects, get_receipt_subject

DEMO_EMAIL = "demo@example.com"
SLOW_SECONDS = 2.5
QUICK_SECONDS = 0.2
CUSTOMERS = ["Ada", "Barbara", "Clara", "Dorothy", "Edith", "Frances", "Grace", "Hedy", "Irene", "Joan"]


@dataclass(frozen=True, slots=True, kw_only=True)
class OrderOutcome:
    """The number of attempts, rejected completions, receipts and emails for the order whose worker was
    frozen.
    """

    attempts: int
    rejected: int
    receipts: int
    mails: int
    dropped: int


@dataclass(frozen=True, slots=True, kw_only=True)
class OrderBatch:
    """The orders of one demo run and their job IDs, in matching order. The first order is slow to render."""

    orders: list[Order]
    job_ids: list[int]
    folder: Path

    @property
    def slow_job_id(self) -> int:
        return self.job_ids[0]

    def jobs(self) -> QuerySet[Job]:
        return Job.objects.filter(pk__in=self.job_ids).order_by("pk")

    def slow_job(self) -> Job:
        return Job.objects.get(pk=self.slow_job_id)

    def count_done_jobs(self) -> int:
        return self.jobs().filter(state="done").count()

    def has_started_rendering(self, generation: int) -> bool:
        """Return whether the given generation of the slow job has started rendering its receipt."""
        return Rendering.objects.filter(job_id=self.slow_job_id, generation=generation).exists()

    def rejections(self) -> QuerySet[Rejection]:
        return Rejection.objects.filter(job_id__in=self.job_ids).order_by("pk")

    def rejected_completions(self) -> QuerySet[Rejection]:
        return self.rejections().filter(action="complete")

    def failures(self) -> QuerySet[Failure]:
        return Failure.objects.filter(job_id__in=self.job_ids).order_by("pk")

    def outcome(self) -> OrderOutcome:
        order = self.orders[0]
        return OrderOutcome(
            attempts=self.slow_job().attempts,
            rejected=self.rejected_completions().filter(job_id=self.slow_job_id).count(),
            receipts=Receipt.objects.filter(order=order).count(),
            mails=get_delivered_subjects(self.folder).count(get_receipt_subject(order)),
            dropped=get_dropped_subjects(self.folder).count(get_receipt_subject(order)),
        )


def place_orders(count: int) -> list[Order]:
    """Create `count` orders. The first renders slowly, which leaves time to freeze its worker."""
    run = secrets.token_hex(3)
    with transaction.atomic():
        return [
            Order.objects.create(
                number=f"{run}-{number:02}",
                customer=CUSTOMERS[number % len(CUSTOMERS)],
                email=f"{CUSTOMERS[number % len(CUSTOMERS)].lower()}@example.com",
                amount=Decimal("19.90") + number,
                rendering_seconds=QUICK_SECONDS if number else SLOW_SECONDS,
            )
            for number in range(count)
        ]


def enqueue_receipts(orders: list[Order], folder: Path) -> OrderBatch:
    """Enqueue the receipts of the orders, all in one transaction."""
    with transaction.atomic():
        job_ids = [_enqueue(order) for order in orders]
    return OrderBatch(orders=orders, job_ids=job_ids, folder=folder)


def _enqueue(order: Order) -> int:
    """Enqueue an order's receipt job at the highest priority with a unique key, and return the job ID."""
    receipt = send_receipt.using(priority=100, unique_key=f"receipt-{order.number}")
    return int(receipt.enqueue(order.pk).id)


def reset_demo_user() -> str | None:
    """Create the superuser "demo" if necessary, and give it a new random password.

    Returns:
        The password, or None if the name belongs to an account that the demo did not create.
    """
    user, _ = get_user_model().objects.get_or_create(
        username="demo", defaults={"email": DEMO_EMAIL, "is_staff": True, "is_superuser": True}
    )
    if user.email != DEMO_EMAIL:
        return None
    password = secrets.token_hex(8)
    user.set_password(password)
    user.save(update_fields=["password"])
    return password
