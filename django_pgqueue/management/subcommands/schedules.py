"""`manage.py pgqueue schedules`: list, run, enable, disable and synchronize schedules."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.utils import translation

from ... import operations
from ...conf import are_schedules_enabled
from ...db.connections import enable_autocommit
from ...formatting import format_duration
from ...log import escape_unprintable
from ...models import Schedule
from ...operations import ScheduleStatus
from ...operations.schedules import convert_scheduled_time_to_utc
from ..base import (
    ActionSubparsers,
    BasePgQueueCommand,
    add_changed_by_option,
    database_errors_as_command_error,
    format_json,
    format_table,
    get_database_alias,
    get_system_user,
    is_valid_postgres_text,
    usage_error,
)
from ..json_output import select_attributes

LINE_WIDTH = 100
OCCURRENCES_PER_LINE = 3

JSON_FIELDS = (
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
RUN_JSON_FIELDS = ("scheduled_for", "result", "duration", "is_manual", "job_id", "has_job")


class Command(BasePgQueueCommand):
    """Inspect and manage the schedules of periodic tasks."""

    help = "Lists, runs, enables, disables and synchronizes the schedules of periodic tasks."
    examples = ("list", "runs nightly", "run nightly", "disable shop.tasks.clean_up", "sync")
    exit_codes = {
        **BasePgQueueCommand.exit_codes,
        1: "The action failed, or a database error occurred.",
        2: "Invalid arguments or settings, or an unknown schedule.",
    }

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the `list`, `runs`, `run`, `enable`, `disable` and `sync` actions and their options."""
        actions = ActionSubparsers(parser)
        action = actions.add("list", "List schedules and their next run times.", examples=["nightly --json"])
        action.add_argument("names", nargs="*", metavar="NAME", help="The schedules to list (default: all).")
        action.add_argument("--json", action="store_true", help="Print a JSON array of objects.")

        for name, description in (
            ("runs", "List a schedule's recent runs with their results and durations, newest first."),
            ("run", "Enqueue an extra job for a schedule now, even if the schedule is disabled."),
            ("enable", "Enable a schedule, starting with its next occurrence."),
            ("disable", "Disable a schedule. Jobs that are already enqueued are not affected."),
        ):
            action = actions.add(name, description, examples=["nightly"])
            action.add_argument(
                "name",
                metavar="NAME",
                help="The schedule's name, or its last dotted components if they are unambiguous.",
            )
            if name == "runs":
                action.add_argument("--json", action="store_true", help="Print a JSON array of objects.")
            elif name == "run":
                action.add_argument(
                    "--scheduled-for",
                    metavar="TIME",
                    help="The job's context.scheduled_for, for a backfill, such as 2026-03-01T03:00. A time"
                    " without a UTC offset is in the schedule's time zone (default: now).",
                )
                add_changed_by_option(action)

        actions.add(
            "sync",
            "Save the schedules declared in code and disable those no longer declared, as migrate does.",
            examples=[""],
        )

    def handle(self, *args: Any, **options: Any) -> None:
        """List, run, enable, disable or synchronize schedules, as requested on the command line."""
        using = get_database_alias(options["database"])
        with database_errors_as_command_error():
            if options["action"] == "list":
                statuses = _get_schedule_statuses(options["names"], using)
                self._print_json(statuses) if options["json"] else self._print_schedules_as_text(statuses)
                return
            if options["action"] == "runs":
                self._print_runs(_get_schedule_statuses([options["name"]], using)[0], using, options["json"])
                return
            enable_autocommit(using)
            try:
                self._apply_action_to_schedule(options["action"], using, options)
            except ValueError as error:
                raise CommandError(escape_unprintable(str(error)), returncode=1) from None

    def _apply_action_to_schedule(self, action: str, using: str, options: dict[str, Any]) -> None:
        if action == "sync":
            self.stdout.write(escape_unprintable(str(operations.sync_schedules(using=using))))
            return
        (status,) = _get_schedule_statuses([options["name"]], using)
        name = status.schedule.name
        if action == "enable":
            self._print_schedules_as_text([operations.enable_schedule(name, using=using)])
        elif action == "disable":
            self._print_schedules_as_text([operations.disable_schedule(name, using=using)])
        else:
            at = _parse_scheduled_for(options["scheduled_for"], status)
            by = options["by"] or get_system_user()
            result = operations.run_schedule(name, by, scheduled_for=at, using=using)
            if result.existing:
                self.stdout.write(
                    f"Job {result.id} already has the same unique key. No new job was enqueued."
                )
            elif at is None:
                self.stdout.write(f"Enqueued job {result.id}.")
            else:
                self.stdout.write(f"Enqueued job {result.id}, scheduled for {status.format_time(at)}.")

    def _print_schedules_as_text(self, statuses: Sequence[ScheduleStatus]) -> None:
        for status in statuses:
            state = "enabled" if status.schedule.enabled else "disabled"
            self._print_wrapped(f"{escape_unprintable(status.schedule.name)}: {state}")
            for line in _format_schedule_details(status):
                self._print_wrapped(f"    {line}")
        if not statuses:
            self.stdout.write(
                "There are no schedules. To save those declared in code, run `manage.py pgqueue schedules sync`."
            )

    def _print_wrapped(self, line: str) -> None:
        self.stdout.write(textwrap.fill(line, LINE_WIDTH, subsequent_indent=" " * 8, break_on_hyphens=False))

    @translation.override(None)
    def _print_runs(self, status: ScheduleStatus, using: str, as_json: bool) -> None:
        runs = operations.schedule_runs(status.schedule.name, using=using)
        if as_json:
            self.stdout.write(format_json([select_attributes(run, RUN_JSON_FIELDS) for run in runs]))
            return
        rows = [
            (
                status.format_time(run.scheduled_for),
                run.result,
                "-" if run.duration is None else format_duration(run.duration),
                "manual" if run.is_manual else "schedule",
                "-" if run.job_id is None else f"{run.job_id}{'' if run.has_job else ' (deleted)'}",
            )
            for run in runs
        ]
        table = format_table([("SCHEDULED FOR", "RESULT", "DURATION", "TRIGGER", "JOB"), *rows])
        self.stdout.write("\n".join(table) if runs else "This schedule has not run yet.")

    def _print_json(self, statuses: Sequence[ScheduleStatus]) -> None:
        rows = [
            {
                **select_attributes(status.schedule, JSON_FIELDS),
                "description": status.description,
                "problem": status.problem,
                "is_from_code": status.is_from_code,
                "is_overdue": status.is_overdue,
                "last_job_state": status.last_job_state,
                "last_run_at": status.last_run_at,
                "occurrences": status.occurrences,
            }
            for status in statuses
        ]
        self.stdout.write(format_json(rows))


def _parse_scheduled_for(text: str | None, status: ScheduleStatus) -> datetime | None:
    if text is None:
        return None
    try:
        return convert_scheduled_time_to_utc(datetime.fromisoformat(text), status.zone)
    except ValueError as error:
        raise usage_error(f"--scheduled-for must be a time such as 2026-03-01T03:00: {error}") from None


def _expand_schedule_name(name: str, using: str) -> str:
    """Expand a short schedule name such as `clean_up` to `shop.tasks.clean_up`, if it is unambiguous."""
    if not (name and is_valid_postgres_text(name)):
        return name
    rows = Schedule.objects.using(using)
    matches = [] if rows.filter(name=name).exists() else list(rows.filter(name__endswith=f".{name}")[:2])
    return matches[0].name if len(matches) == 1 else name


def _get_schedule_statuses(names: list[str], using: str) -> list[ScheduleStatus]:
    """Return the status of the named schedules (all if `names` is empty). Raise a usage error for unknown names."""
    names = list(dict.fromkeys(_expand_schedule_name(name, using) for name in names))
    statuses = operations.schedule_status(
        [*filter(is_valid_postgres_text, names)] if names else None, using=using
    )
    existing_names = {status.schedule.name for status in statuses}
    for name in names:
        if name not in existing_names:
            raise usage_error(f"There is no schedule {name!r:.210}. See `manage.py pgqueue schedules list`.")
    return statuses


def _format_schedule_details(status: ScheduleStatus) -> Iterator[str]:
    """Yield the lines that describe a schedule, with times in the schedule's time zone."""
    yield status.description or f"invalid rule: {escape_unprintable(status.problem)}"
    if status.last_run_at is not None:
        yield f"last run: {status.format_time(status.last_run_at)}"
    if status.last_job_state is not None:
        yield f"last job: {status.schedule.last_job_id}, {status.last_job_state}"
    for start in range(0, len(status.occurrences), OCCURRENCES_PER_LINE):
        times = map(status.format_time, status.occurrences[start : start + OCCURRENCES_PER_LINE])
        yield f"{'' if start else 'next runs:':10} {', '.join(times)}"
    if status.schedule.enabled and not are_schedules_enabled():
        yield "will not run: SCHEDULES_ENABLED is False"
    if status.is_overdue:
        yield "overdue: no worker is running, or no worker can enqueue this task"
    if status.is_removed_from_code:
        yield "no longer declared in code"
    if status.schedule.error:
        yield f"error: {escape_unprintable(status.schedule.error)}"
