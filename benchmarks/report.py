"""The results as Markdown."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

from .bars import TARGETS, BUFFER_BUDGETS
from .results import Results, format_number

INTRODUCTION = """\
What the queue costs, beside the raw statements and other queues, from one run of `python -m benchmarks`. For a
CPU profile, run `python -m benchmarks.profile`.

Numbers are medians of the rounds, with the least and the most; what takes long was measured in fewer rounds, and where
there is no least there was one. A ratio is taken within each round, so that what slows a round down slows both of its
parts. Commits are durable. A drain is timed by the database's clock, from the moment all workers may begin until the
last job has ended. CPU is what the kernel says: of the worker with its children, and of the server's processes for its
sessions.

How fast the machine was, floor (b) says: a bare loop that claims and ends 50 jobs with each statement. Compare figures
in jobs a second, µs or ms with it, and only ratios with another machine's."""
GROUPS = {
    "drain": "Jobs that do nothing, with 200 bytes of payload",
    "floor": "The floors: raw statements through psycopg",
    "insert": "Jobs that insert one row by Django's ORM",
    "reuse": "Connection reuse: ORM jobs on default settings and with `CONN_MAX_AGE=None`",
    "short": "Jobs of 10 ms",
    "other": "Jobs that fail, and jobs that are logged",
    "limits": "Jobs with limits, beside the raw statements that admit, claim and end in batches",
    "handover": "Under a limit of one at a time: from the end of a job to the start of the next",
    "enqueue": "Enqueue",
    "pickup": "Pick-up by an idle worker: until the job's first line",
    "beside": "Jobs that do nothing, at defaults, beside a million other rows",
    "growth": "The same with more of everything",
    "snapshot": "The same at defaults while somebody holds a snapshot",
    "cost": "What the server counts for a job",
    "flows": "Flows: jobs that wait for others, beside plain ones, with the server counting statements",
    "schedules": "Schedules with two idle workers: from the scheduled time to the job's start",
    "pruning": "At defaults while a long history is deleted",
    "memory": "Memory of a worker at defaults",
    "against": "Other queues, on the same server in the same run",
}
SETTINGS_NOTE = """\
Django runs with `DEBUG=False`, and django_pgqueue with `QUEUES=[]` to allow any queue name. Settings that are not
listed here or in the name of a measure have their default values. A project created by `startproject` has
`CONN_MAX_AGE=0`."""
COST_NOTE = """\
By `pg_stat_statements`, which counts the statements of this database alone: not the WAL of commits, of VACUUM, of
checkpoints or of other databases. Counting costs time: compare the rates with each other only."""
# What a name may end with: these become columns beside the value that has none.
COLUMNS = {
    "CPU": "worker, µs of CPU",
    "server CPU": "server, µs of CPU",
    "slots used": "slots used",
    "statements": "statements",
    "buffers": "buffers",
    "WAL": "WAL, bytes",
    **{f"p{percent}": f"p{percent}" for percent in (50, 95, 99)},
    **{memory: f"{memory}, MB" for memory in ("RSS", "PSS")},
}


def markdown(results: Results) -> str:
    """Return the whole page."""
    parts = [
        "# Benchmarks",
        INTRODUCTION,
        table(("where", ""), [(name, str(value)) for name, value in results.facts.items()]),
        "## Settings",
        SETTINGS_NOTE,
        table(("queue", "settings", "worker commands"), results.notes.get("settings", [])),
        "## Bars",
        table(("measure", "bar", "measured", "least – most", ""), _target_rows(results)),
    ]
    if results.notes.get("buffers"):
        parts += [
            "## Buffers",
            f"Table: {results.notes.get('buffers of', 'see the names')}.",
            _buffers(results),
        ]
    for group, title in GROUPS.items():
        if rows := _rows(results, group):
            parts += [f"## {title}", *([COST_NOTE] if group == "cost" else []), _samples(results, rows)]
    wrong = ", ".join(f"{name}: {count}" for name, count in results.wrong.items()) or "none"
    parts.append(f"Jobs lost, run twice or refused, of {results.checked_jobs:,} that were checked: {wrong}.")
    parts.append(
        f"Jobs that a worker claimed and gave back without having begun them: {results.given_back:,}."
    )
    return "\n\n".join(parts) + "\n"


def _target_rows(results: Results) -> list[tuple[str, ...]]:
    rows: list[tuple[str, ...]] = []
    for target in TARGETS:
        values = target.values(results)
        limit = f"{'≤' if target.at_most else '≥'} {target.limit:,g} {target.unit}"
        if not values:
            rows.append((target.title, limit, "not measured", "", ""))
            continue
        verdict = "met" if target.is_met(values) else "**not met**"
        rows.append((target.title, limit, f"{format_number(median(values))} {target.unit}", _range(values), verdict))
    return rows


def _buffers(results: Results) -> str:
    rows = []
    for name, found in results.notes["buffers"].items():
        budget = BUFFER_BUDGETS.get(name)
        verdict = "" if budget is None else "met" if found <= budget else "**not met**"
        rows.append((name, f"≤ {budget}" if budget else "", str(found), verdict))
    return table(("statement", "budget", "buffers", ""), rows)


def _rows(results: Results, group: str) -> dict[str, dict[str, str]]:
    """Return the names of each row's samples, by column; the main value has the column ''."""
    rows: dict[str, dict[str, str]] = {}
    for name in results.samples:
        if name.startswith(f"{group}/"):
            title, _, column = name.partition("/")[2].rpartition(", ")
            if column not in COLUMNS:
                title, column = name.partition("/")[2], ""
            rows.setdefault(title, {})[column] = name
    return rows


def _samples(results: Results, rows: dict[str, dict[str, str]]) -> str:
    """Return a table with a row for each thing that was measured, and a column for each measure that any has."""
    has_main = any("" in row for row in rows.values())
    columns = [column for column in COLUMNS if any(column in row for row in rows.values())]
    lines = []
    for title, row in rows.items():
        values = {column: results.samples[name] for column, name in row.items()}
        unit = results.units[row.get("") or next(iter(row.values()))]
        main = [f"{format_number(median(values['']))} {unit}", _range(values[""])] if "" in row else ["", ""]
        others = [format_number(median(values[column])) if column in row else "" for column in columns]
        lines.append((title, *(main if has_main else ()), *others))
    return table(
        ("", *(("median", "least – most") if has_main else ()), *(COLUMNS[column] for column in columns)),
        lines,
    )


def _range(values: Sequence[float]) -> str:
    return f"{format_number(min(values))} – {format_number(max(values))}" if len(values) > 1 else ""


def table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = [head, tuple("---" for _ in head), *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)
