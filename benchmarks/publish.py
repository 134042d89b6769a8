"""Copy the results of a run to results.json, and write them to the README, the documentation and the chart.

Without an argument, write the results that are already in results.json.
"""

import argparse
import re
from pathlib import Path

from .chart import render_chart
from .project import ROOT
from .results import Results
from .sections import costs, peers

PUBLISHED_RESULTS = ROOT / "benchmarks" / "results.json"
PAGES = (
    ROOT / "README.md",
    ROOT / "docs" / "reference" / "benchmarks.md",
    ROOT / "docs" / "reference" / "size-limits.md",
    ROOT / "docs" / "contributing" / "benchmarks.md",
)
CHART = ROOT / "docs" / "images" / "benchmarks.svg"
# A page marks where each of the SECTIONS belongs.
SECTION_PATTERN = re.compile(r"(<!-- benchmark: ([\w-]+) -->).*?(<!-- end benchmark -->)", re.DOTALL)
SECTIONS = {
    "headline": peers.render_headline,
    "machine": peers.render_machine,
    "summary": peers.render_summary,
    "tunings": peers.render_tunings,
    "workloads": peers.render_workloads,
    "celery": peers.render_celery,
    "steps": peers.render_steps,
    "answers": peers.render_answers,
    "memory": peers.render_memory,
    "overhead": costs.render_overhead,
    "features": costs.render_features,
    "large-workflows": costs.render_large_workflows,
    "emails": costs.render_emails,
    "queues": costs.render_queues,
    "idle": costs.render_idle,
    "large-values": costs.render_large_values,
    "rate-limits": costs.render_rate_limits,
    "sharing": costs.render_sharing,
}


def render_files(results: Results) -> dict[Path, str]:
    """Return the up-to-date contents of the pages and the chart."""

    def render_section(match: re.Match[str]) -> str:
        return f"{match[1]}\n\n{SECTIONS[match[2]](results)}\n\n{match[3]}"

    pages = {page: SECTION_PATTERN.sub(render_section, page.read_text()) for page in PAGES}
    return {**pages, CHART: render_chart(results)}


def publish(path: Path) -> None:
    """Write results.json, the pages and the chart. Exit with an error unless `path` holds a full run."""
    results = Results.load(path)
    if results.is_smoke_test:
        raise SystemExit(f"{path} comes from a smoke test. Run the benchmarks without --quick.")
    if not results.is_complete:
        raise SystemExit(f"{path} is incomplete. Run python -m benchmarks --resume --output {path}.")
    for page, text in render_files(results).items():
        page.write_text(text)
    results.save(PUBLISHED_RESULTS)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.publish", description=__doc__)
    parser.add_argument(
        "results", type=Path, nargs="?", default=PUBLISHED_RESULTS, help="a run's output file"
    )
    publish(parser.parse_args().results)
