"""The sections about the cost of django_pgqueue's own features."""

from ..features import CASES as FEATURE_CASES
from ..features import LARGE_WORKFLOWS, START_UP_TASKS, WAIT_MILLISECONDS
from ..large_values import CASES as VALUE_CASES
from ..large_values import POOLS
from ..libraries import Tuning
from ..overhead import CASES as OVERHEAD_CASES
from ..rate_limits import CASES as RATE_CASES
from ..results import Results, format_number
from ..scaling import QUEUE_COUNTS, QUEUED_JOBS
from ..scaling import WAITING_KEYS as IDLE_KEYS
from ..sharing import CASES as SHARING_CASES
from ..sharing import WAITING_KEYS
from .tables import format_median, format_range, render_table

# The title of each row, its measurement and that of its baseline.
OVERHEAD_ROWS = (
    ("`complete()`", "complete", "insert"),
    ("`complete()` instead of `atomic()`", "complete", "atomic"),
    ("`max_attempts=1`", "at most once", "insert"),
    ("`max_attempts=1`", "at most once/4", "insert/4"),
    ("`expires`", "expires/4", "insert/4"),
)


def render_overhead(results: Results) -> str:
    rows = [
        (
            title,
            f"`{OVERHEAD_CASES[name][0].options}`",
            format_range(results.ratios(f"overhead/{name}", f"overhead/{baseline}")),
        )
        for title, name, baseline in OVERHEAD_ROWS
    ]
    return render_table(("Feature", "Worker", "Relative rate"), rows)


def render_growth(results: Results, cases: dict[str, tuple[str, int]]) -> str:
    """Return a table of each case's cost per job, and of its growth with the size."""
    columns = {
        "time/small": "Time per job (ms)",
        "time/ratio": "Ratio at 100 times the size",
        "cpu/small": "CPU per job (ms)",
        "cpu/ratio": "Ratio at 100 times the size",
    }
    rows = [
        (
            title,
            str(size),
            *(format_number(results.median(f"features/{name}/{column}")) for column in columns),
        )
        for name, (title, size) in cases.items()
        if f"features/{name}/time/small" in results.samples
    ]
    return render_table(("Case", "Size", *columns.values()), rows)


def render_large_workflows(results: Results) -> str:
    return render_growth(results, LARGE_WORKFLOWS)


def render_features(results: Results) -> str:
    def format_figure(name: str) -> str:
        return format_number(results.median(f"features/{name}"))

    return (
        f"{render_growth(results, FEATURE_CASES)}\n\n"
        f"The large batch of emails needed {results.median('features/email/connections'):g} connections. "
        f"`wait()` was late by {format_figure('wait/small')}% for a job of {WAIT_MILLISECONDS} ms, and by "
        f"{format_figure('wait/large')}% for one a hundred times as long. Compared with Django and its admin, a "
        f"process needed {format_figure('start-up/small')} times the CPU to start with {START_UP_TASKS} tasks, and "
        f"{format_figure('start-up/large')} times with a hundred times as many."
    )


def render_emails(results: Results) -> str:
    return (
        f"A queued email takes {results.median('emails/statements'):.1f} SQL statements, and "
        f"{results.median('emails/cpu/ratio'):.1f} times the CPU of sending it directly."
    )


def render_queues(results: Results) -> str:
    rows = [
        (
            f"{count:,}",
            f"{results.median(f'queues/{count}/claims'):,.0f}",
            format_median(results, f"queues/{count}/cpu"),
        )
        for count in QUEUE_COUNTS
    ]
    return render_table(("Queues", f"Claims for {QUEUED_JOBS:,} empty jobs", "CPU"), rows)


def render_idle(results: Results) -> str:
    if "idle/pss" not in results.samples:
        return "An idle worker is measured only on Linux."
    return (
        f"Each second, a default worker without jobs runs {results.median('idle/statements'):.1f} SQL statements, "
        f"and its threads wake up {results.median('idle/wake-ups'):.0f} times in total. "
        f"In a minimal project, its processes have a total PSS of {results.median('idle/pss'):.0f} MiB. "
        f"It uses {results.median('waiting-keys/0/cpu') / 10:.1f}% of a core, including PostgreSQL, and "
        f"{results.median(f'waiting-keys/{IDLE_KEYS}/cpu') / 10:.1f}% while {IDLE_KEYS:,} keys wait for their "
        "rate limits."
    )


def render_large_values(results: Results) -> str:
    if "values/small/threads" not in results.samples:
        return "Memory is measured only on Linux."
    rows = [
        (title, *(f"{results.median(f'values/{name}/{pool}'):,.0f} MiB" for pool in POOLS))
        for name, (title, _, _) in VALUE_CASES.items()
    ]
    return render_table(("Jobs", *(f"`--pool {pool}`" for pool in POOLS)), rows)


def render_rate_limits(results: Results) -> str:
    rows = [
        (
            f"`Rate({rate})`",
            str(workers),
            format_median(results, f"rate/{rate}/{workers}/mean"),
            f"{results.median(f'rate/{rate}/{workers}/peak'):.0f} starts",
        )
        for rate, workers in RATE_CASES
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
