"""`manage.py pgqueue audit`: check the queue's invariants, read-only."""

from __future__ import annotations

import json
from typing import Any

from django.core.management.base import CommandError, CommandParser

from ...monitoring.audit import audit
from ..base import QueueCommand, add_database, queue_alias, told_in_one_line


class Command(QueueCommand):
    """Exit codes: 0 every invariant holds, 1 one is broken, 2 wrong usage or settings."""

    help = (
        "Checks the queue's invariants with read-only statements; exit code 1 and the ids if one is broken."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the options."""
        parser.add_argument("--json", action="store_true", help="Print one JSON object.")
        add_database(parser)

    def handle(self, *args: Any, **options: Any) -> None:
        """Run the audit and print its findings."""
        using = queue_alias(options["database"])
        with told_in_one_line():
            findings = audit(using=using)
        broken = [finding for finding in findings if not finding.holds]
        if options["json"]:
            report = {
                "holds": not broken,
                "invariants": [
                    {
                        "name": item.invariant.name,
                        "text": item.invariant.text,
                        "holds": item.holds,
                        "ids": item.ids,
                    }
                    for item in findings
                ],
            }
            self.stdout.write(json.dumps(report, indent=2))
        else:
            good, bad = "holds", "BROKEN"
            width = max(len(good), len(bad))
            for item in findings:
                verdict = self.style.SUCCESS(good) if item.holds else self.style.ERROR(bad)
                gap = " " * (width - len(good if item.holds else bad))
                text = item.invariant.text
                if item.ids:
                    text += f" (jobs {', '.join(map(str, item.ids))})"
                self.stdout.write(f"{verdict}{gap}  {text}")
        if broken:
            raise CommandError(f"{len(broken)} of {len(findings)} invariants are broken", returncode=1)
