"""Capture and compare the effects of a task's runs, for `assert_idempotent()`.

An effect consists of the rows that a run inserted, changed or deleted, the emails that it sent, and any value that the
test observes.
"""

import json
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from django.core import mail
from django.db import connections
from django.db.models import QuerySet

from ... import models
from ...models import Job
from ..runner import shorten


@dataclass(frozen=True, slots=True, kw_only=True)
class SideEffectSnapshot:
    """The side effects of one run of a task: changed rows, emails and the test's `observe()` return value."""

    rows: TableChanges
    emails: TableRowChanges  # Each email is a new row of _OUTBOX.
    value: Any


@dataclass(frozen=True, slots=True, kw_only=True)
class SideEffectDifference:
    """How a task's side effects after an injected fault differ from those of a normal run.

    Attributes:
        rows: A description of the differing rows, or an empty string.
        emails: A description of the differing emails, or an empty string.
        value: A description of the differing `observe` value, or an empty string.
        is_external: Whether the emails or the observed value differ although the rows match.
    """

    rows: str
    emails: str
    value: str
    is_external: bool

    def __bool__(self) -> bool:
        return bool(self.rows or self.emails or self.value)

    def __str__(self) -> str:
        return "\n".join(filter(None, [self.rows, self.emails, self.value]))


class SideEffectTracker:
    """Record a job's side effects, such as changed rows, and compare them between runs."""

    def __init__(
        self, using: str, *, job_id: int, observe: Callable[[], Any] | None, rows: bool, outbox: bool
    ) -> None:
        self._observe = observe
        self._tables = TableChangeTracker(using, job_id=job_id) if rows else None
        self._call_observe_callback()  # Let `observe` clear anything that it recorded during test setup.
        self._earlier_emails = [*getattr(mail, "outbox", ())] if outbox else None
        self._varying_columns: dict[str, set[str]] = {}
        self.initial = SideEffectSnapshot(rows={}, emails=_NO_CHANGES, value=self._call_observe_callback())

    def capture_changes_and_roll_back(self, rollback: Callable[[], object]) -> SideEffectSnapshot:
        """Return a snapshot of the job's side effects, and call `rollback` to undo them.

        Raise AssertionError if the test's `observe` callback does not return its initial value after the
        rollback, because one run would then affect the next.
        """
        # Read the outbox first, because `observe` may clear it.
        emails = _NO_CHANGES if self._earlier_emails is None else _find_new_emails(self._earlier_emails)
        value = self._call_observe_callback()
        if self._tables is None:
            rows: TableChanges = {}
            rollback()
        else:
            rows = self._tables.capture_changes_and_roll_back(rollback)
        if (leftover := self._call_observe_callback()) != self.initial.value:
            raise AssertionError(
                f"`observe` returned {shorten(repr(leftover))} between runs, but "
                f"{shorten(repr(self.initial.value))} before the first run. It must reset its state on each "
                "call, for example by clearing the list of recorded calls."
            )
        return SideEffectSnapshot(rows=rows, emails=emails, value=value)

    def ignore_nondeterministic_columns(self, first: SideEffectSnapshot, other: SideEffectSnapshot) -> None:
        """Stop comparing columns, such as timestamps, that differ even between two normal runs of a job."""
        pairs = {
            table: (first.rows[table], other.rows[table]) for table in first.rows.keys() & other.rows.keys()
        }
        for table, changes in {**pairs, _OUTBOX: (first.emails, other.emails)}.items():
            one, two = (_count_column_values(change.new) for change in changes)
            varying = {name for name in one.keys() | two.keys() if one.get(name) != two.get(name)}
            self._varying_columns.setdefault(table, set()).update(varying)

    def compare_side_effects(
        self, actual: SideEffectSnapshot, expected: SideEffectSnapshot
    ) -> SideEffectDifference:
        """Compare two runs of a job by their changed rows, their emails and the test's `observe()` return values."""
        lines = []
        for table in sorted(actual.rows.keys() | expected.rows.keys()):
            written, wanted = (each.rows.get(table, _NO_CHANGES) for each in (actual, expected))
            extra, missing = self._compare_new_rows(table, written, wanted)
            # Do not report an updated row again as a removed row.
            lines += _describe_row_differences(table, extra, missing) or [
                *_format_rows(f"{table}, missing", written.removed - wanted.removed),
                *_format_rows(f"{table}, not deleted", wanted.removed - written.removed),
            ]
        rows, emails = "\n".join(lines), ""
        sent_count, expected_count = actual.emails.new.total(), expected.emails.new.total()
        if lines := _describe_row_differences(
            _OUTBOX, *self._compare_new_rows(_OUTBOX, actual.emails, expected.emails)
        ):
            emails = "\n".join([f"{sent_count} email(s) sent instead of {expected_count}", *lines])
        value = ""
        if actual.value != expected.value:
            value = (
                f"`observe` returned {shorten(repr(actual.value))} instead of {shorten(repr(expected.value))}"
            )
        return SideEffectDifference(
            rows=rows,
            emails=emails,
            value=value,
            is_external=bool(emails or value) and self._tables is not None and not rows,
        )

    def _compare_new_rows(
        self, table: str, actual: TableRowChanges, expected: TableRowChanges
    ) -> tuple[Rows, Rows]:
        """Return the unexpected rows and the missing ones, without the columns that vary between runs."""
        ignored = self._varying_columns.get(table, set())
        written, wanted = (_omit_columns(change.new, ignored) for change in (actual, expected))
        return written - wanted, wanted - written

    def _call_observe_callback(self) -> Any:
        return None if self._observe is None else _copy_observed_value(self._observe())


def _copy_observed_value(value: Any) -> Any:
    """Evaluate querysets and copy containers, so that later runs cannot change the value."""
    if isinstance(value, QuerySet | list):
        return [_copy_observed_value(item) for item in value]
    if type(value) is tuple:
        return tuple(_copy_observed_value(item) for item in value)
    return value.copy() if isinstance(value, dict | set) else value


def _find_new_emails(earlier: list[Any]) -> TableRowChanges:
    """Return the subject and recipients of each email in `mail.outbox` that is not among the `earlier` ones.

    Bodies are not compared, because they often contain tokens or timestamps. The outbox exists only after Django's
    test runner or its in-memory email backend has created it.
    """
    emails = Counter(
        json.dumps({"subject": str(message.subject), "to": ", ".join(sorted(map(str, message.recipients())))})
        for message in getattr(mail, "outbox", ())
        if message not in earlier
    )
    return TableRowChanges(new=emails, removed=Counter())


# The queue's bookkeeping is not an effect of the task. The job table is compared, because enqueued jobs are.
_IGNORED_TABLES = tuple(
    model._meta.db_table
    for model in (models.Effect, models.Event, models.Failure, models.Rejection, models.Worker)
)
# PostgreSQL's per-transaction statistics also cover writes made by triggers, cascades and COPY.
_WRITE_COUNTS_SQL = """
    SELECT relid::regclass::text, n_tup_ins + n_tup_upd + n_tup_del FROM pg_stat_xact_user_tables
    WHERE n_tup_ins + n_tup_upd + n_tup_del > 0 AND NOT relname = ANY (%s) AND NOT starts_with(schemaname, 'pg_temp')
"""
_TABLE_ROWS_SQL = "SELECT to_jsonb(t)::text FROM {} AS t"
Rows = Counter[str]
_MAX_ROWS_SHOWN = 3
_EMPTY: tuple[Any, ...] = (None, "", [], {})


@dataclass(frozen=True, slots=True, kw_only=True)
class TableRowChanges:
    """The rows that a job added to or removed from one table. An updated row counts as removed and added."""

    new: Rows
    removed: Rows


TableChanges = dict[str, TableRowChanges]
_NO_CHANGES = TableRowChanges(new=Counter(), removed=Counter())
_OUTBOX = "mail.outbox"


class TableChangeTracker:
    """Find the rows that a job under test inserted, updated or deleted in the queue's database."""

    def __init__(self, using: str, *, job_id: int) -> None:
        self._raw_connection = connections[using].connection
        self._job_id = job_id
        self._initial_rows: dict[str, Rows] = {}
        self._write_counts = self._get_write_counts_by_table()

    def capture_changes_and_roll_back(self, rollback: Callable[[], object]) -> TableChanges:
        """Return the rows that the job changed in each table, and call `rollback` to undo the changes.

        The changes are found by comparing each table's rows before and after the rollback.
        """
        # Rollbacks do not reset the counts.
        before, self._write_counts = self._write_counts, self._get_write_counts_by_table()
        written = [name for name, count in self._write_counts.items() if count != before[name]]
        current_rows = {name: self._fetch_rows(name) for name in written}
        rollback()
        for name in written:
            if name not in self._initial_rows:
                self._initial_rows[name] = self._fetch_rows(name)
        changes = {
            name: TableRowChanges(
                new=rows - self._initial_rows[name], removed=self._initial_rows[name] - rows
            )
            for name, rows in current_rows.items()
        }
        return {name: change for name, change in changes.items() if change.new or change.removed}

    def _get_write_counts_by_table(self) -> Counter[str]:
        return Counter(
            dict(self._raw_connection.cursor().execute(_WRITE_COUNTS_SQL, [list(_IGNORED_TABLES)]).fetchall())
        )

    def _fetch_rows(self, table: str) -> Rows:
        rows = [
            text
            for (text,) in self._raw_connection.cursor().execute(_TABLE_ROWS_SQL.format(table)).fetchall()
        ]
        if table.rpartition(".")[2] == Job._meta.db_table:
            rows = [text for text in rows if json.loads(text)["id"] != self._job_id]
        elif table.rpartition(".")[2] == models.Answer._meta.db_table:  # Only sending is an effect.
            answers = [row for row in map(json.loads, rows) if row["sent_at"]]
            rows = [json.dumps({"key": row["key"], "value": row["value"]}) for row in answers]
        return Counter(rows)


def _omit_columns(rows: Rows, names: set[str]) -> Rows:
    return Counter(
        json.dumps({name: value for name, value in json.loads(text).items() if name not in names})
        for text in rows.elements()
    )


def _count_column_values(rows: Rows) -> dict[str, Counter[str]]:
    columns: dict[str, Counter[str]] = {}
    for text, count in rows.items():
        for name, value in json.loads(text).items():
            columns.setdefault(name, Counter())[json.dumps(value)] += count
    return columns


def _describe_row_differences(table: str, extra: Rows, missing: Rows) -> list[str]:
    """Describe how a table's actual rows differ from the expected rows, for a test failure message.

    Rows with the same ID are compared column by column. Others are reported as unexpected or missing.
    """
    lines = []
    missing_by_id = {row["id"]: (text, row) for text in missing if "id" in (row := json.loads(text))}
    for text in list(extra):
        row = json.loads(text)
        if row.get("id") in missing_by_id:
            other, expected_row = missing_by_id[row["id"]]
            differing = [
                f"{name} {row[name]!r} instead of {expected_row[name]!r}"
                for name in row
                if row[name] != expected_row[name]
            ]
            lines.append(f"{table} {row['id']}: {shorten(', '.join(differing))}")
            extra, missing = extra - Counter([text]), missing - Counter([other])
    return [*lines, *_format_rows(f"{table}, unexpected", extra), *_format_rows(f"{table}, missing", missing)]


def _format_rows(label: str, rows: Rows) -> list[str]:
    """Format the first few database rows for a test failure message, omitting empty columns."""
    if not rows:
        return []
    texts = [
        shorten(
            ", ".join(f"{name}={value!r}" for name, value in json.loads(text).items() if value not in _EMPTY)
        )
        for text in rows.elements()
    ]
    more = f" and {len(texts) - _MAX_ROWS_SHOWN} more" if len(texts) > _MAX_ROWS_SHOWN else ""
    return [f"{label}: {'; '.join(texts[:_MAX_ROWS_SHOWN])}{more}"]
