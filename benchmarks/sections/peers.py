"""The sections that compare django_pgqueue with other queues."""

from statistics import median

from ..comparison import CELERY_CASES, get_case_name
from ..durable import STEP_TUNINGS
from ..libraries import ALL_LIBRARIES, LIBRARIES, Tuning
from ..memory import WORKERS
from ..results import Results
from ..workloads import BURST_WORKERS
from ..workloads import CASES as WORKLOAD_CASES
from .tables import MIN_SAMPLES_FOR_QUARTILES, format_median, format_range, render_table

DELAYED_BURST_MS = 500
WORKLOAD_TITLES = {
    "burst": "Burst: wait of the last job",
    "neighbor": "Busy neighbor: time for 20 queries",
    "async": "Async jobs: busy slots",
    "mixed": "Mixed jobs: busy slots",
}
THROUGHPUT_COLUMNS = {
    "orm/{}/defaults": "One insert, defaults",
    "orm/{}/tuned": "One insert, tuned",
    "orm/{}/remote": "One insert, remote",
    "five-queries/{}/defaults": "Five queries, defaults",
    "five-queries/{}/tuned": "Five queries, tuned",
}
TUNING_COLUMNS = {"tuning": "One insert", "remote tuning": "Remote", "five-query tuning": "Five queries"}


def get_title(results: Results, library: str) -> str:
    """Return a library's name, with its version if it is a peer."""
    return f"{ALL_LIBRARIES[library].title} {results.facts[library]}".strip()


def render_machine(results: Results) -> str:
    rounds = len(results.samples["orm/pgqueue/tuned"])
    spread = "range" if rounds < MIN_SAMPLES_FOR_QUARTILES else "quartiles"
    return (
        "The figures were measured on {date}, with Python {Python}, Django {Django}, PostgreSQL {PostgreSQL} and "
        "Redis {Redis} on one machine ({CPU}). ".format_map(results.facts)
        + f"Unless stated otherwise, each is the median of {rounds} rounds, with the {spread} in parentheses. "
        f"A commit waited {format_range(results.samples['flush'])} ms for the disk."
    )


def render_summary(results: Results) -> str:
    def format_rate(name: str) -> str:
        return format_range(results.samples[name]) if name in results.samples else "Not run"

    rows = [
        (
            get_title(results, name),
            *(format_rate(column.format(name)) for column in THROUGHPUT_COLUMNS),
            format_median(results, f"latency/{name}/defaults/p50"),
        )
        for name in LIBRARIES
    ]
    return render_table(("Queue", *THROUGHPUT_COLUMNS.values(), "Pick-up"), rows)


def render_tunings(results: Results) -> str:
    rows = [
        (
            library.title,
            *(results.facts.get(f"{name} {column}", "") for column in TUNING_COLUMNS),
            format_median(results, f"latency/{name}/tuned/p50"),
        )
        for name, library in LIBRARIES.items()
    ]
    table = render_table(("Queue", *TUNING_COLUMNS.values(), "Pick-up, tuned"), rows)
    return f"{table}\n\nPostgreSQL ran with {results.facts['server']}."


def render_steps(results: Results) -> str:
    rows = [
        (
            get_title(results, library),
            tuning.describe(),
            format_range(results.samples[get_case_name("steps", library, tuning)]),
        )
        for library, tunings in STEP_TUNINGS.items()
        for tuning in tunings
    ]
    return render_table(("Queue", "Workers", "Jobs/s"), rows)


def render_answers(results: Results) -> str:
    cases = [
        (name.split("/")[1:], samples)
        for name, samples in results.samples.items()
        if name.startswith("answers/")
    ]
    rows = [
        (ALL_LIBRARIES[library].title, f"{int(count):,}", format_range(samples))
        for (library, count), samples in sorted(cases)
    ]
    return render_table(("Queue", "Waiting jobs", "Wake-up (ms)"), rows)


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
                if delayed:
                    result += f"; over {DELAYED_BURST_MS} ms in {delayed} of {len(samples)} bursts"
            count = BURST_WORKERS if workload == "burst" else 1
            rows.append((title, LIBRARIES[library].title, Tuning(count, options).describe(), result))
            title = ""
    return render_table(("Workload", "Queue", "Workers", "Result"), rows)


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


def render_memory(results: Results) -> str:
    if "memory/celery/pss" not in results.samples:
        return "Memory is measured only on Linux."
    columns = {"pss": "Total PSS (MiB)", "start": "CPU to start (s)", "replace": "CPU to replace a child (s)"}
    rows = [
        (title, *(format_range(results.samples[f"memory/{name}/{column}"]) for column in columns))
        for name, (title, _, _) in WORKERS.items()
    ]
    return render_table(("Worker", *columns.values()), rows)


def render_headline(results: Results) -> str:
    def compare(job: str, label: str, peer: str) -> str:
        return f"{median(results.ratios(f'{job}/pgqueue/{label}', f'{job}/{peer}/{label}')):.1f}"

    rows = [
        (
            LIBRARIES[peer].title,
            *(
                compare(job, label, peer)
                for job in ("orm", "five-queries")
                for label in ("defaults", "tuned")
            ),
        )
        for peer in ("celery", "pgqueuer", "procrastinate")
    ]
    columns = (title for name, title in THROUGHPUT_COLUMNS.items() if not name.endswith("remote"))
    table = render_table(("Compared with", *columns), rows)
    shares = [
        median(results.ratios(f"celery/celery-pgqueue/{name}", f"celery/celery/{name}"))
        for name in CELERY_CASES
        if name.startswith("acks_late=False")
    ]
    rate = round(results.median("orm/pgqueue/defaults"), -2)
    return (
        f"{table}\n\nThese are native tasks, and a default worker runs about {rate:,.0f} single inserts per second. "
        f"Very short Celery tasks without `acks_late` run at {min(shares):.0%} to {max(shares):.0%} of their speed "
        "on Redis."
    )
