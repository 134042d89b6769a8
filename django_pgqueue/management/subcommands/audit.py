"""`manage.py pgqueue audit`: check the queue's tables for inconsistent rows."""

from __future__ import annotations

from typing import Any

from django.core.management.base import CommandError, CommandParser

from ...monitoring.audit import audit
from ..base import (
    BasePgQueueCommand,
    add_database_option,
    database_errors_as_command_error,
    format_json,
    get_database_alias,
)


class Command(BasePgQueueCommand):
    """Run consistency checks on the queue's tables and report whether each one passes."""

    help = "Checks the queue's invariants with read-only queries, and lists jobs that violate them."
    examples = ("", "--json")
    exit_codes = {
        **BasePgQueueCommand.exit_codes,
        1: "An invariant is violated, or a database error occurred.",
    }

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the `--json` and `--database` options."""
        parser.add_argument("--json", action="store_true", help="Print one JSON object.")
        add_database_option(parser)

    def handle(self, *args: Any, **options: Any) -> None:
        """Run the audit and print its findings."""
        using = get_database_alias(options["database"])
        with database_errors_as_command_error():
            findings = audit(using=using)
        violations = [finding for finding in findings if not finding.is_satisfied]
        if options["json"]:
            report = {
                "holds": not violations,
                "invariants": [
                    {
                        "name": finding.invariant.name,
                        "text": finding.invariant.text,
                        "holds": finding.is_satisfied,
                        "ids": finding.ids,
                    }
                    for finding in findings
                ],
            }
            self.stdout.write(format_json(report))
        else:
            for finding in findings:
                label = self.style.SUCCESS("OK    ") if finding.is_satisfied else self.style.ERROR("FAILED")
                text = finding.invariant.text
                if finding.ids:
                    text += f" (jobs {', '.join(map(str, finding.ids))})"
                self.stdout.write(f"{label}  {text}")
        if violations:
            raise CommandError(f"{len(violations)} of {len(findings)} invariants are violated.", returncode=1)
