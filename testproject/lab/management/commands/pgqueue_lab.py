"""`manage.py pgqueue_lab`: prove the queue's guarantees on a disposable database, and keep the evidence."""

import random
from pathlib import Path
from typing import IO, Any, cast

from django.core.management.base import CommandError, CommandParser
from django.db import OperationalError, connections

from django_pgqueue.constants import OptionRange
from django_pgqueue.db.routing import get_queue_database
from django_pgqueue.management.base import BrokenPipeSafeCommand, parse_integer, usage_error

from ...keypress import wait_for_key
from ...runner import FAILED, INTERRUPTED, NOTHING_RAN, LabOptions, UnknownScenario, run, select_scenarios
from ...scenarios import ALL
from ...target import NoServer

EXIT_MESSAGES = {
    FAILED: "At least one assertion failed.",
    NOTHING_RAN: "All scenarios were skipped.",
    INTERRUPTED: "interrupted",
}


class Command(BrokenPipeSafeCommand):
    """Runs the lab's scenarios.

    Exit codes: 0 passed, 1 failed, 2 usage error or no server, 3 all scenarios skipped, 130 interrupted.
    """

    help = (
        "Tests the queue's guarantees by injecting faults, using a temporary database. "
        "No existing table is read or written. docs/contributing/lab.md explains the scenarios."
    )
    requires_system_checks: list[str] = []

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the options."""
        add = parser.add_argument
        add("--list", action="store_true", help="List the scenarios and exit.")
        add("--only", metavar="A,B", help="Run only these scenarios (comma-separated).")
        add("--evidence", metavar="PATH", help="Write every step and its result to this JSON file.")
        add("--seed", metavar="N", help="Random seed (default: generated and printed).")
        add("--step", action="store_true", help="Wait for a key before each statement.")
        add("--database", metavar="ALIAS", help="Use the server of this alias (default: the queue's).")
        add(
            "--embedded",
            nargs="?",
            const="",
            metavar="PROGRAMS",
            help="Start a temporary server, using the installed PostgreSQL "
            "or the binaries in the PROGRAMS directory.",
        )
        add("--no-listen", action="store_true", help="Disable LISTEN, for use with a transaction pooler.")

    def handle(self, *args: Any, **options: Any) -> None:
        """List or run the selected scenarios."""
        if options["list"]:
            for scenario in ALL:
                title = scenario.title
                if not scenario.by_default:
                    title = f"{title} (only by name)"
                self.stdout.write(f"{scenario.group:<12} {scenario.name:<28} {title}")
            return
        try:
            code = run(_parse_options(options), cast(IO[str], self.stdout._out))
        except (NoServer, OperationalError) as error:
            raise usage_error(f"Could not set up the lab database: {error}") from None
        if code:
            raise CommandError(EXIT_MESSAGES[code], returncode=code)


def _parse_options(options: dict[str, Any]) -> LabOptions:
    names = [name.strip() for name in options["only"].split(",")] if options["only"] else None
    try:
        scenarios = select_scenarios(names)
    except UnknownScenario as error:
        raise usage_error(f"--only: {error}") from None
    using = options["database"] or get_queue_database()
    if using not in connections:
        raise usage_error(f"--database: there is no alias {using!r} in DATABASES")
    if options["embedded"] is None and connections[using].vendor != "postgresql":
        raise usage_error(f"DATABASES[{using!r}] is not PostgreSQL")
    seed = random.randrange(2**31)
    if options["seed"] is not None:
        seed = parse_integer("--seed", options["seed"], OptionRange(None, 0, 2**63))
    return LabOptions(
        using=using,
        scenarios=scenarios,
        seed=seed,
        listen=not options["no_listen"],
        embedded=options["embedded"],
        evidence=Path(options["evidence"]) if options["evidence"] else None,
        pause=wait_for_key if options["step"] else None,
    )
