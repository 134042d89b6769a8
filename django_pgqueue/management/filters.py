"""Options that select jobs for `pgqueue jobs`, and parsers for job IDs, durations and times."""

import re
from collections import Counter
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Any

from django.core.management.base import CommandParser
from django.db.models import Q, TextField
from django.db.models.functions import Cast, Concat, Now

from ..conf import to_local_time
from ..constants import FINISHED_STATES, MAX_TASKS, PRIORITY, RUN_AFTER, FailureKind, State, parse_row_id
from ..db.sql import select_ids
from ..models import Job
from ..models.failure import match_last_failure
from ..models.querysets import JobQuerySet, match_path_or_name
from ..monitoring.arguments import JobValueReader, NameValueFilter, NameValueMatcher, iter_stored_jobs
from ..operations.base import has_passed, validate_datetime_or_delay
from ..operations.jobs import validate_and_build_move_operation
from ..operations.transitions import JobOperation, build_cancel_operation
from ..text import parsing
from .base import JoinWithCommas, is_valid_postgres_text, parse_integer, parse_queue_names, usage_error

FILTER_OPTIONS = (
    "state",
    "queue_name",
    "task",
    "exception",
    "older_than",
    "finished_within",
    "unique_key",
    "workflow",
    "where",
)


def add_job_filter_options(parser: CommandParser, default_states: Sequence[State]) -> None:
    """Add the arguments that select jobs: job IDs, filters such as `--state`, and `--limit`."""
    # Without a default, argparse marks the argument as required, and call_command() cannot pass it by keyword.
    parser.add_argument("ids", nargs="*", default=(), metavar="ID", help="Job IDs.")
    add = parser.add_argument_group("filters", "A job must match all of the given filters.").add_argument
    default = f"{', '.join(default_states)}, unless IDs are given" if default_states else "all"
    add(
        "--state",
        action=JoinWithCommas,
        metavar="STATES",
        help=f"Comma-separated job states (default: {default}).",
    )
    add("--queue-name", action=JoinWithCommas, metavar="NAMES", help="Comma-separated queue names.")
    add("--task", help="A task's dotted path or its last components, such as tasks.send_receipt.")
    add(
        "--exception",
        metavar="CLASS",
        help="The exception of the job's latest failure, as a dotted path or a class name. For a failure without an"
        " exception, give its kind, such as lease_expired.",
    )
    add(
        "--older-than",
        metavar="DURATION",
        help="The minimum time since the job was enqueued, such as 90s, 1h30m, 3d or 1w.",
    )
    add(
        "--finished-within",
        metavar="DURATION",
        help="The maximum time since the job finished, such as 2h or 3d. Only for list, retry and delete.",
    )
    add("--unique-key", metavar="KEY", help="The job's unique key.")
    add("--workflow", metavar="ID", help="The ID of the job's workflow, as shown by explain.")
    add(
        "--where",
        action="append",
        metavar="NAME=VALUE",
        help="An argument or header with exactly this value. Redacted values cannot be matched. Can be repeated.",
    )
    add("--limit", metavar="N", help="Select at most N jobs.")


def select_jobs(options: dict[str, Any], default_states: Sequence[State], *, using: str) -> JobQuerySet:
    """Return a queryset of the jobs that match the IDs and filters in `options`.

    `default_states` applies if neither IDs nor `--state` are given; an empty sequence means all states. The caller
    applies `--where`, the ordering and `--limit`. Raises a usage error for an invalid filter.
    """
    jobs = Job.objects.using(using)
    if isinstance(options["ids"], str | bytes | int):  # The string "34" would select the jobs 3 and 4.
        raise usage_error(f"ids must be a list of job IDs, got {options['ids']!r}.")
    if options["ids"]:
        jobs = jobs.filter(pk__in=select_ids(parse_job_id(text) for text in options["ids"]))
    if options["state"] is not None:
        jobs = jobs.filter(state__in=parse_states(options["state"]))
    elif default_states and not options["ids"]:
        jobs = jobs.filter(state__in=default_states)
    names = (
        parse_queue_names("--queue-name", options["queue_name"])
        if options["queue_name"] is not None
        else None
    )
    if names is not None:
        jobs = jobs.filter(queue__in=names)
    if (task := options["task"]) is not None:
        # An unset shell variable must not select every task.
        if not (task.strip() and is_valid_postgres_text(task)):
            raise usage_error(f"--task must be a dotted path or its last components, got {task!r}.")
        jobs = jobs.filter(Q(task=task) | Q(task__endswith=f".{task}") | Q(task__endswith=f":{task}"))
    if (exception := options["exception"]) is not None:
        jobs = jobs.filter(match_last_failure(_parse_exception_option(exception)))
    if options["older_than"] is not None:
        jobs = jobs.filter(enqueued_at__lt=Now() - parse_duration("--older-than", options["older_than"]))
    if (within := options["finished_within"]) is not None:
        if default_states and set(default_states).isdisjoint(FINISHED_STATES):
            raise usage_error(
                f"{options['action']} changes only unfinished jobs, so --finished-within would select none. Remove it."
            )
        jobs = jobs.filter(finished_at__gte=Now() - parse_duration("--finished-within", within))
    if (key := options["unique_key"]) is not None:
        if not (key and is_valid_postgres_text(key)):
            raise usage_error(f"--unique-key must be non-empty UTF-8 text, got {key!r}.")
        jobs = jobs.filter(unique_key=key)
    if options["workflow"] is not None:
        if (workflow_id := parse_row_id(options["workflow"])) is None:
            raise usage_error(f"--workflow must be a workflow's ID, got {options['workflow']!r}.")
        step = Job.objects.using(using).filter(pk=workflow_id)
        if actual_id := step.values_list("workflow_id", flat=True).first():
            raise usage_error(
                f"--workflow: job {workflow_id} is a step of workflow {actual_id}. Use that ID."
            )
        jobs = jobs.in_workflow(workflow_id)
    return jobs


def _parse_exception_option(text: str) -> Q:
    if not (text.strip() and is_valid_postgres_text(text)):
        raise usage_error(
            f"--exception must be a dotted path, a class name or a kind of failure, got {text!r}."
        )
    if text in FailureKind.values:
        return Q(exception_class="", kind=text)
    return match_path_or_name("exception_class", text)


def apply_where_options(
    jobs: JobQuerySet, terms: Sequence[str], *, limit: int | None, newest_first: bool
) -> tuple[JobQuerySet, Counter[str]]:
    """Restrict the jobs to the first `limit` that match every `--where` option.

    Also return the number of jobs, by task, that may match with a positional argument whose name is unknown.
    """
    filters = [_parse_where_option(term) for term in terms]
    candidates = jobs.alias(
        text=Concat(Cast("payload", TextField()), Cast("headers", TextField()), output_field=TextField())
    )
    for item in filters:
        # JSON stores these characters unchanged, so PostgreSQL can skip most jobs. The admin must not do this,
        # because the time taken could reveal a secret to a user who cannot read the database.
        is_plain = all(type(value) in (str, int) and str(value) == item.text for value in item.values)
        if is_plain and re.fullmatch(r"[\w@.-]+", item.text):
            candidates = candidates.filter(text__contains=item.text)
    matcher = NameValueMatcher(filters, JobValueReader())
    matches = (
        job.pk for job, _ in iter_stored_jobs(candidates, newest_first=newest_first) if matcher.select(job)
    )
    return jobs.filter(pk__in=select_ids(islice(matches, limit))), matcher.unnamed


def _parse_where_option(term: str) -> NameValueFilter:
    if not (term.find("=") > 0 and is_valid_postgres_text(term)):
        raise usage_error(f"--where must be NAME=VALUE, such as customer_id=4, got {term!r}.")
    condition = NameValueFilter.parse(term)
    if condition.is_redacted():
        raise usage_error(
            f"--where cannot match {condition.name!r}, because its value is redacted. Filter by another argument,"
            " or pass a queryset to a function such as operations.cancel()."
        )
    return condition


def add_new_queue_and_priority_options(parser: CommandParser) -> None:
    """Add the options of `pgqueue jobs move` that set the new queue and priority."""
    add = parser.add_argument_group("destination").add_argument
    add("--to-queue", metavar="QUEUE", help="The queue to move the jobs to.")
    add(
        "--to-priority",
        metavar="N",
        help=f"The new priority, from {PRIORITY.minimum} to {PRIORITY.maximum}. Higher priorities run first.",
    )


def parse_move_operation(options: dict[str, Any]) -> JobOperation:
    """Return the operation that moves jobs to `--to-queue` and `--to-priority`.

    Raise a usage error if both options are missing or a value is invalid.
    """
    queue, priority = options["to_queue"], options["to_priority"]
    if queue is None and priority is None:
        raise usage_error("Specify --to-queue, --to-priority, or both.")
    if priority is not None:
        priority = parse_integer("--to-priority", priority, PRIORITY)
    try:
        return validate_and_build_move_operation(queue, priority)
    except (TypeError, ValueError) as error:
        raise usage_error(f"--to-queue: {error}") from None


def parse_cancel_operation(options: dict[str, Any]) -> JobOperation:
    """Return the operation that cancels jobs. Unless forced, it stops no running job if `--state` excludes those."""
    has_running = options["state"] is None or State.RUNNING in parse_states(options["state"])
    return build_cancel_operation(force=options["force"], claims="any" if has_running else "none")


def parse_limit_option(options: dict[str, Any], default: int | None = None) -> int | None:
    """Return the value of `--limit`, or `default` if it was not given."""
    return default if options["limit"] is None else parse_integer("--limit", options["limit"], MAX_TASKS)


def parse_duration(option: str, text: str) -> timedelta:
    """Parse a duration such as 90s, 1h30m or 3d, or raise a usage error."""
    expected = f"{option} must be a duration such as 90s, 15m, 2h or 3d, got {text!r}"
    try:
        duration = parsing.parse_duration(text)
    except ValueError as error:
        raise usage_error(f"{expected}: {error}.") from None
    if not RUN_AFTER.contains(duration):
        raise usage_error(f"{expected}: it is longer than {RUN_AFTER.maximum.days:,} days.")
    return duration


def parse_future_time(option: str, text: str) -> datetime | timedelta:
    """Parse an ISO 8601 datetime or a duration from now. Raise a usage error if it is invalid or has passed."""
    try:
        is_date = re.match(r"\s*(\d+[-/]|\d+\.\d+\.|\d\d?:|\d{4}(\d{4}|W\d\d\d?)(T|\s|$))", text)
        end = validate_datetime_or_delay(
            parsing.parse_datetime(text) if is_date else parse_duration(option, text), name=option
        )
    except ValueError as error:
        raise usage_error(f"{option} must be a valid date and time, got {text!r}: {error}.") from None
    if has_passed(end):
        now = to_local_time(datetime.now(UTC))
        raise usage_error(f"{option} must be in the future, got {text!r}. It is now {now:%Y-%m-%d %H:%M %Z}.")
    return end


def parse_job_id(text: str) -> int:
    """Parse a job ID, or raise a usage error."""
    job_id = parse_row_id(text)
    if job_id is None:
        raise usage_error(f"A job ID must be a positive 64-bit integer, got {text!r}.")
    return job_id


def parse_states(text: str) -> list[State]:
    """Parse the value of `--state`, or raise a usage error."""
    return [_parse_state(name) for name in text.split(",")]


def _parse_state(name: str) -> State:
    try:
        return State(name.strip())
    except ValueError:
        raise usage_error(f"--state must be one of {', '.join(State.values)}, got {name!r}.") from None
