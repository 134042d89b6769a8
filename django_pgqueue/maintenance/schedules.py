"""Correct the stored schedules if nobody has run `migrate`, or if a container with old code ran it last.

Every worker runs `ScheduleCorrector` on its maintenance thread, which owns all its state. Old and new workers run side
by side during a deploy, and neither knows which is which. Two rules keep them from overwriting each other:

- A worker never replaces a version that another live worker declares. Each worker lists its versions in its own row.
- A worker never replaces a version that was saved after the worker started, because its own code is probably older.
  The exception is a *reversal*: a sync that restored the version from before a recent change. That is either an old
  container or a rollback. The worker gives the workers of a rollback some time to start, and then undoes it. If they
  start later, they restore their version once the newer workers have gone.
"""

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any

from django.db import DatabaseError
from django.db.models.expressions import RawSQL
from django.db.models.functions import Now

from ..conf import are_schedules_enabled, get_settings_module_name
from ..db.connections import atomic_with_short_lock_timeout
from ..db.errors import first_line_of_error, is_lock_timeout, is_transient_error
from ..log import log_extra, logger
from ..models import Schedule, Worker
from ..policies import schedule_sync as sync
from ..policies.schedule_sync import DeclaredSchedules, SchedulePair
from ..policies.schedules import Scheduler
from ..tasks.schedules import get_declared_schedules

CHECK_SECONDS = 30.0  # While a correction is waiting, every run checks.
REVERSAL_GRACE_SECONDS = 30.0


@dataclass(slots=True, kw_only=True)
class ScheduleCorrector:
    """Saves the schedules that this worker's code declares, when that cannot disturb a deploy.

    Create it when the worker starts, before any job has run. `dead_after` is the time without a heartbeat after which
    another worker no longer counts.
    """

    worker: str
    dead_after: timedelta
    using: str
    _started_at: float = math.inf  # The database's time when other workers could first see this worker's row.
    # Which other modules get imported depends on the jobs, so workers would disagree about their schedules.
    _names_at_start: frozenset[str] = field(default_factory=lambda: frozenset(get_declared_schedules()))
    _check_at: float = 0.0
    _last_error: str = ""

    def run_once(self) -> int:
        """Report this worker's versions, make the corrections that are safe now, and return their number."""
        if time.monotonic() < self._check_at:
            return 0
        try:
            corrected, is_settled = self._report_and_correct()
        except DatabaseError as error:
            if is_transient_error(error) or is_lock_timeout(error):
                raise
            self._log_error(first_line_of_error(error))
            corrected, is_settled = [], True
        if is_settled:
            self._check_at = time.monotonic() + CHECK_SECONDS
        if corrected:
            logger.info(
                "Updated the stored schedules to match this worker's code: %s",
                ", ".join(corrected),
                extra=log_extra("schedules_corrected"),
            )
            # Set their first run times now, because a worker with --batch may have made its only pass already.
            scheduler = Scheduler(using=self.using)
            while scheduler.run_once():
                pass
        return len(corrected)

    def _report_and_correct(self) -> tuple[list[str], bool]:
        """Return the names of the corrected schedules, and whether nothing is left to try again soon."""
        if not are_schedules_enabled():
            return [], self._report_versions({})
        rows = list(Schedule.objects.using(self.using).filter(declared__isnull=False))
        declared = sync.load_declared_schedules(rows, self.using)
        names = self._names_at_start.union(row.name for row in rows if row.declared)
        modules = {row.task.rpartition(".")[0] for row in rows if row.declared}  # Every worker imports these.
        by_name = {
            name: each
            for name, each in declared.by_name.items()
            if name in names or each.task.rpartition(".")[0] in modules
        }
        declared = replace(declared, by_name=by_name)
        versions = {name: sync.get_declared_version(each) for name, each in declared.by_name.items()}
        is_reported = self._report_versions({"project": get_settings_module_name(), "versions": versions})
        # A manual schedule may have the name of a new declaration.
        if new_names := versions.keys() - {row.name for row in rows}:
            rows += Schedule.objects.using(self.using).filter(name__in=new_names, declared__isnull=True)
        differences = _find_differences(rows, declared)
        corrected = self._correct(declared) if self._select_safe(differences) else []
        return corrected, is_reported and len(corrected) >= len(differences)

    def _report_versions(self, report: dict[str, Any]) -> bool:
        """Save the report in this worker's row if it differs. Return False if the heartbeat has not created the row."""
        own = Worker.objects.using(self.using).filter(pk=self.worker)
        row = own.values_list("schedules", RawSQL("extract(epoch FROM started_at)::float8", ())).first()
        if row is None:
            return False
        stored, self._started_at = row
        if stored != report:
            with atomic_with_short_lock_timeout(self.using):
                own.update(schedules=report)
        return True

    def _correct(self, declared: DeclaredSchedules) -> list[str]:
        """Lock the schedules and decide again, because `migrate` or another worker may have changed them."""
        names = []
        with atomic_with_short_lock_timeout(self.using):
            pairs = self._select_safe(
                _find_differences(list(sync.lock_schedules(declared, self.using)), declared)
            )
            now = sync.fetch_database_time(self.using)
            for pair in pairs:
                row, declaration = pair
                if row is None:
                    assert declaration is not None
                    sync.create_schedule(declaration, now, self.using)
                elif declaration is None:
                    sync.disable_undeclared_schedule(row, now)
                else:
                    changes = sync.find_changed_columns(row, declaration, enable=row.disabled_by_sync)
                    if not (row.enabled or row.disabled_by_sync):
                        changes["error"] = row.error  # The error lets `migrate` enable the schedule again.
                    has_same_timing = (row.rule, row.time_zone) == (declaration.rule, declaration.time_zone)
                    if has_same_timing and self._predates_last_sync(row):
                        # Run an occurrence that fell due during the reversal.
                        changes.pop("next_run_at", None)
                    sync.update_schedule(row, declaration, changes, now)
                names.append(_get_stored_name(pair))
        return names

    def _select_safe(self, differences: Sequence[SchedulePair]) -> list[SchedulePair]:
        if not differences:
            return []
        now = sync.fetch_database_time(self.using)
        others = (
            Worker.objects.using(self.using)
            .filter(seen_at__gt=Now() - self.dead_after)
            .exclude(pk=self.worker)
        )
        reports = list(others.values_list("schedules", flat=True))
        return [
            pair
            for pair in differences
            if not self._may_be_newer(pair.row, now)
            and not any(_declares_stored(each, pair) for each in reports)
        ]

    def _may_be_newer(self, row: Schedule | None, now: float) -> bool:
        last = sync.get_last_sync(row)
        if last is None or not self._predates_last_sync(row):
            return False
        return not (last["is_reversal"] and now - last["at"] >= REVERSAL_GRACE_SECONDS)

    def _predates_last_sync(self, row: Schedule | None) -> bool:
        last = sync.get_last_sync(row)
        return last is not None and self._started_at < last["at"]

    def _log_error(self, message: str) -> None:
        if message != self._last_error:
            self._last_error = message
            logger.error(
                "Could not compare the stored schedules with the code, or correct them: %s",
                message,
                extra=log_extra("schedules_not_written"),
            )


def _find_differences(rows: Sequence[Schedule], declared: DeclaredSchedules) -> list[SchedulePair]:
    pairs, _kept = sync.match_schedules(rows, declared)
    return [
        SchedulePair(row, declaration)
        for row, declaration in pairs
        if sync.get_stored_version(row) != sync.get_declared_version(declaration)
        and (row is None or row.declared is not None)
        and (declaration is not None or _is_surely_removed(row, declared))
    ]


def _is_surely_removed(row: Schedule | None, declared: DeclaredSchedules) -> bool:
    """Return False if the declaration may be in other settings, or in a module that this worker cannot import."""
    settings_module = row and row.declared and row.declared.get("settings_module")
    return settings_module == (get_settings_module_name() or "") and not declared.failed_modules


def _declares_stored(report: dict[str, Any] | None, pair: SchedulePair) -> bool:
    """Return whether another worker's code agrees with the database. Without a report, assume that it does."""
    if report is None:
        return True
    stored = sync.get_stored_version(pair.row)
    if not stored and report.get("project", "") != get_settings_module_name():
        return False  # Every other project lacks this schedule, and so does a worker that runs no schedules.
    return bool(report.get("versions", {}).get(_get_stored_name(pair), "") == stored)


def _get_stored_name(pair: SchedulePair) -> str:
    named = pair.row or pair.declaration
    assert named is not None
    return named.name
