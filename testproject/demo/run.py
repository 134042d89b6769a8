"""The demo's entry point: start the workers, run both scenarios and print the results."""

import os
import sys
from datetime import timedelta
from pathlib import Path
from typing import IO

from django.conf import settings
from django.core.management import call_command
from django.utils import timezone

from testproject.shop.models import Order

from . import unfenced, unfenced_scenario
from .cluster import WorkerCluster
from .fenced_scenario import FencedScenario, is_receipts_queue_paused
from .limits import DemoFailed, exclusive_demo_lock, time_limit
from .orders import OrderBatch, enqueue_receipts, place_orders, reset_demo_user
from .screen import DemoConsole
from .verification import verify_unfenced_scenario

TIME_LIMIT = timedelta(minutes=10)


def run(file: IO[str], *, orders: int) -> None:
    """Run the demo. Raise DemoFailed if a check fails, or CommandError if another demo is running."""
    folder = settings.SHOP_FILES / f"demo-{timezone.now():%Y%m%d-%H%M%S}"
    with (
        time_limit(TIME_LIMIT),
        exclusive_demo_lock(),
        DemoConsole(file) as screen,
        unfenced.create_queue_tables(),
        WorkerCluster(folder) as cluster,
    ):
        cluster.start_unfenced()  # Workers take seconds to start, so overlap that with the migration.
        screen.print_step("migrating the database")
        call_command("migrate", verbosity=0, interactive=False)
        if is_receipts_queue_paused():
            raise DemoFailed(
                "the queue receipts is paused. Run `manage.py pgqueue queues resume receipts`,"
                " or resume '*' if all queues are paused."
            )
        _run_both_scenarios(place_orders(orders), cluster, screen)


def _run_both_scenarios(orders: list[Order], cluster: WorkerCluster, screen: DemoConsole) -> None:
    """Run the scenario without fencing, then with fencing, and print a comparison."""
    screen.print_heading("1. Without fencing: a hand-written queue with SKIP LOCKED and expiring leases")
    unfenced_outcome = unfenced_scenario.run_unfenced_scenario(orders[0], cluster, screen)

    screen.print_heading(
        "2. With django_pgqueue: a fencing token lets only the latest claim complete the job"
    )
    batch = enqueue_receipts(orders, cluster.folder)
    screen.print_step(f"enqueued {len(orders)} receipt jobs in one transaction")
    try:
        checks = [*verify_unfenced_scenario(unfenced_outcome), *FencedScenario(batch, cluster, screen).run()]
        screen.print_checks(checks)
        if failed := [description for description, passed in checks if not passed]:
            raise DemoFailed("these checks did not pass: " + "; ".join(failed))
    except DemoFailed:
        screen.print_job_tables(batch)
        raise
    screen.print_comparison(orders[0], unfenced_outcome, batch.outcome())
    _print_next_steps(screen, batch)


def _print_next_steps(screen: DemoConsole, batch: OrderBatch) -> None:
    folder, manage = _shorten_path(batch.folder), f"{_shorten_path(Path(sys.executable))} manage.py"
    print_line = screen.console.print
    print_line(f"\nPDFs   {folder}/receipts\nEmails {folder}/mails\nLogs   {folder}/*.log")
    print_line(f"Job    {manage} pgqueue jobs explain {batch.slow_job_id}")
    if settings.DEBUG:
        print_line(f"Admin  {manage} runserver, then http://127.0.0.1:8000/admin/")
        if password := reset_demo_user():
            print_line(f"       user demo, password {password}")


def _shorten_path(path: Path) -> str:
    """Return a relative path if `path` is inside the working directory."""
    return os.path.relpath(path) if path.is_relative_to(Path.cwd()) else str(path)
