"""Copy the results of a run to results.json, and write them to the README, the documentation and the chart.

Without an argument, write the results that are already in results.json.
"""

import argparse
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from statistics import median, quantiles

from .chart import render_chart
from .comparison import CELERY_CASES
from .features import CASES as FEATURE_CASES
from .features import START_UP_TASKS, WAIT_MILLISECONDS
from .libraries import LIBRARIES, Tuning
from .memory import WORKERS
from .network import REMOTE_DELAY_SECONDS
from .overhead import CASES as OVERHEAD_CASES
from .project import ROOT
from .rate_limits import CASES
from .results import Results, format_number
from .sharing import CASES as SHARING_CASES
from .sharing import WAITING_KEYS
from .workloads import BURST_WORKERS
from .workloads import CASES as WORKLOAD_CASES

PUBLISHED_RESULTS = ROOT / "benchmarks" / "results.json"
PAGES = (ROOT / "README.md", ROOT / "docs" / "reference" / "benchmarks.md")
CHART = ROOT / "docs" / "images" / "benchmarks.svg"
# A page marks where each of the SECTIONS belongs.
SECTION_PATTERN = re.compile(r"(<!-- benchmark: ([\w-]+) -->).*?(<!-- end benchmark -->)", re.DOTALL)
MIN_SAMPLES_FOR_QUARTILES = 5
DELAYED_BURST_MS = 500
LABELS = ("defaults", "tuned")
WORKLOAD_TITLES = {
    "burst": "Burst: wait of the last job",
    "neighbor": "Busy neighbor: time for 20 queries",
    "async": "Async jobs: busy slots",
    "mixed": "Mixed jobs: busy slots",
}
# The title and measurement of each row, and those of its baseline.
OVERHEAD_ROWS = (
    ("In `complete()`", "complete", "In `atomic()`", "atomic"),
    ("In `complete()`", "complete", "Without a transaction", "insert"),
    ("With `max_attempts=1`", "at most once", "With default options", "insert"),
    ("With `max_attempts=1`", "at most once/4", "With default options", "insert/4"),
    ("With `expires`", "expires/4", "With default options", "insert/4"),
)


def render_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table."""
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *rows))


def format_median(results: Results, name: str) -> str:
    """Return the median of a measurement, with its unit."""
    return f"{format_number(results.median(name))} {results.units[name]}"


def format_range(values: Sequence[float]) -> str:
    """Return the median of the values, followed by their quartiles, or by their range if there are few."""
    if len(values) == 1:
        return format_number(values[0])
    if len(values) < MIN_SAMPLES_FOR_QUARTILES:
        low, high = min(values), max(values)
    else:
        low, _, high = quantiles(values, n=4, method="inclusive")
    return f"{format_number(median(values))} ({format_number(low)}–{format_number(high)})"


def render_rounds(results: Results) -> str:
    rounds = len(results.samples["orm/pgqueue/tuned"])
    spread = "range" if rounds < MIN_SAMPLES_FOR_QUARTILES else "quartiles"
    return (
        f"Unless stated otherwise, the figures on this page come from one run, and each is the median of {rounds} "
        f"rounds, with the {spread} in parentheses. "
        f"A commit waited {format_range(results.samples['flush'])} ms for the disk."
    )


def render_summary(results: Results) -> str:
    rows = [
        (
            f"{library.title} {results.facts[name]}".strip(),
            *(format_range(results.samples[f"orm/{name}/{label}"]) for label in LABELS),
            *(format_median(results, f"latency/{name}/{label}/p50") for label in LABELS),
            results.facts[f"{name} tuning"],
        )
        for name, library in LIBRARIES.items()
    ]
    header = (
        "Queue",
        "ORM jobs/s, defaults",
        "ORM jobs/s, tuned",
        "Pick-up, defaults",
        "Pick-up, tuned",
        "Tuned workers",
    )
    machine = (
        "Measured on {date} with Python {Python}, Django {Django}, PostgreSQL {PostgreSQL} and Redis {Redis}, "
        "all on one machine ({CPU})."
    )
    return f"{render_table(header, rows)}\n\n{machine.format_map(results.facts)}"


def render_five_queries(results: Results) -> str:
    rows = [
        (
            library.title,
            *(format_range(results.samples[f"five-queries/{name}/{label}"]) for label in LABELS),
            results.facts[f"{name} five-query tuning"],
        )
        for name, library in LIBRARIES.items()
    ]
    table = render_table(("Queue", "Jobs/s, defaults", "Jobs/s, tuned", "Tuned workers"), rows)
    return (
        f"A job with five queries (an insert, three reads and an update) is closer to real work:\n\n{table}"
    )


def render_workloads(results: Results) -> str:
    rows = []
    for workload, cases in WORKLOAD_CASES.items():
        title = WORKLOAD_TITLES[workload]
        for case_name, (library, options) in cases.items():
            name = f"workloads/{workload}/{case_name}"
            samples, unit = results.samples[name], results.units[name]
            result = f"{format_range(samples)} {unit}"
            if workload == "burst":
                delayed = sum(each > DELAYED_BURST_MS for each in samples)
                result += f"; over {DELAYED_BURST_MS} ms in {delayed} of {len(samples)} bursts"
            count = BURST_WORKERS if workload == "burst" else 1
            rows.append((title, LIBRARIES[library].title, Tuning(count, options).describe(), result))
            title = ""
    return render_table(("Workload", "Queue", "Workers and options", "Result"), rows)


def render_remote(results: Results) -> str:
    rows = [
        (
            library.title,
            results.facts[f"{name} remote tuning"],
            format_range(results.samples[f"orm/{name}/remote"]),
        )
        for name, library in LIBRARIES.items()
        if library.remote
    ]
    title = f"ORM jobs/s with {REMOTE_DELAY_SECONDS * 1000:g} ms added"
    return render_table(("Queue", "Workers and options", title), rows)


def render_celery(results: Results) -> str:
    rows = []
    for name, case in CELERY_CASES.items():
        queue, redis = f"celery/celery-pgqueue/{name}", f"celery/celery/{name}"
        samples = (results.samples[queue], results.samples[redis], results.ratios(queue, redis))
        task = f"`{name.partition('/')[0]}`{', through PgBouncer' if case.is_pooled else ''}"
        rows.append(("Redis" if case.stores_results else "None", task, *map(format_range, samples)))
    return render_table(
        ("Result backend", "Celery task", "Jobs/s on this queue", "Jobs/s on Redis", "Ratio"), rows
    )


def render_overhead(results: Results) -> str:
    rows = [
        (
            title,
            f"`{OVERHEAD_CASES[name][0].options}`",
            format_median(results, f"overhead/{name}"),
            baseline_title,
            format_median(results, f"overhead/{baseline}"),
            format_range(results.ratios(f"overhead/{name}", f"overhead/{baseline}")),
        )
        for title, name, baseline_title, baseline in OVERHEAD_ROWS
    ]
    return render_table(("ORM job", "Worker", "Rate", "Baseline", "Baseline's rate", "Ratio"), rows)


def render_features(results: Results) -> str:
    def format_figure(name: str) -> str:
        return format_number(results.median(f"features/{name}"))

    columns = {
        "time/small": "Time per job (ms)",
        "time/ratio": "Ratio at 100 times the size",
        "cpu/small": "CPU per job (ms)",
        "cpu/ratio": "Ratio at 100 times the size",
    }
    rows = [
        (title, str(size), *(format_figure(f"{name}/{column}") for column in columns))
        for name, (title, size) in FEATURE_CASES.items()
    ]
    return (
        f"{render_table(('Case', 'Size', *columns.values()), rows)}\n\n"
        f"The large batch of emails needed {results.median('features/email/connections'):g} connections. "
        f"`wait()` was late by {format_figure('wait/small')}% for a job of {WAIT_MILLISECONDS} ms, and by "
        f"{format_figure('wait/large')}% for one a hundred times as long. Compared with Django and its admin, a "
        f"process needed {format_figure('start-up/small')} times the CPU to start with {START_UP_TASKS} tasks, and "
        f"{format_figure('start-up/large')} times with a hundred times as many."
    )


def render_readme_tuned(results: Results) -> str:
    short, longer = (
        {name: format_number(results.median(f"{job}/{name}/tuned")) for name in LIBRARIES}
        for job in ("orm", "five-queries")
    )
    cores = results.facts["CPU"].rpartition(", ")[2]
    return (
        f"With every queue tuned on {cores}, django_pgqueue ran {short['pgqueue']} short jobs per second, against "
        f"{short['celery']} for Celery with Redis and {short['pgqueuer']} for PgQueuer. "
        f"With five queries per job, it ran {longer['pgqueue']}, against {longer['celery']} and {longer['pgqueuer']}."
    )


def render_readme_costs(results: Results) -> str:
    pick_up = {name: results.median(f"latency/{name}/defaults/p50") for name in LIBRARIES}
    shares = [
        median(results.ratios(f"celery/celery-pgqueue/{name}", f"celery/celery/{name}"))
        for name in CELERY_CASES
        if name.startswith("acks_late=False")
    ]
    return (
        f"With defaults, an idle worker starts a job in {pick_up['pgqueue']:.1f} ms, against "
        f"{pick_up['celery']:.1f} ms for Celery with Redis and {pick_up['pgqueuer']:.1f} ms for PgQueuer. "
        f"Very short Celery tasks without `acks_late` run on this queue at {min(shares):.0%} to {max(shares):.0%} of "
        "their speed on Redis (with two children and persistent connections)."
    )


def render_memory(results: Results) -> str:
    if "memory/celery/pss" not in results.samples:
        return "Memory is measured only on Linux."
    columns = {"pss": "Total PSS (MB)", "start": "CPU to start (s)", "replace": "CPU to replace a child (s)"}
    rows = [
        (title, *(format_range(results.samples[f"memory/{name}/{column}"]) for column in columns))
        for name, (title, _, _) in WORKERS.items()
    ]
    return render_table(("Worker", *columns.values()), rows)


def render_idle(results: Results) -> str:
    if "idle/pss" not in results.samples:
        return "An idle worker is measured only on Linux."
    return (
        f"Each second, a default worker without jobs runs {results.median('idle/statements'):.1f} SQL statements, "
        f"and its threads wake up {results.median('idle/wake-ups'):.0f} times in total. "
        f"In a minimal project, its processes have a total PSS of {results.median('idle/pss'):.0f} MB."
    )


def render_rate_limits(results: Results) -> str:
    rows = [
        (
            f"`Rate({rate})`",
            str(workers),
            format_median(results, f"rate/{rate}/{workers}/mean"),
            f"{results.median(f'rate/{rate}/{workers}/peak'):.0f} starts",
        )
        for rate, workers in CASES
    ]
    return render_table(("Limit", "Workers", "Delivered", "Busiest second"), rows)


def render_sharing(results: Results) -> str:
    def format_starts(name: str) -> str:
        return (
            format_number(results.median(f"sharing/{name}")) if f"sharing/{name}" in results.samples else ""
        )

    rows = [
        (
            case.measured.describe(),
            case.describe_neighbors(),
            Tuning(case.workers, case.options).describe(),
            format_starts(name),
            format_starts(f"{name}/neighbors"),
        )
        for name, case in SHARING_CASES.items()
    ]
    pick_ups = [
        f"While {keys:,} other limit keys waited, a new key's job started "
        f"{format_median(results, f'sharing/keys/{keys}/enqueue-many')} after `enqueue_many()`, and "
        f"{format_median(results, f'sharing/keys/{keys}/second-enqueue')} after a second `enqueue()`."
        for keys in WAITING_KEYS
    ]
    header = ("Backlog", "Neighbors", "Workers and options", "Starts/s", "Neighbors' starts/s")
    return f"{render_table(header, rows)}\n\n{' '.join(pick_ups)}"


def render_server(results: Results) -> str:
    return f"PostgreSQL ran with {results.facts['server']}."


SECTIONS = {
    "rounds": render_rounds,
    "summary": render_summary,
    "five-queries": render_five_queries,
    "workloads": render_workloads,
    "remote": render_remote,
    "celery": render_celery,
    "overhead": render_overhead,
    "features": render_features,
    "readme-tuned": render_readme_tuned,
    "readme-costs": render_readme_costs,
    "memory": render_memory,
    "idle": render_idle,
    "rate-limits": render_rate_limits,
    "sharing": render_sharing,
    "server": render_server,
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
