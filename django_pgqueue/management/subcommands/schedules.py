"""`manage.py pgqueue schedules`: how schedules stand; run one now, enable or disable it, write those of the code."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import Any

from django.core.management.base import CommandError, CommandParser

from ... import operations
from ...db.connections import commit_by_itself
from ...log import one_line
from ...models import Schedule
from ...operations import ScheduleStatus
from ..base import (
    QueueCommand,
    add_usual,
    is_storable,
    misused,
    queue_alias,
    system_user,
    told_in_one_line,
)

COLUMNS = (
    "name",
    "task",
    "queue",
    "rule",
    "time_zone",
    "enabled",
    "catch_up",
    "overlap",
    "error",
    "last_job_id",
)


class Command(QueueCommand):
    """Exit codes: 0 all was done, 1 it could not be done or the database fails, 2 wrong usage."""

    help = "Lists, runs, enables, disables or synchronizes schedules."

    def add_arguments(self, parser: CommandParser) -> None:
        """Add a subparser for each action."""
        actions = parser.add_subparsers(dest="action", required=True, metavar="ACTION")
        listing = actions.add_parser("list", help="List schedules and their next run times.")
        listing.add_argument("names", nargs="*", metavar="NAME", help="List only these schedules.")
        listing.add_argument("--json", action="store_true", help="Print a JSON array of objects.")
        run = actions.add_parser("run", help="Enqueue an extra job now.")
        run.add_argument("--by", help="The name to record.")
        enable = actions.add_parser("enable", help="Enable a schedule.")
        disable = actions.add_parser("disable", help="Disable a schedule.")
        sync = actions.add_parser("sync", help="Save the schedules declared in code.")
        for action in (run, enable, disable):
            action.add_argument("name", metavar="NAME", help="The schedule name.")
        for action in (listing, run, enable, disable, sync):
            add_usual(action)

    def handle(self, *args: Any, **options: Any) -> None:
        """Run the action."""
        using, action = queue_alias(options["database"]), options["action"]
        with told_in_one_line():
            if action == "list":
                names = list(dict.fromkeys(_full_name(name, using) for name in options["names"]))
                found = _found(names, using)
                self._print_json(found) if options["json"] else self._print(found)
                return
            commit_by_itself(using)
            if action != "sync":
                options[action] = _full_name(options["name"], using)
                _found([options[action]], using)
            try:
                self._do(action, using, options)
            except ValueError as error:
                raise CommandError(one_line(str(error)), returncode=1) from None

    def _do(self, action: str, using: str, options: dict[str, Any]) -> None:
        if action == "sync":
            self.stdout.write(one_line(str(operations.sync_schedules(using=using))))
        elif action == "enable":
            self._print([operations.enable_schedule(options["enable"], using=using)])
        elif action == "disable":
            self._print([operations.disable_schedule(options["disable"], using=using)])
        else:
            by = options["by"] or system_user()
            result: Any = operations.run_schedule(options["run"], by, using=using)
            self.stdout.write(
                f"job {result.id} holds its unique key already"
                if result.existing
                else f"job {result.id} is enqueued"
            )

    def _print(self, found: Sequence[ScheduleStatus]) -> None:
        for status in found:
            self.stdout.write(
                f"{one_line(status.schedule.name)}: enabled"
                if status.schedule.enabled
                else f"{one_line(status.schedule.name)}: disabled"
            )
            for line in _lines(status):
                self.stdout.write(f"    {line}")
        if not found:
            self.stdout.write("There are no schedules. Those that tasks declare are written by `sync`.")

    def _print_json(self, found: Sequence[ScheduleStatus]) -> None:
        rows = [
            {
                **{name: getattr(status.schedule, name) for name in COLUMNS},
                "words": status.words,
                "problem": status.problem,
                "is_from_code": status.is_from_code,
                "is_overdue": status.is_overdue,
                "last_job_state": status.last_job_state,
                "last_run_at": status.last_run_at,
                "occurrences": status.occurrences,
            }
            for status in found
        ]
        self.stdout.write(json.dumps(rows, indent=2, default=lambda at: at.isoformat()))


def _full_name(given: str, using: str) -> str:
    """Return the name of the one schedule whose name, mostly its task's path, ends so; else what was given."""
    if not (given and is_storable(given)):
        return given
    rows = Schedule.objects.using(using)
    ends = [] if rows.filter(name=given).exists() else list(rows.filter(name__endswith=f".{given}")[:2])
    return ends[0].name if len(ends) == 1 else given


def _found(names: list[str], using: str) -> list[ScheduleStatus]:
    """Return how these schedules stand, or all. Raises CommandError (exit code 2) for a name that none has."""
    found = operations.schedule_status([*filter(is_storable, names)] if names else None, using=using)
    known = {status.schedule.name for status in found}
    for name in names:
        if name not in known:
            text = "there is no schedule %(name)s: `manage.py pgqueue schedules list` lists them"
            raise misused(text, name=f"{name!r:.210}")
    return found


def _lines(status: ScheduleStatus) -> Iterator[str]:
    """Give what there is to say of a schedule; its occurrences as the clocks of its own time zone show them."""
    yield status.words or f"its rule cannot be read: {one_line(status.problem)}"
    if status.last_run_at is not None:
        yield f"last run: {status.on_clocks(status.last_run_at)}"
    if status.last_job_state is not None:
        yield f"last job: {status.schedule.last_job_id}, {status.last_job_state}"
    if status.occurrences:
        yield f"next runs: {', '.join(map(status.on_clocks, status.occurrences))}"
    if status.is_overdue:
        yield "overdue: no worker runs, or none can make its job"
    if status.has_left_code:
        yield "no task declares it any more"
    if status.schedule.error:
        yield f"error: {one_line(status.schedule.error)}"
