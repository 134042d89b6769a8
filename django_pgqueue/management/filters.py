"""The command-line arguments with which `pgqueue jobs` selects jobs, by id or by filter."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from django.core.management.base import CommandParser
from django.db.models import Q
from django.db.models.functions import Now
from django.utils.dateparse import parse_datetime

from ..constants import MAX_TASKS, PRIORITY, RUN_AFTER, State, parse_id
from ..models import Job
from ..operations.jobs import place_given
from .base import add_usual, is_storable, misused, queue_names, whole_number

if TYPE_CHECKING:
    from ..models.querysets import JobQuerySet

FILTERS = ("state", "queue_name", "task", "older_than", "unique_key", "header")
_UNITS = {"s": "seconds", "m": "minutes", "h": "hours", "d": "days"}


def add_arguments(parser: CommandParser, states: Sequence[State]) -> None:
    """Add the ids and filters, and what all commands have."""
    of_states = "Only jobs in these states, comma-separated (default: all)."
    if states:
        of_states = f"Only jobs in these states, comma-separated (default: {', '.join(states)})."
    parser.add_argument("ids", nargs="*", metavar="ID", help="Ids of jobs.")
    parser.add_argument("--state", help=of_states)
    parser.add_argument("--queue-name", help="Only jobs of these queues, comma-separated.")
    parser.add_argument("--task", help="Only jobs of this task: its dotted path, or the end of it.")
    parser.add_argument(
        "--older-than",
        metavar="TIME",
        help="Only jobs enqueued longer ago than this: 90s, 15m, 2h or 3d.",
    )
    parser.add_argument("--unique-key", metavar="KEY", help="Only jobs enqueued with this unique key.")
    parser.add_argument(
        "--header",
        action="append",
        metavar="NAME=VALUE",
        help="Only jobs enqueued with this header; more than once: with all of them.",
    )
    parser.add_argument("--limit", metavar="N", help="At most so many.")
    add_usual(parser)


def chosen(options: dict[str, Any], states: Sequence[State], *, using: str) -> JobQuerySet:
    """Return the jobs that the options name, in id order but for a limit.

    `states` are those meant where neither ids nor states are given; empty for all. Raises CommandError (exit code 2),
    naming the option that is wrong.
    """
    jobs = Job.objects.using(using)
    if options["ids"]:
        jobs = jobs.filter(pk__in=[job_id(text) for text in options["ids"]])
    if options["state"] is not None:
        jobs = jobs.filter(state__in=[_state(name) for name in options["state"].split(",")])
    elif states and not options["ids"]:
        jobs = jobs.filter(state__in=states)
    names = queue_names("--queue-name", options["queue_name"]) if options["queue_name"] is not None else None
    if names is not None:
        jobs = jobs.filter(queue__in=names)
    if (task := options["task"]) is not None:
        if not (task.strip() and is_storable(task)):  # an empty variable of a script must not mean every task
            raise misused("--task must be a task's path, or the end of it, not %(value)r", value=task)
        jobs = jobs.filter(Q(task=task) | Q(task__endswith=f".{task}"))
    if options["older_than"] is not None:
        jobs = jobs.filter(enqueued_at__lt=Now() - duration("--older-than", options["older_than"]))
    if (key := options["unique_key"]) is not None:
        if not (key and is_storable(key)):
            raise misused("--unique-key must be a key that a job can have, not %(value)r", value=key)
        jobs = jobs.filter(unique_key=key)
    for text in options["header"] or ():
        jobs = jobs.filter(_has_header(text))
    return jobs


def _has_header(text: str) -> Q:
    """Return the condition of one --header: the value as a text, and as the number or word of JSON that it may be."""
    name, is_given, value = text.partition("=")
    if not (name and is_given and is_storable(text)):
        raise misused("--header must be NAME=VALUE, such as tenant=42, not %(value)r", value=text)
    found = Q(headers__contains={name: value})
    with suppress(ValueError):
        other = json.loads(value)
        json.dumps(other, allow_nan=False)  # Python reads NaN and Infinity too, which are texts to PostgreSQL
        if not isinstance(other, str | list | dict):
            found |= Q(headers__contains={name: other})
    return found


def add_place(parser: CommandParser) -> None:
    """Add the queue and the priority to which waiting jobs are moved; `--queue-name` says which jobs are meant."""
    parser.add_argument("--to-queue", metavar="QUEUE", help="The queue in which they shall wait.")
    parser.add_argument(
        "--to-priority",
        metavar="N",
        help=f"Their priority, from {PRIORITY.minimum} to {PRIORITY.maximum}; higher runs first.",
    )


def place(options: dict[str, Any]) -> dict[str, Any]:
    """Return the queue and the priority to move to. Raises CommandError (exit code 2) for none, or none such."""
    queue, priority = options["to_queue"], options["to_priority"]
    if queue is None and priority is None:
        raise misused("move needs --to-queue QUEUE, --to-priority N or both")
    given = {
        "queue": queue,
        "priority": None if priority is None else whole_number("--to-priority", priority, PRIORITY),
    }
    try:
        place_given(**given)
    except (TypeError, ValueError) as error:
        raise misused("--to-queue: %(error)s", error=str(error)) from None
    return given


def limit(options: dict[str, Any], usual: int | None = None) -> int | None:
    """Return how many jobs the command is for at most; None for any number."""
    return usual if options["limit"] is None else whole_number("--limit", options["limit"], MAX_TASKS)


def duration(option: str, text: str) -> timedelta:
    """Return a length of time, as 90 or 90s, 15m, 2h, 3d. Raises CommandError (exit code 2) for anything else."""
    found = re.fullmatch(r"(\d{1,9})([smhd]?)", text.strip(), re.ASCII)
    length = timedelta(**{_UNITS[found[2] or "s"]: int(found[1])}) if found else None
    if length is None or not RUN_AFTER.contains(length):
        raise misused(
            "%(option)s must be a time like 90s, 15m, 2h or 3d, not %(value)r", option=option, value=text
        )
    return length


def moment(option: str, text: str) -> datetime | timedelta:
    """Return an instant, as 2030-01-31T08:00, or a length of time from now. Raises CommandError as `duration`."""
    try:
        return parse_datetime(text) or duration(option, text)
    except ValueError:  # of the right form, like the 31st of February
        raise misused(
            "%(option)s must be a time that exists, not %(value)r", option=option, value=text
        ) from None


def job_id(text: str) -> int:
    """Return the id given. Raises CommandError (exit code 2) for what can be no row's."""
    found = parse_id(text)
    if found is None:
        raise misused("a job's id is a whole number, not %(value)r", value=text)
    return found


def _state(name: str) -> State:
    try:
        return State(name.strip())
    except ValueError:
        raise misused(
            "--state must be one of %(states)s, not %(value)r", states=", ".join(State.values), value=name
        ) from None
