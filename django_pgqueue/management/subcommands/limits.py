"""`manage.py pgqueue limits`: how limits stand, and other numbers for them."""

from __future__ import annotations

import json
from dataclasses import asdict
from datetime import timedelta
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.utils import translation

from ... import operations
from ...constants import BURST, LIMIT_CONCURRENCY, MAX_TASKS, Bound
from ...db.connections import commit_by_itself
from ...log import one_line
from ...models import LimitState
from ...monitoring.status import MAX_COUNTED_PER_LIMIT, LimitStatus
from ...policies.limits import blocked_keys
from ...tasks.limits import Rate
from ..base import (
    QueueCommand,
    add_usual,
    misused,
    queue_alias,
    system_user,
    table,
    told_in_one_line,
    whole_number,
)
from ..filters import duration

LISTED = 50


class Command(QueueCommand):
    """Exit codes: 0 all was done, 1 there is nothing to clear or the database fails, 2 wrong usage."""

    help = "Lists limits with their jobs, and sets numbers that win over those that the jobs bring."

    def add_arguments(self, parser: CommandParser) -> None:
        """Add a word for each action, with its options."""
        words = parser.add_subparsers(dest="action", required=True, metavar="ACTION")
        listing = words.add_parser("list", help="List limits, those with blocked jobs first.")
        listing.add_argument("keys", nargs="*", metavar="KEY", help="Only these keys.")
        listing.add_argument(
            "--limit",
            default=LISTED,
            metavar="N",
            help=f"At most so many (default: {LISTED}).",
        )
        listing.add_argument("--json", action="store_true", help="Print a JSON array of objects.")
        setting = words.add_parser(
            "set", help="Let other numbers hold for a key; what is not given stays as it is."
        )
        setting.add_argument(
            "--concurrency", metavar="N", help="Jobs in hand at once; 0 admits nothing more."
        )
        setting.add_argument("--rate", metavar="N/TIME", help="Starts per time: 100/m, 5/s or 20/15m.")
        setting.add_argument(
            "--burst", default=1, metavar="N", help="How many of these may come at once (default: 1)."
        )
        clearing = words.add_parser("clear", help="Let the rule that the jobs bring hold again.")
        for word in (setting, clearing):
            word.add_argument("key", metavar="KEY", help="The key, as `list` shows it.")
            word.add_argument("--by", help="Who does it (default: the system's user).")
        for word in (listing, setting, clearing):
            add_usual(word)

    @translation.override(None)
    def handle(self, *args: Any, **options: Any) -> None:
        """List the limits, or change one and show how it stands then."""
        using = queue_alias(options["database"])
        with told_in_one_line():
            if options["action"] == "list":
                self._list(using, options)
                return
            commit_by_itself(using)
            by = options["by"] or system_user()
            is_known = LimitState.objects.using(using).filter(pk=options["key"]).exists()
            if options["action"] == "set":
                _set(options, by=by, using=using)
            elif not operations.clear_limit(options["key"], by=by, using=using):
                raise CommandError(f"nothing was set for the limit {options['key']!r}", returncode=1)
            (found,) = operations.limit_status([options["key"]], using=using)
            self._print([found])
            if not (is_known or found.in_hand or found.blocked):
                text = (
                    "No job has had this limit yet."
                    " A task's own limit stands there with the task's path: %(example)s"
                )
                self.stderr.write(text % {"example": "shop.tasks.send_mail:tenant-42"})

    def _list(self, using: str, options: dict[str, Any]) -> None:
        most = whole_number("--limit", options["limit"], MAX_TASKS)
        keys = options["keys"] or _keys(most, using)
        found = operations.limit_status(keys, using=using)
        if options["json"]:
            self.stdout.write(
                json.dumps([asdict(limit) for limit in found], indent=2, default=timedelta.total_seconds)
            )
        else:
            self._print(found)

    def _print(self, found: list[LimitStatus]) -> None:
        lines = [("IN HAND", "BLOCKED", "RULE", "KEY")]
        for limit in found:
            rule = limit.rule or "no worker has met it yet"
            lines.append((_counted(limit.in_hand), _counted(limit.blocked), rule, one_line(limit.key)))
        for line in table(lines):
            self.stdout.write(line)


def _keys(most: int, using: str) -> list[str]:
    """Return keys with blocked jobs, also those that no worker has met, then others that have a rule."""
    blocked = blocked_keys(limit=most, using=using)
    others = LimitState.objects.using(using).exclude(pk__in=blocked).order_by("pk")
    return [*blocked, *others.values_list("pk", flat=True)[: most - len(blocked)]]


def _set(options: dict[str, Any], *, by: str, using: str) -> None:
    concurrency, rate = options["concurrency"], options["rate"]
    if concurrency is None and rate is None:
        raise misused("set needs --concurrency N, --rate N/TIME or both")
    try:
        operations.set_limit(
            options["key"],
            concurrency=None
            if concurrency is None
            else whole_number("--concurrency", concurrency, Bound(None, 0, LIMIT_CONCURRENCY.maximum)),
            rate=None if rate is None else _rate(rate, options["burst"]),
            by=by,
            using=using,
        )
    except (TypeError, ValueError) as error:
        raise misused("%(error)s", error=error) from None


def _rate(text: str, burst: str) -> Rate:
    count, slash, per = text.partition("/")
    if not slash or not count.isdecimal():
        raise misused("--rate must be like 100/m, 5/s or 20/15m, not %(value)r", value=text)
    return Rate(
        int(count),
        per=duration("--rate", per if per[:1].isdecimal() else f"1{per}"),
        burst=whole_number("--burst", burst, BURST),
    )


def _counted(count: int) -> str:
    return str(count) if count <= MAX_COUNTED_PER_LIMIT else f"over {MAX_COUNTED_PER_LIMIT}"
