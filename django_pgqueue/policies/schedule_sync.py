"""Compare the schedules declared in code with the stored ones, and save the differences.

`migrate` and `operations.sync_schedules()` save every difference. `maintenance.schedules` saves only those that cannot
disturb a deploy. For that purpose, a schedule's *version* is a hash of its declaration, or empty if it is not declared.
"""

import json
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from hashlib import sha256
from typing import Any, NamedTuple

from django.apps import apps
from django.db import transaction
from django.db.models import Q, QuerySet

from ..conf import get_settings_module_name
from ..db.sql import fetch_all
from ..models import Schedule
from ..tasks.backends import get_schedule_databases
from ..tasks.registry import discover_tasks, is_task_module_outside_project, iter_task_aliases
from ..tasks.schedules import ScheduleDeclaration, get_declared_schedules, load_schedules_from_settings

VERSIONED_FIELDS = ("task", "arguments", "queue", "rule", "time_zone", "catch_up", "overlap")
# For this long after a change, a sync that restores the previous version may come from a container with old code.
REVERSAL_SECONDS = 24 * 3600


@dataclass(frozen=True, slots=True, kw_only=True)
class DeclaredSchedules:
    """The schedules that this process declares for one database.

    Attributes:
        by_name: The valid declarations.
        invalid_entries: The error of each invalid entry of the SCHEDULES option, by name.
        failed_modules: The task modules that cannot be imported.
    """

    by_name: Mapping[str, ScheduleDeclaration]
    invalid_entries: Mapping[str, str]
    failed_modules: Collection[str]


class SchedulePair(NamedTuple):
    """A stored schedule and its declaration. A new schedule has no row, and a removed one has no declaration."""

    row: Schedule | None
    declaration: ScheduleDeclaration | None


def save_declared_schedules(using: str) -> dict[str, list[str]]:
    """Save every difference, and return the schedules' names by the fields of `SyncResult`.

    Raise ValueError afterwards if a declaration is invalid, or has the name of a manually created schedule.
    """
    known = list(Schedule.objects.using(using).filter(declared__isnull=False))
    declared = load_declared_schedules(known, using)
    errors = [*declared.invalid_entries.values()]
    if not (known or declared.by_name or errors):
        return {}
    names: dict[str, list[str]] = defaultdict(list)
    with transaction.atomic(using=using):
        pairs, names["kept"] = match_schedules(lock_schedules(declared, using), declared)
        now = fetch_database_time(using)
        for row, declaration in pairs:
            if row is None:
                assert declaration is not None
                create_schedule(declaration, now, using)
                names["added"].append(declaration.name)
            elif declaration is None:
                disable_undeclared_schedule(row, now)
                names["disabled"].append(row.name)
            elif row.declared is None:
                errors.append(
                    f"The schedule {row.name!r} of {declaration.task} conflicts with a manually created schedule"
                    f" of {row.task} that has the same name. Rename the schedule in your code, or delete the"
                    " manually created one."
                )
            else:
                changes = find_changed_columns(
                    row, declaration, enable=bool(row.error or row.disabled_by_sync)
                )
                update_schedule(row, declaration, changes, now)
                if changes:
                    names[_classify_schedule_change(changes)].append(declaration.name)
    if errors:
        raise ValueError(" ".join(errors))
    return names


def load_declared_schedules(known: Sequence[Schedule], using: str) -> DeclaredSchedules:
    """Import the project's task modules, including those of the `known` rows, and return their schedules."""
    import_errors = discover_tasks(
        *{row.task.rpartition(".")[0] for row in known if _may_still_be_declared_in_code(row)}
    )
    _valid_entries, invalid_entries = load_schedules_from_settings()
    by_name = {
        name: each for name, each in get_declared_schedules().items() if using in get_schedule_databases(each)
    }
    return DeclaredSchedules(by_name=by_name, invalid_entries=invalid_entries, failed_modules=import_errors)


def lock_schedules(declared: DeclaredSchedules, using: str) -> QuerySet[Schedule]:
    """Lock and return the schedules that have ever been declared, or that have the name of a declaration."""
    rows = Schedule.objects.using(using).filter(Q(declared__isnull=False) | Q(name__in=declared.by_name))
    return rows.order_by("pk").select_for_update(no_key=True)


def match_schedules(
    rows: Collection[Schedule], declared: DeclaredSchedules
) -> tuple[list[SchedulePair], list[str]]:
    """Pair this project's schedules with their declarations. Also return those whose module cannot be imported."""
    matched = {row.name: row for row in rows if row.name in declared.by_name}
    missing = [
        row
        for row in rows
        if row.name not in matched
        and row.name not in declared.invalid_entries
        and _was_declared_by_this_project(row)
    ]
    kept = [row.name for row in missing if row.task.rpartition(".")[0] in declared.failed_modules]
    undeclared = [row for row in missing if row.name not in kept]
    unmatched = [each for name, each in declared.by_name.items() if name not in matched]
    renamed = _find_renamed_schedules(undeclared, unmatched)
    matched |= renamed
    # Concurrent syncs insert new schedules in the same order.
    pairs = [SchedulePair(matched.get(name), declared.by_name[name]) for name in sorted(declared.by_name)]
    return pairs + [SchedulePair(row, None) for row in undeclared if row not in renamed.values()], kept


def create_schedule(declaration: ScheduleDeclaration, now: float, using: str) -> None:
    """Insert a schedule, unless a concurrent sync has just done so."""
    row = Schedule(name=declaration.name, **declaration.get_fields_changed_since(None))
    row.last_sync = _build_last_sync(row, declaration, now)
    row.declared = _serialize_schedule_declaration(declaration)
    Schedule.objects.using(using).bulk_create([row], ignore_conflicts=True)


def disable_undeclared_schedule(row: Schedule, now: float) -> None:
    """Disable a locked schedule whose declaration has been removed."""
    # A schedule disabled by an operator has no error. It must stay disabled if the declaration returns.
    disabled_by_sync = row.enabled or bool(row.error)
    last_sync = _build_last_sync(row, None, now)
    _update_row(
        row, declared={}, enabled=False, error="", disabled_by_sync=disabled_by_sync, last_sync=last_sync
    )


def find_changed_columns(row: Schedule, declaration: ScheduleDeclaration, *, enable: bool) -> dict[str, Any]:
    """Return the columns to write. A field counts only if the code has changed it, which preserves manual edits."""
    changes = declaration.get_fields_changed_since(row.declared, row.arguments)
    if row.name != declaration.name:
        changes["name"] = declaration.name
    if enable and not row.enabled:
        changes["enabled"] = True
    if changes.keys() & {"rule", "time_zone", "enabled"}:
        changes["next_run_at"] = None
    return changes


def update_schedule(
    row: Schedule, declaration: ScheduleDeclaration, changes: dict[str, Any], now: float
) -> None:
    """Write the changed columns of a locked schedule, and remember its declaration."""
    declared = _serialize_schedule_declaration(declaration)
    if changes or declared != row.declared:
        columns = {"declared": declared, "error": "", "disabled_by_sync": False}
        _update_row(row, **columns | changes, last_sync=_build_last_sync(row, declaration, now))


def get_declared_version(declaration: ScheduleDeclaration | None) -> str:
    """Return the version of a schedule in this process's code."""
    return "" if declaration is None else _hash_declaration(declaration.name, declaration.field_values)


def get_stored_version(row: Schedule | None) -> str:
    """Return the version that the last sync has saved. An operator's edits do not change it."""
    return _hash_declaration(row.name, row.declared) if row and row.declared else ""


def get_last_sync(row: Schedule | None) -> Mapping[str, Any] | None:
    """Return the record of how a schedule got its version, or None if an earlier release of the queue has saved it."""
    if row and isinstance(row.last_sync, dict) and row.last_sync.get("version") == get_stored_version(row):
        return row.last_sync
    return None


def fetch_database_time(using: str) -> float:
    """Return the database's time in seconds since the epoch."""
    return float(fetch_all("SELECT extract(epoch FROM statement_timestamp())", {}, using)[0][0])


def _build_last_sync(row: Schedule, declaration: ScheduleDeclaration | None, now: float) -> Any:
    old, new, last = get_stored_version(row), get_declared_version(declaration), get_last_sync(row)
    if old == new:
        return row.last_sync
    is_return = last is not None and last["replaced"] == new and now - last["at"] < REVERSAL_SECONDS
    # The reversal of a reversal restores the newer version, as when a release is deployed again after a rollback.
    is_reversal = is_return and not (last and last["is_reversal"])
    return {"version": new, "replaced": old, "at": now, "is_reversal": is_reversal}


def _hash_declaration(name: str, values: Mapping[str, Any]) -> str:
    # PostgreSQL reorders the keys of stored JSON, and returns 1e20 as an integer.
    text = json.dumps([name, *map(values.get, VERSIONED_FIELDS)])
    normalized = json.loads(text, parse_int=Decimal, parse_float=Decimal)
    text = json.dumps(normalized, sort_keys=True, default=lambda number: [*number.as_integer_ratio()])
    return sha256(text.encode()).hexdigest()[:16]


def _update_row(row: Schedule, **columns: Any) -> None:
    Schedule.objects.using(row._state.db).filter(pk=row.pk).update(**columns)


def _may_still_be_declared_in_code(row: Schedule) -> bool:
    """Return whether a schedule was declared at the last sync, and its app, if it has one, is still installed.

    The files of an uninstalled app may remain, and importing them would declare its schedules again.
    """
    if not row.declared:
        return False
    app_name = row.declared.get("app")
    return app_name is None or apps.is_installed(app_name)


def _serialize_schedule_declaration(declaration: ScheduleDeclaration) -> dict[str, Any]:
    """Return a JSON snapshot of a schedule as declared in code, stored to detect later changes to the code."""
    app_config = apps.get_containing_app_config(declaration.task)
    return {
        **declaration.field_values,
        # Older code would take a layout inside the arguments for a change, and overwrite an operator's edits.
        **({"layout": declaration.layout} if declaration.layout else {}),
        "app": app_config.name if app_config else None,
        "aliases": [alias for alias, path in iter_task_aliases() if path == declaration.task],
        "settings_module": get_settings_module_name() or "",
    }


def _was_declared_by_this_project(row: Schedule) -> bool:
    """Return whether a stored schedule belongs to this Django project, not another that shares the database.

    The name of the settings module identifies the project even after the task's app has been removed.
    """
    if not row.declared:
        return False
    has_same_settings = row.declared.get("settings_module", "") == get_settings_module_name()
    return has_same_settings or not is_task_module_outside_project(row.task)


def _find_renamed_schedules(
    rows: Sequence[Schedule], declarations: Sequence[ScheduleDeclaration]
) -> dict[str, Schedule]:
    """Detect schedules that were renamed in code, and return their database rows keyed by new name.

    A schedule counts as renamed if a newly declared one has the same task and arguments. If several match,
    one with the same timing is preferred.
    """
    pairs = [(row, each) for row in rows for each in declarations if _has_same_task_and_arguments(row, each)]
    renamed: dict[str, Schedule] = {}
    for row, declaration in sorted(pairs, key=lambda pair: pair[0].rule != pair[1].rule):
        if row not in renamed.values():
            renamed.setdefault(declaration.name, row)
    return renamed


def _has_same_task_and_arguments(row: Schedule, declaration: ScheduleDeclaration) -> bool:
    """Return whether a stored schedule has the same task and arguments as a schedule declared in code.

    A task that was renamed counts as the same task if it lists its old path in `aliases`.
    """
    saved, current = row.declared or {}, _serialize_schedule_declaration(declaration)
    # After a rollback, only the saved aliases connect the two paths of a renamed task.
    shared_paths = {row.task, *saved.get("aliases", ())} & {declaration.task, *current["aliases"]}
    return bool(shared_paths) and saved.get("arguments") == current["arguments"]


def _classify_schedule_change(changes: dict[str, Any]) -> str:
    if "name" in changes:
        return "renamed"
    return "enabled" if "enabled" in changes else "changed"
