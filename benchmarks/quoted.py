"""python -m benchmarks.quoted: update the documentation's figures from benchmarks/benchmarks.json."""

from __future__ import annotations

import json
import re
from pathlib import Path
from statistics import median

from .bars import B1, DEFAULTS, TUNED, TUNED2
from .project import ROOT
from .report import markdown, table
from .results import Results, number

RESULTS = ROOT / "benchmarks" / "benchmarks.json"
MARKED = re.compile(r"(?<=<!-- table: python -m benchmarks\.quoted -->\n\n)(?:\|.*\n)+")
PICKUP = "pickup/from the return of `enqueue()`"
README = {
    "jobs that do nothing, one worker at defaults": DEFAULTS,
    "… with `--concurrency 1`": TUNED,
    "… two workers with `--concurrency 1`": TUNED2,
    "… the same statements in a bare loop": B1,
    "jobs that insert a row": "insert/one INSERT, 4 at a time",
    "… with `context.complete()`": "insert/the same with `context.complete()`, 4 at a time",
    "jobs that take 10 ms, 4 at a time": "short/10 ms, 4 at a time",
    "`enqueue`, one commit each": "enqueue/one by one",
    "`enqueue_many`": "enqueue/enqueue_many",
}


def readme(results: Results) -> str:
    """Return the README's table; what was not measured is left out."""
    rows = [
        (title, f"{_middle(results, name)} jobs/s", _cpu(results, name))
        for title, name in README.items()
        if name in results.samples
    ]
    if f"{PICKUP}, p50" in results.samples:
        p50, p99 = (_middle(results, f"{PICKUP}, {percentile}") for percentile in ("p50", "p99"))
        rows.append(("from `enqueue()` to the job's first line, idle worker", f"{p50} ms, p99 {p99} ms", ""))
    return table(("", "", "CPU of the worker for each"), rows)


def _middle(results: Results, name: str) -> str:
    return number(median(results.samples[name]))


def _cpu(results: Results, name: str) -> str:
    return f"{_middle(results, f'{name}, CPU')} µs" if f"{name}, CPU" in results.samples else ""


WHOLE = ROOT / "docs" / "benchmarks.md"
PAGES = {ROOT / "README.md": readme, WHOLE: markdown}


def written(page: Path) -> str:
    """Return the page with its table as the results have it. Raises ValueError where its place is not marked."""
    results = Results(**json.loads(RESULTS.read_text()))
    if page == WHOLE:
        return markdown(results)
    text, count = MARKED.subn(lambda _: PAGES[page](results) + "\n", page.read_text())
    if count != 1:
        raise ValueError(f"{page} has {count} marked tables, not 1")
    return text


if __name__ == "__main__":
    for page in PAGES:
        page.write_text(written(page))
