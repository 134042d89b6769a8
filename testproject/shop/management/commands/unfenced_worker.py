from datetime import timedelta
from typing import Any

from django.core.management.base import BaseCommand, CommandParser

from testproject.demo.unfenced import run_worker


class Command(BaseCommand):
    help = "Run a worker for the example queue without fencing. Used by the first part of the demo."
    requires_system_checks = []

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--lease", type=int, default=30, help="Lease duration in seconds (default: 30).")

    def handle(self, *args: Any, lease: int, **options: Any) -> None:
        run_worker(timedelta(seconds=lease), self.stdout.write)
