"""`manage.py pgqueue status`: show problems, queues, workers, failures and the oldest snapshot."""

import sys
import textwrap
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from shutil import get_terminal_size
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.core.management.color import Style, no_style
from django.utils import translation

from ... import operations
from ...constants import STATUS_TIMEOUT
from ...log import escape_unprintable
from ...monitoring.failures import MAX_FAILURE_GROUPS, FailureGroup
from ...monitoring.health import OldestDatabaseSnapshot
from ...monitoring.limits import IS_PAUSED, MAY_BE_IN_DEBT, LimitStatus, fetch_held_limits
from ...monitoring.overview import Overview
from ...monitoring.queue_health import QueueHealth, QueueOverview
from ...monitoring.queues import format_job_count
from ...monitoring.workers import WorkerHealth, WorkerStatus
from ...text.formatting import format_duration, format_percentage, format_timings
from ..base import (
    BasePgQueueCommand,
    format_count,
    format_datetime,
    format_json,
    format_served_queues,
    format_table,
    get_database_aliases,
    parse_seconds,
)
from ..status_query import add_status_query_options, fetch_status_of_databases

MAX_ROWS = 20
MAX_DETAIL_ROWS = 8  # For the worker and failure tables.
_SEVERITY_ORDER = (
    QueueHealth.UNSERVED,
    QueueHealth.STUCK,
    QueueHealth.BEHIND,
    QueueHealth.PAUSED,
    QueueHealth.BUSY,
    QueueHealth.UNKNOWN,
    QueueHealth.IDLE,
)
type _Status = tuple[Overview, list[LimitStatus]]


class Command(BasePgQueueCommand):
    """Print the monitoring overview as text or JSON."""

    help = "Shows current problems, queues, workers and the failures of the last hour."
    examples = ("", "--json")

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the `--json`, `--database` and `--timeout` options."""
        parser.add_argument("--json", action="store_true", help="Print a JSON object.")
        add_status_query_options(parser)

    @translation.override(None)
    def handle(self, *args: Any, **options: Any) -> None:
        """Print the status of each database, and fail if a database is unavailable."""
        statuses = fetch_status_of_databases(
            lambda using: (
                operations.overview(using=using),
                fetch_held_limits(IS_PAUSED | MAY_BE_IN_DEBT, using=using),
            ),
            aliases=get_database_aliases(options["database"]),
            timeout=parse_seconds("--timeout", options["timeout"], STATUS_TIMEOUT),
        )
        errors = {alias: error for alias, error in statuses.items() if isinstance(error, str)}
        if errors and len(statuses) == 1:
            raise CommandError(*errors.values(), returncode=1)
        self.stdout.write(
            _format_overviews_as_json(statuses) if options["json"] else self._render_databases(statuses)
        )
        if errors:
            raise CommandError(f"These databases are unavailable: {', '.join(errors)}.", returncode=1)

    def _render_databases(self, statuses: Mapping[str, _Status | str]) -> str:
        style = self.style if self.stdout.isatty() else None
        reports = []
        for alias, status in statuses.items():
            if isinstance(status, str):
                text = f"UNAVAILABLE  {status}"
            else:
                text = render_report_sections(build_report_sections(*status), _get_output_width(), style)
            if len(statuses) > 1:
                text = f"{self.style.MIGRATE_HEADING(f'DATABASE  {alias}')}\n{text}"
            reports.append(text)
        return "\n\n".join(reports)


def _format_overviews_as_json(statuses: Mapping[str, _Status | str]) -> str:
    """Return a single database's overview, or an object with each database's overview or error."""
    by_alias = {
        alias: {"error": status} if isinstance(status, str) else _serialize_overview(*status)
        for alias, status in statuses.items()
    }
    return format_json({"databases": by_alias} if len(by_alias) > 1 else next(iter(by_alias.values())))


def _serialize_overview(overview: Overview, held: list[LimitStatus]) -> dict[str, Any]:
    """Return the overview as JSON data. Explicit keys keep the output stable when a class gains attributes."""
    problem_keys = ["severity", "kind", "subject", "text", "hint", "job_id"]
    failure_keys = ["task", "kind", "exception_class", "count", "is_partial", "at", "job_id", "message"]
    return {
        "at": overview.at,
        "problems": [_select_attributes(problem, problem_keys) for problem in overview.problems],
        "queues": [_serialize_queue(queue) for queue in overview.queues],
        "paused_limits": [
            _select_attributes(limit, ["key", "paused_for", "paused_by_job_id"])
            for limit in held
            if limit.paused_for
        ],
        "limits_in_debt": [
            _select_attributes(limit, ["key", "in_debt_for"]) for limit in held if limit.in_debt_for
        ],
        "workers": [_serialize_worker(worker) for worker in overview.workers],
        "failures": [_select_attributes(group, failure_keys) for group in overview.failures],
    }


def _serialize_queue(queue: QueueOverview) -> dict[str, Any]:
    counts = ["ready", "running", "scheduled", "blocked", "failed", "overdue", "expired"]
    return {
        **_select_attributes(queue, ["name", "health", "reason", "served_by"]),
        **_select_attributes(queue.status, ["is_paused", "paused_at", "paused_by", "resume_at"]),
        **_select_attributes(queue.status, ["concurrency", *counts, "has_count_timed_out"]),
        **_select_attributes(queue.status, ["oldest_due_age", "is_age_partial"]),
        "done_per_minute": queue.five_minutes.per_minute,
        "failure_rate": queue.hour.failure_rate,
    }


def _serialize_worker(worker: WorkerStatus) -> dict[str, Any]:
    process = ["id", "host", "pid", "version", "started_at"]
    options = ["queues", "excluded", "pool", "concurrency"]
    state = ["health", "running", "prefetched", "memory_mb", "seen_at", "drain_requested_at"]
    return _select_attributes(worker, [*process, *options, *state])


def _select_attributes(instance: object, names: Iterable[str]) -> dict[str, Any]:
    return {name: getattr(instance, name) for name in names}


@dataclass(frozen=True, slots=True, kw_only=True)
class StatusReportSection:
    """One section of the `pgqueue status` report: a heading and an optional table."""

    heading: str
    header: Sequence[str] = ()
    rows: Sequence[Sequence[str]] = ()


def build_report_sections(
    overview: Overview, held: Sequence[LimitStatus] = ()
) -> Iterator[StatusReportSection]:
    """Yield the sections of the status report in display order."""
    yield _build_problem_section(overview, held)
    yield from _build_queue_sections(overview)
    for title, job in (
        ("LONGEST RUNNING", overview.longest_running),
        ("OLDEST BLOCKED", overview.oldest_blocked),
    ):
        if job is not None:
            summary = f"job {job.job_id} ({job.task}) in queue {job.queue}, for {job.age_label}"
            yield StatusReportSection(heading=_format_heading(title, escape_unprintable(summary)))
    yield _build_worker_section(overview.workers, overview.at)
    yield _build_failure_section(overview)
    yield StatusReportSection(
        heading=_format_heading(
            "OLDEST SNAPSHOT", _describe_oldest_database_snapshot(overview.snapshot, overview.at)
        )
    )


def _format_heading(title: str, summary: str) -> str:
    return f"{title}  {summary}"


def _build_problem_section(overview: Overview, held: Sequence[LimitStatus]) -> StatusReportSection:
    rows = [
        (str(problem.severity.label), escape_unprintable(f"{problem.text} -> {problem.hint}"))
        for problem in overview.problems
    ]
    count = format_count(len(rows), "problem")
    heading = _format_heading(format_datetime(overview.at), count if rows else "no alerts")
    for queue in overview.queues:
        if queue.health == QueueHealth.PAUSED:
            text = f"Queue {queue.name}: {queue.reason}"
            rows.append((str(queue.health.label), escape_unprintable(text)))
    for limit in held:
        if left := limit.paused_for:
            text = f"Limit {limit.key}: paused by job {limit.paused_by_job_id}, resumes in {format_duration(left)}"
            rows.append((str(QueueHealth.PAUSED.label), escape_unprintable(text)))
        if left := limit.in_debt_for:
            text = f"Limit {limit.key}: spend() has left a debt that lasts {format_duration(left)}"
            text += " -> if a cost was wrong, forgive it with `pgqueue queues resume-limit`"
            rows.append((str(QueueHealth.BUSY.label), escape_unprintable(text)))
    return StatusReportSection(heading=heading, rows=_truncate_rows(rows, MAX_ROWS))


def _build_queue_sections(overview: Overview) -> Iterator[StatusReportSection]:
    """Yield a table of active queues, least healthy first, and then the names of inactive queues."""
    inactive = [queue for queue in overview.queues if _is_queue_inactive(queue)]
    active = sorted(
        (queue for queue in overview.queues if not _is_queue_inactive(queue)),
        key=lambda queue: (
            _SEVERITY_ORDER.index(queue.health),
            -(queue.status.oldest_due_age or timedelta(0)),
        ),
    )
    if active:
        periods = "DONE/MIN: last 5 minutes; ERRORS (% of attempts), WAIT, RUN: last hour"
        header = (
            "QUEUE",
            "STATE",
            "DUE",
            "RUNNING",
            "BLOCKED",
            "SCHEDULED",
            "EXPIRED",
            "FAILED",
            "OLDEST",
            "DONE/MIN",
            "ERRORS",
            "MEAN WAIT (P50, P95)",
            "MEAN RUN (P50, P95)",
            "SERVED BY",
        )
        rows = _truncate_rows([_build_queue_row(queue) for queue in active], MAX_ROWS)
        yield StatusReportSection(heading=_format_heading("QUEUES", periods), header=header, rows=rows)
    if inactive:
        names = [escape_unprintable(queue.name) for queue in inactive]
        yield StatusReportSection(
            heading=_format_heading("INACTIVE QUEUES", _format_truncated_name_list(names, MAX_ROWS))
        )


def _is_queue_inactive(queue: QueueOverview) -> bool:
    """Return whether a queue has no unfinished or failed jobs and had no activity in the last hour."""
    status, hour = queue.status, queue.hour
    has_jobs = status.running or status.scheduled or status.blocked or status.failed
    return queue.health == QueueHealth.IDLE and not (has_jobs or hour.claimed or hour.failed_attempts)


def _build_queue_row(queue: QueueOverview) -> tuple[str, ...]:
    status, hour = queue.status, queue.hour
    return (
        escape_unprintable(queue.name),
        str(queue.health.label),
        format_job_count([status], "ready", "overdue"),
        format_job_count([status], "running"),
        format_job_count([status], "blocked"),
        format_job_count([status], "scheduled", minus=status.overdue),
        format_job_count([status], "expired"),
        format_job_count([status], "failed"),
        status.oldest_due_age_label,
        f"{queue.five_minutes.per_minute:,.1f}",
        "" if hour.failure_rate is None else format_percentage(hour.failure_rate),
        format_timings(hour.wait_mean, hour.wait_p50, hour.wait_p95),
        format_timings(hour.run_mean, hour.run_p50, hour.run_p95),
        _format_truncated_name_list([escape_unprintable(name) for name in queue.served_by], 1) or "none",
    )


def _build_worker_section(workers: Sequence[WorkerStatus], now: datetime) -> StatusReportSection:
    counts = Counter(worker.health for worker in workers)
    totals = [f"{counts[health]:,} {health.label}" for health in WorkerHealth if counts[health]]
    header = ("WORKER", "STATE", "JOBS", "MEMORY", "POOL", "VERSION", "LAST SEEN", "AGE", "QUEUES")
    rows = [
        (
            escape_unprintable(worker.id),
            worker.state_label,
            worker.jobs_label or "-",
            f"{worker.memory_label} (high)" if worker.is_memory_high else worker.memory_label or "-",
            worker.pool_label,
            escape_unprintable(worker.version) or "-",
            _format_age(now - worker.seen_at),
            format_duration(now - worker.started_at),
            escape_unprintable(format_served_queues(worker.queues, worker.excluded)),
        )
        for worker in workers
    ]
    heading = _format_heading("WORKERS", ", ".join(totals) or "none")
    return StatusReportSection(heading=heading, header=header, rows=_truncate_rows(rows, MAX_DETAIL_ROWS))


def _format_age(duration: timedelta) -> str:
    return f"{format_duration(duration)} ago"


def _build_failure_section(overview: Overview) -> StatusReportSection:
    header = ("TASK", "COUNT", "LATEST", "ERROR")
    rows = [
        (
            escape_unprintable(group.task),
            group.count_label,
            _format_age(overview.at - group.at),
            _describe_failure(group),
        )
        for group in overview.failures
    ]
    summary = f"{sum(group.count for group in overview.failures):,}"
    if overview.more_failures or len(rows) == MAX_FAILURE_GROUPS:
        summary = f"{summary} or more"
    heading = _format_heading("FAILURES IN THE LAST HOUR", "none" if summary == "0" else summary)
    return StatusReportSection(heading=heading, header=header, rows=_truncate_rows(rows, MAX_DETAIL_ROWS))


def _describe_failure(group: FailureGroup) -> str:
    name = group.cause.removeprefix("builtins.")
    return escape_unprintable(f"{name}: {group.first_line}" if group.first_line else name)


def _describe_oldest_database_snapshot(snapshot: OldestDatabaseSnapshot, now: datetime) -> str:
    unknown = "unknown (not visible to this role)"
    if not snapshot.holder:
        return "none" if snapshot.all_sessions_visible else unknown
    count = snapshot.transactions
    details = [f"{snapshot.kind} {snapshot.name}"]
    if snapshot.since is not None:
        details.append(f"for {format_duration(now - snapshot.since)}")
    details.append(format_count(count, "transaction"))
    summary = escape_unprintable(", ".join(details))
    return summary if snapshot.all_sessions_visible else f"{summary}; other roles: {unknown}"


def _format_truncated_name_list(names: Sequence[str], limit: int) -> str:
    text, omitted = ", ".join(names[:limit]), len(names) - limit
    return f"{text} and {omitted:,} more" if omitted > 0 else text


def _truncate_rows(rows: Sequence[tuple[str, ...]], limit: int) -> list[tuple[str, ...]]:
    """Return the first `limit` rows, followed by an "and N more" row if any were omitted."""
    if len(rows) <= limit:
        return list(rows)
    omitted = len(rows) - limit
    label = f"and {omitted:,} more"
    return [*rows[:limit], (label, *[""] * (len(rows[0]) - 1))]


COLUMN_GAP = 2
# Only the last column of a table is wrapped.
MIN_LAST_COLUMN_WIDTH = 20


def _get_output_width() -> int:
    """Return COLUMNS, which `watch` sets, or the terminal's width. In a pipe, the width is unlimited."""
    return get_terminal_size((sys.maxsize, 0)).columns


def render_report_sections(
    sections: Iterable[StatusReportSection], width: int, style: Style | None = None
) -> str:
    """Render the sections as text wrapped to `width` columns.

    If `style` is given, the headings are coloured.
    """
    style = style or no_style()
    lines: list[str] = []
    for section in sections:
        lines += ["", *map(style.MIGRATE_LABEL, _wrap_line(section.heading, width, indent=2))]
        for rows in _split_table_to_fit_width(section, width):
            indent = sum(max(map(len, column)) + COLUMN_GAP for column in [*zip(*rows, strict=True)][:-1])
            for line in format_table(rows):
                lines += _wrap_line(line, width, indent=indent)
    return "\n".join(lines[1:])


def _wrap_line(line: str, width: int, *, indent: int) -> list[str]:
    """Wrap the text after column `indent`. Break only at spaces, so that IDs and names can be copied."""
    return textwrap.wrap(
        line[indent:],
        width if indent < width else sys.maxsize,
        initial_indent=line[:indent],
        subsequent_indent=" " * indent,
        break_long_words=False,
        break_on_hyphens=False,
    ) or [line]


def _split_table_to_fit_width(section: StatusReportSection, width: int) -> Iterator[list[list[str]]]:
    """Split a wide table into tables that fit `width`, repeating the first column in each."""
    if not section.rows:
        return
    rows = [section.header, *section.rows] if section.header else section.rows
    first_column, *other_columns = [list(column) for column in zip(*rows, strict=True)]
    columns = [first_column]
    for number, column in enumerate(other_columns, 1):
        column_width = max(map(len, column))
        if number == len(other_columns):
            longest_word = max(len(word) for cell in column for word in cell.split(" "))
            column_width = min(column_width, max(longest_word, MIN_LAST_COLUMN_WIDTH))
        if (
            len(columns) > 1
            and sum(max(map(len, cells)) + COLUMN_GAP for cells in columns) + column_width > width
        ):
            yield [list(row) for row in zip(*columns, strict=True)]
            columns = [first_column]
        columns.append(column)
    yield [list(row) for row in zip(*columns, strict=True)]
