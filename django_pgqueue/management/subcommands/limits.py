"""`manage.py pgqueue limits`: list concurrency and rate limits, and set or clear overrides."""

from __future__ import annotations

from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.utils import translation

from ... import operations
from ...constants import BURST, LIMIT_CONCURRENCY, MAX_TASKS, OptionRange
from ...db.connections import enable_autocommit
from ...log import escape_unprintable
from ...models import LimitState
from ...monitoring.counts import rank_limit_keys_by_blocked_jobs
from ...monitoring.status import LimitStatus
from ...operations.limits import validate_limit_key
from ...tasks.limits import Rate
from ..base import (
    ActionSubparsers,
    BasePgQueueCommand,
    add_changed_by_option,
    database_errors_as_command_error,
    format_json,
    format_table,
    get_database_alias,
    get_system_user,
    parse_integer,
    suggest_close_matches,
    usage_error,
)
from ..filters import parse_duration
from ..json_output import select_attributes

DEFAULT_LIST_LIMIT = 50
# The number of limit keys to search for a "Did you mean" suggestion.
MAX_COMPARED_KEYS = 1_000
JSON_KEYS = ("key", "concurrency", "rate", "burst", "active", "blocked", "next_token_in")


class Command(BasePgQueueCommand):
    """List concurrency and rate limits, and override them at runtime without changing task code."""

    help = "Lists concurrency and rate limits, and sets or clears overrides."
    examples = ("list", "set shop.tasks.send_mail:tenant-42 --rate 100/m")
    exit_codes = {
        **BasePgQueueCommand.exit_codes,
        1: "There is no override to clear, or a database error occurred.",
    }

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the `list`, `set` and `clear` actions and their options."""
        actions = ActionSubparsers(parser)
        action = actions.add(
            "list", "List limits, starting with the one that blocks the most jobs.", examples=["--limit 10"]
        )
        action.add_argument("keys", nargs="*", metavar="KEY", help="The limit keys to list (default: all).")
        action.add_argument(
            "--limit",
            default=DEFAULT_LIST_LIMIT,
            metavar="N",
            help="List at most N limits if no keys are given (default: %(default)s).",
        )
        action.add_argument("--json", action="store_true", help="Print a JSON array of objects.")

        action = actions.add(
            "set",
            "Override a limit's concurrency, its rate, or both.",
            examples=["KEY --concurrency 5", "KEY --rate 100/m --burst 10"],
        )
        action.add_argument("key", metavar="KEY", help="The limit key, as shown by `list`.")
        action.add_argument("--force", action="store_true", help="Accept a key that no job currently uses.")
        add_changed_by_option(action)
        add = action.add_argument_group("overrides").add_argument
        add(
            "--concurrency",
            metavar="N",
            help="The maximum number of active (ready or running) jobs. 0 keeps all further jobs blocked.",
        )
        add("--rate", metavar="N/PERIOD", help="The maximum start rate, such as 100/m, 5/s or 20/15m.")
        add(
            "--burst",
            metavar="N",
            help=(
                "With --rate, the number of jobs that may start together"
                " (default: as many as the rate allows in 50 ms, rounded up)."
            ),
        )

        action = actions.add(
            "clear", "Remove a limit's overrides, so that the declared values apply again.", examples=["KEY"]
        )
        action.add_argument("key", metavar="KEY", help="The limit key, as shown by `list`.")
        add_changed_by_option(action)

    @translation.override(None)
    def handle(self, *args: Any, **options: Any) -> None:
        """Run the selected action and print the status of the affected limits."""
        using = get_database_alias(options["database"])
        with database_errors_as_command_error():
            if options["action"] == "list":
                self._list_limits(using, options)
                return
            enable_autocommit(using)
            by = options["by"] or get_system_user()
            if options["action"] == "set":
                _set_limit_override(options, by=by, using=using)
            elif not operations.clear_limit(options["key"], by=by, using=using):
                hint = _suggest_keys_if_unknown(options["key"], using) or ""
                raise CommandError(f"Limit {options['key']!r} has no overrides.{hint}", returncode=1)
            (status,) = operations.limit_status([options["key"]], using=using)
            self._print_table([status])

    def _list_limits(self, using: str, options: dict[str, Any]) -> None:
        max_keys = parse_integer("--limit", options["limit"], MAX_TASKS)
        keys = options["keys"] or _get_limit_keys_to_list(max_keys, using)
        statuses = operations.limit_status(keys, using=using)
        if options["json"]:
            self.stdout.write(format_json([select_attributes(limit, JSON_KEYS) for limit in statuses]))
        else:
            self._print_table(statuses)

    def _print_table(self, statuses: list[LimitStatus]) -> None:
        rows = [("ACTIVE", "BLOCKED", "RULE", "KEY")]
        for limit in statuses:
            rule = limit.rule or "not yet seen by a worker"
            rows.append(
                (
                    f"{limit.active:,}",
                    f"{limit.blocked:,}",
                    rule,
                    escape_unprintable(limit.key),
                )
            )
        for line in format_table(rows):
            self.stdout.write(line)


def _get_limit_keys_to_list(max_keys: int, using: str) -> list[str]:
    """Return the keys of up to `max_keys` concurrency and rate limits for `pgqueue limits list`.

    Limits that are blocking jobs come first, even if no worker has stored their state yet.
    """
    blocked = rank_limit_keys_by_blocked_jobs(limit=max_keys, using=using)
    other_limits = LimitState.objects.using(using).exclude(pk__in=blocked).order_by("pk")
    return [*blocked, *other_limits.values_list("pk", flat=True)[: max_keys - len(blocked)]]


def _set_limit_override(options: dict[str, Any], *, by: str, using: str) -> None:
    concurrency, rate = options["concurrency"], options["rate"]
    if concurrency is None and rate is None:
        raise usage_error("Specify --concurrency, --rate, or both.")
    key = options["key"]
    try:
        if concurrency is not None:
            bound = OptionRange(None, 0, LIMIT_CONCURRENCY.maximum)
            concurrency = parse_integer("--concurrency", concurrency, bound)
        rate = None if rate is None else _parse_rate(rate, options["burst"])
        validate_limit_key(key)
        if not options["force"] and (hint := _suggest_keys_if_unknown(key, using)) is not None:
            hint = hint or (
                " The key of a per-task limit starts with the task's path, as in shop.tasks.send_mail:tenant-42."
            )
            raise usage_error(f"No job uses the limit {key!r}.{hint} To set it anyway, pass --force.")
        operations.set_limit(key, concurrency=concurrency, rate=rate, by=by, using=using)
    except (TypeError, ValueError) as error:
        raise usage_error(str(error)) from None


def _suggest_keys_if_unknown(key: str, using: str) -> str | None:
    """Return None if the limit is stored or has jobs, and otherwise a sentence with similar keys, if there are any."""
    (status,) = operations.limit_status([key], using=using)
    if status.active or status.blocked or LimitState.objects.using(using).filter(pk=key).exists():
        return None
    return suggest_close_matches(key, _get_limit_keys_to_list(MAX_COMPARED_KEYS, using))


def _parse_rate(text: str, burst: str | None) -> Rate:
    count, slash, period = text.partition("/")
    if not slash or not count.isdecimal():
        raise usage_error(f"--rate must be N/PERIOD, such as 100/m, 5/s or 20/15m, got {text!r}.")
    return Rate(
        int(count),
        per=parse_duration("--rate", period if period[:1].isdecimal() else f"1{period}"),
        burst=None if burst is None else parse_integer("--burst", burst, BURST),
    )
