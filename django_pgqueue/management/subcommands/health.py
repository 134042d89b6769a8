"""`manage.py pgqueue health`: whether the queue needs somebody, as one line and an exit code for monitoring."""

from __future__ import annotations

from enum import IntEnum
from typing import Any, NoReturn

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import CommandError, CommandParser
from django.db import DatabaseError, InterfaceError
from django.utils import translation

from ... import conf
from ...constants import STATUS_TIMEOUT
from ...log import one_line
from ...monitoring.health import NO_WORKER, REJECTIONS, Problem, QueueHealth, Severity
from ...monitoring.overview import Overview
from ...monitoring.status import Health, counted
from ..base import PipeSafeCommand, queue_alias, queue_names, seconds, told
from ..thresholds import add_judging, look, thresholds_given

OF_A_QUEUE = {*QueueHealth.values, NO_WORKER, REJECTIONS}


class Code(IntEnum):
    """The exit codes, as monitoring plugins have them."""

    OK = 0
    WARNING = 1
    CRITICAL = 2
    UNKNOWN = 3


class Command(PipeSafeCommand):
    """Exit codes: 0 all is well, 1 warning, 2 critical, 3 unknown: no database, no tables, wrong usage."""

    help = (
        "Says in one line whether the queue needs somebody, the worst first."
        " Exit code 0: no; 1: a warning; 2: jobs stand still; 3: nobody can tell."
    )
    # A probe runs every few seconds, and Django's checks import the whole project.
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the options."""
        parser.add_argument(
            "--queue-name",
            default="*",
            metavar="NAMES",
            help=(
                "Only problems of these queues, comma-separated (default: *, every queue, with workers,"
                " failures, schedules and snapshots)."
            ),
        )
        parser.add_argument(
            "--critical-only",
            action="store_true",
            help="Exit with 0 for warnings; the line still has them.",
        )
        add_judging(parser)
        # Argparse would exit with 2, which is "critical" here.
        parser.error = self._refuse  # type: ignore[method-assign]

    @translation.override(None)
    def handle(self, *args: Any, **options: Any) -> None:
        """Print the line, and exit with its code unless that is 0."""
        try:
            code, text = _judged(options)
        except (CommandError, ImproperlyConfigured, TimeoutError) as error:
            code, text = Code.UNKNOWN, str(error)
        except (DatabaseError, InterfaceError) as error:
            code, text = Code.UNKNOWN, told(error)
        self.stdout.write(f"{code.name}: {one_line(' '.join(text.split()))}")
        if code and not (code == Code.WARNING and options["critical_only"]):
            raise SystemExit(int(code))

    def _refuse(self, message: str) -> NoReturn:
        self.stdout.write(f"{Code.UNKNOWN.name}: {message}")
        raise SystemExit(int(Code.UNKNOWN))


def _judged(options: dict[str, Any]) -> tuple[Code, str]:
    names = queue_names("--queue-name", options["queue_name"])
    found = look(
        names,
        thresholds=thresholds_given(options),
        using=queue_alias(options["database"]),
        within=seconds("--timeout", options["timeout"], STATUS_TIMEOUT),
    )
    if names and (lost := _mistaken(found)):
        return Code.UNKNOWN, f"no backend in TASKS lists the queue {lost!r}, and it has no jobs"
    problems = [each for each in found.problems if names is None or each.about in OF_A_QUEUE]
    return _worst(problems) if problems else (Code.OK, _well(found))


def _mistaken(found: Overview) -> str | None:
    """Return a queue whose name must be a mistake: one that has no jobs, while all that may have some are listed."""
    if not all(conf.queues_of(alias) for alias in conf.backend_aliases()):
        return None
    return next((queue.name for queue in found.queues if not queue.status.is_known), None)


def _worst(problems: list[Problem]) -> tuple[Code, str]:
    first, *others = problems
    said = first.text
    if others:
        said = f"{said} (and {len(others)} more: manage.py pgqueue status)"
    return Code.CRITICAL if first.level == Severity.CRITICAL else Code.WARNING, said


def _well(found: Overview) -> str:
    due = sum(queue.status.ready + queue.status.overdue for queue in found.queues)
    running = sum(queue.status.running for queue in found.queues)
    alive = sum(worker.health == Health.ALIVE for worker in found.workers)
    return f"{counted(due)} jobs due, {counted(running)} running, {alive} workers"
