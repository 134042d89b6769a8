"""The demo's output: a line for each step, result tables, and a progress bar on terminals."""

import time
from typing import IO

from rich.console import Console
from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Progress,
    SpinnerColumn,
    TextColumn,
    TimeElapsedColumn,
)
from rich.table import Table

from testproject.shop.models import Order, Receipt

from .mails import get_delivered_subjects, get_dropped_subjects, get_receipt_subject
from .orders import OrderBatch, OrderOutcome

PLAIN_WIDTH = 110


class DemoConsole:
    """Print the demo's output. As a context manager, show a progress bar and remove it on exit."""

    def __init__(self, file: IO[str]) -> None:
        self.console = Console(file=file, highlight=False)
        if not self.console.is_terminal:
            self.console.width = PLAIN_WIDTH
        self._started_at = time.monotonic()
        self._progress = Progress(
            SpinnerColumn(),
            TextColumn("{task.description}"),
            BarColumn(),
            MofNCompleteColumn(),
            TextColumn("jobs done"),
            TimeElapsedColumn(),
            console=self.console,
            transient=True,
            disable=not self.console.is_terminal,
        )
        self._bar = self._progress.add_task("preparing", total=None)

    def __enter__(self) -> DemoConsole:
        self._progress.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._progress.stop()

    def print_heading(self, title: str) -> None:
        """Print a section heading in bold."""
        self.console.print(f"\n[bold]{title}[/]")

    def print_step(self, text: str) -> None:
        """Print a step of the demo, prefixed with the elapsed seconds."""
        self.console.print(f"[dim]{time.monotonic() - self._started_at:5.1f} s[/]  {text}")
        self._progress.update(self._bar, description=text.split(":")[0])

    def update_progress(self, done: int, total: int) -> None:
        """Update the progress bar with the number of completed jobs."""
        self._progress.update(self._bar, completed=done, total=total)

    def print_job_tables(self, batch: OrderBatch) -> None:
        """Print the tables of jobs and rejected writes."""
        self.console.print(_build_jobs_table(batch), _build_rejections_table(batch))

    def print_comparison(self, order: Order, unfenced: OrderOutcome, fenced: OrderOutcome) -> None:
        """Print an order's results without and with fencing, side by side."""
        self.console.print("", _build_comparison_table(order, unfenced, fenced))
        self.console.print(
            f"[bold]Receipts without fencing: {unfenced.receipts} · with fencing: {fenced.receipts}[/]"
        )

    def print_checks(self, checks: list[tuple[str, bool]]) -> None:
        """Print each check with PASS or FAIL."""
        for description, passed in checks:
            self.console.print(
                f"  [green]PASS[/]  {description}" if passed else f"  [bold red]FAIL  {description}[/]"
            )


def _build_jobs_table(batch: OrderBatch) -> Table:
    columns = (
        "order",
        "job",
        "state",
        "generation",
        "attempts",
        "workers",
        "rejected",
        "receipts",
        "emails",
    )
    table = Table(*columns, title="Jobs")
    inboxes, duplicates = get_delivered_subjects(batch.folder), get_dropped_subjects(batch.folder)
    for order, job in zip(batch.orders, batch.jobs(), strict=True):
        subject = get_receipt_subject(order)
        table.add_row(
            order.number,
            str(job.pk),
            job.state,
            str(job.generation),
            f"{job.attempts} of {job.max_attempts}",
            " ".join(name.rpartition("-")[0] for name in job.worker_ids),
            str(batch.rejections().filter(job_id=job.pk).count()),
            str(Receipt.objects.filter(order=order).count()),
            _format_email_count(inboxes.count(subject), duplicates.count(subject)),
            style="bold yellow" if job.pk == batch.slow_job_id else None,
        )
    return table


def _build_comparison_table(order: Order, *outcomes: OrderOutcome) -> Table:
    table = Table(f"order {order.number}", "without fencing", "with django_pgqueue")
    table.add_row("attempts", *(str(outcome.attempts) for outcome in outcomes))
    table.add_row("rejected completions", *(str(outcome.rejected) for outcome in outcomes))
    table.add_row("receipts", *(str(outcome.receipts) for outcome in outcomes))
    table.add_row("emails", *(_format_email_count(outcome.mails, outcome.dropped) for outcome in outcomes))
    return table


def _format_email_count(received: int, duplicates: int) -> str:
    return f"{received} ({duplicates} duplicate dropped)" if duplicates else str(received)


def _build_rejections_table(batch: OrderBatch) -> Table:
    table = Table(
        "job", "action", "verdict", "generation", "current", "worker", "late by", title="Rejected writes"
    )
    for rejection in batch.rejections():
        table.add_row(
            str(rejection.job_id),
            rejection.action,
            rejection.verdict,
            str(rejection.generation),
            str(rejection.current_generation),
            rejection.worker,
            str(rejection.late_by),
        )
    return table
