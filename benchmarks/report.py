"""The results as Markdown."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

from .results import Results, format_number
from .targets import BUFFER_BUDGETS, TARGETS

INTRODUCTION = """\
One run of `python -m benchmarks`, comparing django_pgqueue with raw SQL and other queue libraries. For a CPU profile,
run `python -m benchmarks.profile`.

Values are medians, with a range if there were several rounds. Ratios are computed within each round to cancel noise.
Commits are durable. Throughput is timed by the database clock, from when all workers can start until the last job
finishes. CPU times come from the kernel and cover the worker, its children and its PostgreSQL backends.

Baseline (b) is a raw SQL loop that claims and completes batches of 50 jobs. It indicates the speed of the machine.
Only ratios are comparable between machines."""
GROUPS = {
    "drain": "No-op jobs with a 200-byte payload",
    "floor": "Baselines: raw SQL through psycopg",
    "insert": "Jobs that insert one row with the ORM",
    "reuse": "Connection reuse: ORM jobs on default settings and with `CONN_MAX_AGE=None`",
    "short": "Jobs that take 10 ms",
    "other": "Failing jobs and logging",
    "limits": "Concurrency limits, compared with raw SQL",
    "handover": "Delay between jobs with a concurrency limit of 1",
    "rate": "Job starts under a rate limit",
    "enqueue": "Enqueue",
    "pickup": "Start latency on an idle worker",
    "beside": "No-op jobs in a table with a million other rows",
    "growth": "Scaling with queues, priorities, threads and workers",
    "snapshot": "Throughput during a long-running transaction",
    "cost": "Server cost per job",
    "flows": "Workflows and independent jobs, with statement tracking enabled",
    "schedules": "Schedules with two idle workers: from the scheduled time to the job's start",
    "pruning": "Throughput during pruning",
    "memory": "Worker memory with default settings",
    "against": "Other queue libraries on the same server",
}
SETTINGS_NOTE = """\
Django runs with `DEBUG=False`, and django_pgqueue with `QUEUES=[]` to allow any queue name. Settings that are not
listed here or in the name of a measure have their default values. A project created by `startproject` has
`CONN_MAX_AGE=0`."""
COST_NOTE = """\
By `pg_stat_statements`, which counts the statements of this database alone: not the WAL of commits, of VACUUM, of
checkpoints or of other databases. Counting costs time: compare the rates with each other only."""
# Sample name suffixes that become additional table columns.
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
        "## Targets",
        table(("benchmark", "target", "measured", "range", ""), _target_rows(results)),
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
    parts.append(f"Jobs lost, run twice or rejected, of {results.checked_jobs:,} that were checked: {wrong}.")
    parts.append(f"Jobs released before starting: {results.given_back:,}.")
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
        rows.append(
            (target.title, limit, f"{format_number(median(values))} {target.unit}", _range(values), verdict)
        )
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
    """Return a table with one row per benchmark and one column per metric."""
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
        ("", *(("median", "range") if has_main else ()), *(COLUMNS[column] for column in columns)),
        lines,
    )


def _range(values: Sequence[float]) -> str:
    return f"{format_number(min(values))} – {format_number(max(values))}" if len(values) > 1 else ""


def table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = [head, tuple("---" for _ in head), *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)
