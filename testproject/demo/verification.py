"""Check the results of the demo's two scenarios."""

from collections.abc import Iterator
from pathlib import Path

from testproject.shop.models import Receipt

from .mails import get_delivered_subjects, get_dropped_subjects, get_receipt_subject
from .orders import OrderBatch, OrderOutcome


def verify_fenced_scenario(
    batch: OrderBatch, *, frozen: str, exit_codes: dict[str, int]
) -> list[tuple[str, bool]]:
    """Return `(description, passed)` for each check of the fenced scenario. `frozen` is a worker ID."""
    return [*_check_orders(batch), *_check_frozen_job(batch, frozen), *_check_exit_codes(exit_codes)]


def verify_unfenced_scenario(unfenced: OrderOutcome) -> list[tuple[str, bool]]:
    """Return `(description, passed)` for each check of the scenario without fencing."""
    return [
        ("without fencing, the slow order has two receipts", unfenced.receipts == 2),
        ("without fencing, the customer received two emails", unfenced.mails == 2),
    ]


def _check_orders(batch: OrderBatch) -> Iterator[tuple[str, bool]]:
    receipts = list(Receipt.objects.filter(order__in=batch.orders))
    subjects = [get_receipt_subject(order) for order in batch.orders]
    yield "every job is done", batch.count_done_jobs() == len(batch.orders)
    yield (
        "every order has exactly one receipt with a PDF",
        len(receipts) == len(batch.orders) and all(_is_pdf(Path(receipt.pdf)) for receipt in receipts),
    )
    yield (
        "every customer received exactly one email",
        [subject for subject in get_delivered_subjects(batch.folder) if subject in subjects]
        == sorted(subjects),
    )


def _check_frozen_job(batch: OrderBatch, frozen: str) -> Iterator[tuple[str, bool]]:
    job = batch.slow_job()
    yield (
        "the frozen job was reclaimed once and completed as generation 2",
        (job.state, job.generation) == ("done", 2),
    )
    yield (
        "the job was claimed by the frozen worker, then by a second worker",
        len(job.worker_ids) == 2 and job.worker_ids[0] == frozen != job.worker_ids[1],
    )
    yield (
        "the second worker saved the receipt",
        Receipt.objects.filter(job_id=job.pk, generation=2).count() == 1,
    )
    yield (
        "the frozen worker's attempt is recorded as lease_expired",
        [(failure.kind, failure.generation) for failure in batch.failures().filter(job_id=job.pk)]
        == [("lease_expired", 1)],
    )
    yield (
        "only the stale completion of generation 1 was rejected, as superseded",
        [
            (
                rejection.job_id,
                rejection.verdict,
                rejection.generation,
                rejection.current_generation,
                rejection.worker,
            )
            for rejection in batch.rejected_completions()
        ]
        == [(job.pk, "superseded", 1, 2, frozen)],
    )
    yield (
        "the email service dropped the duplicate email by its idempotency key",
        get_dropped_subjects(batch.folder) == [get_receipt_subject(batch.orders[0])],
    )


def _check_exit_codes(exit_codes: dict[str, int]) -> Iterator[tuple[str, bool]]:
    for name, code in exit_codes.items():
        yield f"worker {name} stopped with exit code 0 (actual: {code})", code == 0


def _is_pdf(path: Path) -> bool:
    return path.exists() and path.read_bytes().startswith(b"%PDF-")
