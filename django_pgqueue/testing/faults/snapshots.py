"""Capture and compare the effects of a task's runs, for the fault assertions.

An effect consists of the rows that a run inserted, changed or deleted, and any value that the test observes.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from django.db import connections
from django.db.models import QuerySet

from ... import models
from ...models import Job


@dataclass(frozen=True, slots=True, kw_only=True)
class Seen:
    """What a run has left: in the tables, if rows count, and as `observe` has it, if there is one."""

    rows: Changes
    value: Any


@dataclass(frozen=True, slots=True, kw_only=True)
class Difference:
    """What is not as after an undisturbed run: lines about `rows`, and one about the `value` of `observe`.

    `is_less`: the value lacks something. `is_outside`: it differs though the rows do not.
    """

    rows: str
    value: str
    is_less: bool
    is_outside: bool

    def __bool__(self) -> bool:
        """Return whether there is any."""
        return bool(self.rows or self.value)

    def __str__(self) -> str:
        """List it."""
        return "\n".join(filter(None, [self.rows, self.value]))


class Effect:
    """Looks at what each run has left, and compares it."""

    def __init__(self, using: str, *, job_id: int, observe: Callable[[], Any] | None, rows: bool) -> None:
        self._observe = observe
        self._tables = Tables(using, job_id=job_id) if rows else None
        self._value()  # it may return and forget what the test has done before
        self.nothing = Seen(rows={}, value=self._value())

    def look(self, set_back: Callable[[], object]) -> Seen:
        """Return what is there now, and call `set_back`. Raises AssertionError if `observe` does not forget."""
        value = self._value()
        if self._tables is None:
            rows: Changes = {}
            set_back()
        else:
            rows = self._tables.look(set_back)
        if (left := self._value()) != self.nothing.value:
            raise AssertionError(
                f"`observe` returns {short(repr(left))} before the next run has begun, and returned "
                f"{short(repr(self.nothing.value))} before the first: let it forget what it has returned, such as by "
                "clear() on the list where the test notes the calls."
            )
        return Seen(rows=rows, value=value)

    def learn(self, one: Seen, other: Seen) -> None:
        """Leave out from now on which columns differ between two undisturbed runs."""
        if self._tables is not None:
            self._tables.learn(one.rows, other.rows)

    def difference(self, seen: Seen, expected: Seen) -> Difference:
        """Say what is too much, and what is missing."""
        rows = "" if self._tables is None else self._tables.difference(seen.rows, expected.rows)
        value = ""
        if seen.value != expected.value:
            value = f"`observe` returned {short(repr(seen.value))} instead of {short(repr(expected.value))}"
        return Difference(
            rows=rows,
            value=value,
            is_less=bool(value) and _is_less(seen.value, expected.value),
            is_outside=bool(value) and self._tables is not None and not rows,
        )

    def _value(self) -> Any:
        return None if self._observe is None else _kept(self._observe())


def _kept(value: Any) -> Any:
    """Return a value as it is now: a query is sent, and a list copied that the next run will change."""
    if isinstance(value, QuerySet | list):
        return [_kept(item) for item in value]
    if type(value) is tuple:
        return tuple(_kept(item) for item in value)
    return value.copy() if isinstance(value, dict | set) else value


def _is_less(value: Any, expected: Any) -> bool:
    with suppress(TypeError):
        if len(value) != len(expected):
            return len(value) < len(expected)
    with suppress(TypeError):
        return bool(value < expected)
    return False


# What the queue notes of its own work is no effect of a task; a job that the task has enqueued is one.
_NOTES = tuple(
    model._meta.db_table
    for model in (models.Effect, models.Event, models.Failure, models.Rejection, models.Worker)
)
# Also of tables that a trigger, a cascade or a COPY has written to: the server counts what this transaction does.
_CHANGES = """
    SELECT relid::regclass::text, n_tup_ins + n_tup_upd + n_tup_del FROM pg_stat_xact_user_tables
    WHERE n_tup_ins + n_tup_upd + n_tup_del > 0 AND NOT relname = ANY (%s) AND NOT starts_with(schemaname, 'pg_temp')
"""
_ROWS = "SELECT to_jsonb(t)::text FROM {} AS t"
Rows = Counter[str]
_SHOWN_ROWS = 3
_SHOWN_TEXT = 160
_EMPTY: tuple[Any, ...] = (None, "", [], {})


@dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    """What a run has done to one table, as rows in JSON: those that are new or changed, and those that are gone."""

    new: Rows
    gone: Rows


Changes = dict[str, Change]


class Tables:
    """Shows what a run has changed in the queue's database, against what stood there at the start."""

    def __init__(self, using: str, *, job_id: int) -> None:
        self._session: Any = connections[using].connection
        self._job_id = job_id
        self._start: dict[str, Rows] = {}
        self._varying: dict[str, set[str]] = {}
        self._counted = self._count()

    def look(self, set_back: Callable[[], object]) -> Changes:
        """Return what has become of each table that was written to, and call `set_back` for the start."""
        before, self._counted = self._counted, self._count()  # what was rolled back stays counted
        written = [name for name, count in self._counted.items() if count != before[name]]
        found = {name: self._rows(name) for name in written}
        set_back()
        for name in written:
            if name not in self._start:
                self._start[name] = self._rows(name)
        changes = {
            name: Change(new=rows - self._start[name], gone=self._start[name] - rows)
            for name, rows in found.items()
        }
        return {name: change for name, change in changes.items() if change.new or change.gone}

    def learn(self, one: Changes, other: Changes) -> None:
        """Leave out from now on what differs between two undisturbed runs: generated ids, times, the attempt."""
        for table in one.keys() & other.keys():
            ones, others = _columns(one[table].new), _columns(other[table].new)
            varying = {name for name in ones.keys() | others.keys() if ones.get(name) != others.get(name)}
            self._varying.setdefault(table, set()).update(varying)

    def difference(self, shown: Changes, expected: Changes) -> str:
        """Say what the database shows too much, and what it lacks; nothing if it shows one effect."""
        lines: list[str] = []
        for table in sorted(shown.keys() | expected.keys()):
            has, should = (self._plain(table, changes.get(table)) for changes in (shown, expected))
            compared = _compared(table, has.new - should.new, should.new - has.new)
            if not compared:  # what was changed is told by what it has become
                compared += _listed(f"{table}, missing", has.gone - should.gone)
                compared += _listed(f"{table}, still there", should.gone - has.gone)
            lines += compared
        return "\n".join(lines)

    def _plain(self, table: str, change: Change | None) -> Change:
        """Return a change without the columns that vary."""
        if change is None:
            return Change(new=Counter(), gone=Counter())
        left_out = self._varying.get(table, set())
        new: Rows = Counter()
        for text, count in change.new.items():
            row = {name: value for name, value in _row(text).items() if name not in left_out}
            new[json.dumps(row, ensure_ascii=False)] += count
        return Change(new=new, gone=change.gone)

    def _count(self) -> Counter[str]:
        return Counter(dict(self._session.cursor().execute(_CHANGES, [list(_NOTES)]).fetchall()))

    def _rows(self, table: str) -> Rows:
        rows = [text for (text,) in self._session.cursor().execute(_ROWS.format(table)).fetchall()]
        if table.rpartition(".")[2] == Job._meta.db_table:
            rows = [text for text in rows if _row(text)["id"] != self._job_id]
        return Counter(rows)


def _row(text: str) -> dict[str, Any]:
    row: dict[str, Any] = json.loads(text)
    return row


def _columns(rows: Rows) -> dict[str, Counter[str]]:
    columns: dict[str, Counter[str]] = {}
    for text, count in rows.items():
        for name, value in _row(text).items():
            columns.setdefault(name, Counter())[json.dumps(value)] += count
    return columns


def _compared(table: str, extra: Rows, lacking: Rows) -> list[str]:
    """Say what is too much and what is missing; of a row that is there in both, which columns differ."""
    lines = []
    wanted = {row["id"]: (text, row) for text in lacking if "id" in (row := _row(text))}
    for text in list(extra):
        row = _row(text)
        if row.get("id") in wanted:
            other, should = wanted[row["id"]]
            differing = [
                f"{name} {row[name]!r} instead of {should[name]!r}"
                for name in row
                if row[name] != should[name]
            ]
            lines.append(f"{table} {row['id']}: {short(', '.join(differing))}")
            extra, lacking = extra - Counter([text]), lacking - Counter([other])
    return [*lines, *_listed(f"{table}, too much", extra), *_listed(f"{table}, missing", lacking)]


def _listed(what: str, rows: Rows) -> list[str]:
    """Return a line with the first rows, without columns that hold nothing; none if there are no rows."""
    if not rows:
        return []
    texts = [
        short(", ".join(f"{name}={value!r}" for name, value in _row(text).items() if value not in _EMPTY))
        for text in rows.elements()
    ]
    more = f" and {len(texts) - _SHOWN_ROWS} more" if len(texts) > _SHOWN_ROWS else ""
    return [f"{what}: {'; '.join(texts[:_SHOWN_ROWS])}{more}"]


def short(text: str) -> str:
    """Return the text, cut where it is too long for a message."""
    return text if len(text) <= _SHOWN_TEXT else f"{text[:_SHOWN_TEXT]}…"
