"""Copy the results in benchmarks.json to the README and the documentation: `python -m benchmarks.quoted`."""

from __future__ import annotations

import json
import re
from pathlib import Path
from statistics import median

from .project import ROOT
from .report import table
from .results import Results, format_number
from .targets import DEFAULTS, RAW_ONE_CONNECTION, TUNED, TUNED_TWO_WORKERS

RESULTS = ROOT / "benchmarks" / "benchmarks.json"
SECTION = re.compile(
    r"(<!-- generated: python -m benchmarks\.quoted -->).*?(<!-- end generated -->)", re.DOTALL
)

# Each row maps a title to the name of its samples.
SUMMARY_ROWS = {
    "No-op jobs": DEFAULTS,
    "Jobs that insert a row": "insert/one INSERT, 4 at a time",
    "Jobs that insert a row in `complete()`": "insert/the same with `context.complete()`, 4 at a time",
    "`enqueue_many()`": "enqueue/enqueue_many",
    "Latency from enqueue to start, p50": "pickup/from the return of `enqueue()`, p50",
}
ALL_ROWS = {
    **SUMMARY_ROWS,
    "Latency from enqueue to start, p99": "pickup/from the return of `enqueue()`, p99",
    "`enqueue()`, one commit per job": "enqueue/one by one",
    "Transactional jobs that insert a row": "insert/the same with `transactional=True`, 4 at a time",
    "Async jobs that use the ORM": "reuse/async, default settings",
    "Jobs that take 10 ms": "short/10 ms, 4 at a time",
    "No-op jobs, `--concurrency 1`": TUNED,
    "No-op jobs, two workers with `--concurrency 1`": TUNED_TWO_WORKERS,
    "No-op jobs, raw SQL in batches of 50": RAW_ONE_CONNECTION,
    "No-op jobs, django-tasks-db (defaults)": "against/django-tasks-db, defaults",
    "No-op jobs, django-ox (best)": "against/django-ox, best",
    "No-op jobs, Procrastinate (best)": "against/procrastinate, best",
    "No-op jobs, PgQueuer (best)": "against/pgqueuer, best",
}


def render_summary(results: Results, titles: dict[str, str] = SUMMARY_ROWS) -> str:
    """Return a table of results and a description of the machine. Omit rows that were not measured."""
    rows = [
        (title, f"{format_number(median(samples))} {results.units[name]}", str(len(samples)))
        for title, name in titles.items()
        if (samples := results.samples.get(name))
    ]
    environment = (
        "Measured on {date} with Python {Python}, Django {Django} and PostgreSQL {PostgreSQL}, "
        "all on one machine ({CPU})."
    ).format_map(results.facts)
    return f"{table(('Benchmark', 'Result', 'Rounds'), rows)}\n\n{environment}"


def render_details(results: Results) -> str:
    """Return the full table and the settings of the server and of each queue."""
    lines = [render_summary(results, ALL_ROWS), "", "## Configuration", ""]
    lines.append(f"- **PostgreSQL:** {results.facts['server']}.")
    for name, settings, commands in results.notes.get("settings", []):
        label = f"{name} {results.facts.get(name, '')}".strip()
        lines.append(f"- **{label}:** {settings.rstrip('.')}.")
        lines += [f"  - {command}" for command in commands.split("; ")]
    return "\n".join(lines)


PAGES = {ROOT / "README.md": render_summary, ROOT / "docs/reference/benchmarks.md": render_details}


def render_page(page: Path) -> str:
    """Return a page with updated results. Raise ValueError unless it has exactly one generated section."""
    section = PAGES[page](Results(**json.loads(RESULTS.read_text())))
    text, count = SECTION.subn(lambda match: f"{match[1]}\n\n{section}\n\n{match[2]}", page.read_text())
    if count != 1:
        raise ValueError(f"Expected one generated section in {page}, found {count}.")
    return text


if __name__ == "__main__":
    for page in PAGES:
        page.write_text(render_page(page))
