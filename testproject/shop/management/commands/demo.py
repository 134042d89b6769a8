from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from testproject.demo.limits import DemoFailed
from testproject.demo.run import run
from testproject.demo.serve import serve


class Command(BaseCommand):
    help = "Show what happens when a frozen worker resumes after losing its lease, without and with fencing."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--orders", type=int, default=12, help="Number of orders to create (default: 12)."
        )
        parser.add_argument(
            "--serve",
            action="store_true",
            help="Keep workers busy and serve the admin on localhost until Ctrl-C.",
        )
        parser.add_argument("--port", type=int, default=8000, help="The port for --serve (default: 8000).")

    def handle(self, *args: Any, orders: int, **options: Any) -> None:
        try:
            if options["serve"]:
                serve(self.stdout._out, orders=max(orders, 2), port=options["port"])
            else:
                run(self.stdout._out, orders=max(orders, 2))
        except DemoFailed as failure:
            raise CommandError(f"The demo failed: {failure}") from failure
        except KeyboardInterrupt:
            raise CommandError("Interrupted. The demo's workers were stopped.", returncode=130) from None
