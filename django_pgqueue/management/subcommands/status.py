"""`manage.py pgqueue status`: show problems, queues, workers, failures and the oldest snapshot."""

from __future__ import annotations

import textwrap
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, fields, is_dataclass
from datetime import datetime, timedelta
from shutil import get_terminal_size
from threading import Event
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.core.management.color import Style, no_style
from django.db import DatabaseError, InterfaceError
from django.utils import translation
from django.utils.formats import number_format

from ...constants import STATUS_TIMEOUT, WATCH_INTERVAL
from ...formatting import spoken
from ...log import one_line
from ...monitoring.health import QueueHealth, QueueOverview, Severity, Snapshot
from ...monitoring.overview import Overview
from ...monitoring.status import BLOCKED_COUNTED, GROUPS, FailureGroup, Health, WorkerStatus, counted
from ..base import QueueCommand, json_text, local, misused, queue_alias, seconds, table, told
from ..thresholds import add_judging, look, thresholds_given

# Home, and what is below and behind the new text goes: without a flicker.
_HOME, _REST_OF_LINE, _REST = "\x1b[H", "\x1b[K", "\x1b[J"
PLAIN_WIDTH = 160

MAX_ROWS = 20
MOST_WORKERS = 8
_WORST_FIRST = (
    *(QueueHealth.UNSERVED, QueueHealth.STUCK, QueueHealth.BEHIND),
    *(QueueHealth.PAUSED, QueueHealth.BUSY, QueueHealth.IDLE),
)


class Command(QueueCommand):
    """Exit codes: 0 it was shown, 1 the database fails, 2 wrong usage."""

    help = "Shows what is wrong with the queue, how its queues and workers fare, and what failed within the last hour."

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the options."""
        parser.add_argument("--json", action="store_true", help="Print one JSON object: all that is known.")
        parser.add_argument("--watch", action="store_true", help="Show it again and again, until Ctrl-C.")
        parser.add_argument(
            "--interval",
            default=WATCH_INTERVAL.default.total_seconds(),
            metavar="SECONDS",
            help=f"How long --watch waits in between (default: {WATCH_INTERVAL.default.total_seconds():g}).",
        )
        add_judging(parser)

    @translation.override(None)
    def handle(self, *args: Any, **options: Any) -> None:
        """Show it once, or until Ctrl-C."""
        asked = {
            "thresholds": thresholds_given(options),
            "using": queue_alias(options["database"]),
            "within": seconds("--timeout", options["timeout"], STATUS_TIMEOUT),
        }
        pause = seconds("--interval", options["interval"], WATCH_INTERVAL)
        if options["watch"]:
            if options["json"]:
                raise misused("--json shows it once: leave out --watch")
            self._watch(asked, pause)
            return
        found, trouble = _found(asked)
        if found is None:
            raise CommandError(trouble, returncode=1)
        self.stdout.write(json_text(_whole(found)) if options["json"] else self._text(found))

    def _watch(self, asked: dict[str, Any], pause: timedelta) -> None:
        """Draw over what was there; while the database does not answer, its last answer stays below that news."""
        last, text = None, ""
        try:
            while True:
                found, trouble = _found(asked)
                last = found or last
                text = "" if last is None else self._text(last)
                if trouble:
                    news, older = "NO ANSWER", "What follows is older." if text else ""
                    text = f"{news}  {trouble}\n{older}\n{text}"
                self._draw(text)
                Event().wait(pause.total_seconds())
        except KeyboardInterrupt:
            self.stdout.write("")

    def _draw(self, text: str) -> None:
        if not self.stdout.isatty():
            self.stdout.write(f"{text}\n")
            return
        lines = text.splitlines()[: get_terminal_size().lines - 1]
        self.stdout.write(_HOME + "".join(f"{line}{_REST_OF_LINE}\n" for line in lines) + _REST, ending="")
        self.stdout.flush()

    def _text(self, found: Overview) -> str:
        if not self.stdout.isatty():
            return plain(parts(found), get_terminal_size((PLAIN_WIDTH, 0)).columns)
        return plain(parts(found), get_terminal_size().columns, self.style)


def _found(asked: dict[str, Any]) -> tuple[Overview | None, str]:
    """Return how the queue fares, or why nobody can tell."""
    try:
        return look(**asked), ""
    except (DatabaseError, InterfaceError) as error:
        return None, told(error)
    except TimeoutError as error:
        return None, str(error)


def _whole(value: Any) -> Any:
    """Return a value with all its fields and properties, by name."""
    if isinstance(value, tuple):
        return [_whole(item) for item in value]
    if not is_dataclass(value):
        return value
    names = [field.name for field in fields(value)]
    names += [name for name, item in vars(type(value)).items() if isinstance(item, property)]
    return {name: _whole(getattr(value, name)) for name in names}


@dataclass(frozen=True, slots=True, kw_only=True)
class Part:
    """A heading and a table below it, whose columns may have heads."""

    heading: str
    head: Sequence[str] = ()
    rows: Sequence[Sequence[str]] = ()


def parts(overview: Overview) -> Iterator[Part]:
    """Give what the screen shows, from top to bottom."""
    yield _wrong(overview)
    yield from _queues(overview)
    yield _workers(overview.workers, overview.at)
    yield _failures(overview)
    if overview.reruns:
        yield _reruns(overview)
    yield Part(heading=_headed("OLDEST SNAPSHOT", _held(overview.snapshot, overview.at)))


def _headed(title: str, said: str) -> str:
    return f"{title}  {said}"


def _wrong(overview: Overview) -> Part:
    lines = [
        (str(problem.level.label), one_line(f"{problem.text} -> {problem.cure}"))
        for problem in overview.problems
    ]
    count = f"{len(lines)} problem" if len(lines) == 1 else f"{len(lines)} problems"
    heading = _headed(local(overview.at), count if lines else "nothing is wrong")
    for queue in overview.queues:
        if queue.standing == QueueHealth.PAUSED:
            text = f"Queue {queue.name}: {queue.reason}"
            lines.append((str(queue.standing.label), one_line(text)))
    return Part(heading=heading, rows=_shortened(lines, MAX_ROWS))


def _queues(overview: Overview) -> Iterator[Part]:
    """Give the queues, the worst first. Those without jobs, which did nothing for an hour, are names only."""
    quiet = [queue for queue in overview.queues if _is_quiet(queue)]
    others = sorted(
        (queue for queue in overview.queues if not _is_quiet(queue)),
        key=lambda queue: (_WORST_FIRST.index(queue.standing), -(queue.status.waits or timedelta(0))),
    )
    if others:
        spans = "done in the last 5 minutes; failed, wait and run in the last hour"
        head = (
            *("QUEUE", "STATE", "DUE", "RUNNING", "BLOCKED", "SCHEDULED", "EXPIRED"),
            *("OLDEST", "DONE/MIN", "FAILED", "WAIT P50, P95", "RUN P50, P95", "SERVED BY"),
        )
        rows = _shortened([_queue(queue) for queue in others], MAX_ROWS)
        yield Part(heading=_headed("QUEUES", spans), head=head, rows=rows)
    if quiet:
        names = [one_line(queue.name) for queue in quiet]
        yield Part(heading=_headed("QUIET QUEUES", _some(names, MAX_ROWS)))


def _is_quiet(queue: QueueOverview) -> bool:
    status, hour = queue.status, queue.hour
    has_jobs = status.running or status.scheduled or status.blocked
    return queue.standing == QueueHealth.IDLE and not (has_jobs or hour.claimed or hour.failed_attempts)


def _queue(queue: QueueOverview) -> tuple[str, ...]:
    status, hour = queue.status, queue.hour
    return (
        one_line(queue.name),
        str(queue.standing.label),
        counted(status.ready + status.overdue),
        counted(status.running),
        counted(status.blocked, BLOCKED_COUNTED),
        counted(status.scheduled - status.overdue),
        counted(status.expired),
        "" if status.waits is None else spoken(status.waits),
        number_format(queue.five_minutes.per_minute, 1, use_l10n=True),
        "" if hour.failure_rate is None else _percent(hour.failure_rate),
        _times(hour.wait_p50, hour.wait_p95),
        _times(hour.run_p50, hour.run_p95),
        _some([one_line(name) for name in queue.served_by], 1) or "nobody",
    )


def _percent(share: float) -> str:
    number = round(share * 100, 1)
    places = 0 if number.is_integer() else 1
    return f"{number_format(number, places, use_l10n=True)}%"


def _times(*times: timedelta | None) -> str:
    return ", ".join(spoken(time) for time in times if time is not None)


def _workers(workers: Sequence[WorkerStatus], at: datetime) -> Part:
    counts = Counter(worker.health for worker in workers)
    said = [f"{counts[each]} {each.label}" for each in Health if counts[each]]
    head = ("WORKER", "STATE", "SLOTS", "SEEN", "STARTED", "QUEUES")
    rows = [
        (
            one_line(worker.id),
            str(worker.health.label),
            f"{worker.running}/{worker.concurrency}",
            _ago(at - worker.seen_at),
            spoken(at - worker.started_at),
            one_line(_but(", ".join(worker.queues) or "*", worker.excluded)),
        )
        for worker in workers
    ]
    heading = _headed("WORKERS", ", ".join(said) or "none")
    return Part(heading=heading, head=head, rows=_shortened(rows, MOST_WORKERS))


def _but(queues: str, excluded: Sequence[str]) -> str:
    return f"{queues} but {', '.join(excluded)}" if excluded else queues


def _ago(time: timedelta) -> str:
    return f"{spoken(time)} ago"


def _failures(overview: Overview) -> Part:
    head = ("TASK", "TIMES", "LAST", "WHAT")
    rows = [
        (one_line(group.task), str(group.count), _ago(overview.at - group.at), _what(group))
        for group in overview.failures
    ]
    said = str(sum(group.count for group in overview.failures))
    if overview.more_failures or len(rows) == GROUPS:
        said = f"{said} or more"
    heading = _headed("FAILURES OF THE LAST HOUR", said if rows else "none")
    return Part(heading=heading, head=head, rows=_shortened(rows, MOST_WORKERS))


def _what(group: FailureGroup) -> str:
    name = group.what.removeprefix("builtins.")
    return one_line(f"{name}: {group.message}" if group.message else name)


def _reruns(overview: Overview) -> Part:
    head = ("JOB", "WHEN", "TASK", "WHY")
    rows = [
        (
            str(rerun.job_id),
            _ago(overview.at - rerun.at),
            one_line(rerun.task or "deleted since"),
            one_line(f"{rerun.worker}: {rerun.reason}"),
        )
        for rerun in overview.reruns
    ]
    return Part(heading="RAN TWICE", head=head, rows=rows)


def _held(snapshot: Snapshot, at: datetime) -> str:
    unseen = "unknown: needs pg_read_all_stats"
    if not snapshot.holder:
        return "none" if snapshot.is_all_seen else unseen
    count = snapshot.transactions
    said = [f"{snapshot.kind} {snapshot.name}"]
    if snapshot.since is not None:
        said.append(f"for {spoken(at - snapshot.since)}")
    said.append(f"{count} transaction" if count == 1 else f"{count} transactions")
    oldest = one_line(", ".join(said))
    return oldest if snapshot.is_all_seen else f"{oldest}; of others {unseen}"


def _some(names: Sequence[str], most: int) -> str:
    shown, rest = ", ".join(names[:most]), len(names) - most
    return f"{shown} and {rest} more" if rest > 0 else shown


def _shortened(rows: Sequence[tuple[str, ...]], most: int) -> list[tuple[str, ...]]:
    """Return at most so many rows, and one that says how many more there are."""
    if len(rows) <= most:
        return list(rows)
    rest = len(rows) - most
    more = f"and {rest} more"
    return [*rows[:most], (more, *[""] * (len(rows[0]) - 1))]


COLUMN_GAP = 2
# The last column of a table may be wrapped, to no less than this.
NARROWEST = 20
# The role in Django's colour palette for rows in each state.
STYLE_ROLES = {
    Severity.CRITICAL: "ERROR",
    Severity.WARNING: "WARNING",
    QueueHealth.UNSERVED: "ERROR",
    QueueHealth.STUCK: "ERROR",
    QueueHealth.BEHIND: "WARNING",
    QueueHealth.PAUSED: "WARNING",
    Health.DRAINING: "WARNING",
    Health.DEAD: "ERROR",
}


def plain(parts: Iterable[Part], width: int, style: Style | None = None) -> str:
    """Render the parts as text wrapped to `width` columns.

    If `style` is given, headings and rows that need attention are coloured.
    """
    style = style or no_style()
    lines: list[str] = []
    for part in parts:
        lines += ["", *map(style.MIGRATE_LABEL, textwrap.wrap(part.heading, width, subsequent_indent="  "))]
        for rows in fitted(part, width):
            indent = " " * sum(
                max(map(len, column)) + COLUMN_GAP for column in [*zip(*rows, strict=True)][:-1]
            )
            for line, role in zip(table(rows), _get_style_roles(part), strict=True):
                # Wrap first, because escape sequences would count towards the width.
                wrapped = textwrap.wrap(line, width, subsequent_indent=indent, break_on_hyphens=False)
                lines += map(getattr(style, role), wrapped) if role else wrapped
    return "\n".join(lines[1:])


def _get_style_roles(part: Part) -> list[str | None]:
    """Return the palette role, if any, for each row of a table, including its header."""
    roles = {str(state.label): role for state, role in STYLE_ROLES.items()}
    if not part.head:  # The list of problems has the severity in its first column.
        return [roles.get(row[0]) for row in part.rows]
    states = (dict(zip(part.head, row, strict=True)).get("STATE", "") for row in part.rows)
    return [None, *map(roles.get, states)]


def fitted(part: Part, width: int) -> Iterator[list[list[str]]]:
    """Give a part's table in pieces that are no wider than `width`; each begins with the table's first column."""
    if not part.rows:
        return
    rows = [part.head, *part.rows] if part.head else part.rows
    first, *others = [list(column) for column in zip(*rows, strict=True)]
    piece = [first]
    for number, column in enumerate(others, 1):
        own = max(map(len, column))
        if number == len(others):
            own = min(own, NARROWEST)
        if len(piece) > 1 and sum(max(map(len, each)) + COLUMN_GAP for each in piece) + own > width:
            yield [list(row) for row in zip(*piece, strict=True)]
            piece = [first]
        piece.append(column)
    yield [list(row) for row in zip(*piece, strict=True)]
