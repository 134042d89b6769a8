"""`manage.py pgqueue jobs`: list jobs, explain one job's history, or apply an operation to jobs."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from datetime import datetime
from typing import TYPE_CHECKING, Any, NamedTuple

from django.core.management.base import CommandError, CommandParser
from django.utils import translation
from django.utils.text import capfirst

from ... import operations
from ...constants import UNFINISHED_STATES, WAITING_STATES, State
from ...db.connections import commit_by_itself
from ...log import one_line
from ...monitoring.explain import History, history_of
from ...monitoring.history import Attempt, Entry, job_row, moment
from .. import filters
from ..base import (
    QueueCommand,
    add_usual,
    local,
    misused,
    queue_alias,
    system_user,
    table,
    told_in_one_line,
)

if TYPE_CHECKING:
    from ...models.querysets import JobQuerySet

LISTED = 50
JSON_COLUMNS = (
    *("id", "state", "attempts", "max_attempts", "generation", "priority", "queue", "task", "unique_key"),
    *("enqueued_at", "run_after", "started_at", "lease_until", "cancel_requested_at", "finished_at"),
)
TABLE_COLUMNS = (
    *("pk", "state", "attempts", "max_attempts", "enqueued_at", "run_after", "cancel_requested_at"),
    *("queue", "task"),
)

UNKNOWN_TIME = "?"


class Action(NamedTuple):
    """What the command can do to jobs: the operation, and the states that are meant where none is named."""

    operate: Callable[..., operations.BulkResult]
    states: tuple[State, ...]
    help: str


ACTIONS = {
    "cancel": Action(
        operations.cancel_many,
        UNFINISHED_STATES,
        "Cancel waiting jobs, and ask running ones to stop.",
    ),
    "retry": Action(
        operations.retry_many,
        (State.FAILED,),
        "Make ended jobs ready again, with all attempts.",
    ),
    "run-now": Action(operations.run_now_many, (State.SCHEDULED,), "Make scheduled jobs ready at once."),
    "reschedule": Action(operations.reschedule_many, WAITING_STATES, "Let waiting jobs run at another time."),
    "move": Action(
        operations.move_many,
        WAITING_STATES,
        "Move waiting jobs to another queue, another priority or both.",
    ),
    "revoke-lease": Action(
        operations.revoke_lease_many,
        (State.RUNNING,),
        "Take running jobs from their workers and make them ready at once; the attempts stay used.",
    ),
    "delete": Action(
        operations.delete_many,
        (),
        "Delete jobs with their failures, effects, events and rejections. Running ones are left: cancel them first.",
    ),
}


class Command(QueueCommand):
    """Exit codes: 0 all was done, 1 some jobs were left as they were or the database fails, 2 wrong usage."""

    help = "Lists jobs, and does to them what the admin can do, by id or by filters."

    def add_arguments(self, parser: CommandParser) -> None:
        """Add a word for each action, with its options."""
        words = parser.add_subparsers(dest="action", required=True, metavar="ACTION")
        newest = "List jobs, newest first (%(count)s unless --limit says else)."
        listing = words.add_parser("list", help=newest % {"count": LISTED})
        filters.add_arguments(listing, ())
        listing.add_argument("--json", action="store_true", help="Print a JSON array of objects.")
        listing.add_argument(
            "--payload",
            action="store_true",
            help="Show the arguments and headers too; they may be secret.",
        )
        explaining = words.add_parser(
            "explain", help="Say what happened to a job: why it ran more than once, or does not run."
        )
        explaining.add_argument("id", metavar="ID", help="Id of the job.")
        explaining.add_argument("--json", action="store_true", help="Print a JSON object.")
        add_usual(explaining)
        for name, action in ACTIONS.items():
            word = words.add_parser(name, help=action.help, description=action.help)
            filters.add_arguments(word, action.states)
            word.add_argument(
                "--all", action="store_true", help="Needed where neither ids nor filters are given."
            )
            word.add_argument(
                "--dry-run", action="store_true", help="Only list the jobs that it would be for."
            )
            word.add_argument("--by", help="Who does it, for the jobs' events (default: the system's user).")
            if name == "cancel":
                word.add_argument(
                    "--force",
                    action="store_true",
                    help=(
                        "Interrupt running jobs as a timeout does, in the middle of whatever they are at, instead of"
                        " letting them stop at their next context.check()."
                    ),
                )
            if name == "move":
                filters.add_place(word)
            if name == "reschedule":
                word.add_argument(
                    "--run-after",
                    metavar="TIME",
                    required=True,
                    help="When to run them: 15m, 2h or 3d from now, or a time like 2030-01-31T08:00.",
                )

    def handle(self, *args: Any, **options: Any) -> None:
        """List the jobs, or change them and say how many were refused and why."""
        using = queue_alias(options["database"])
        with told_in_one_line():
            if options["action"] == "list":
                jobs = filters.chosen(options, (), using=using).order_by("-pk")
                jobs = jobs[: filters.limit(options, LISTED)]
                self._print_json(jobs, options) if options["json"] else self._print(jobs, options["payload"])
            elif options["action"] == "explain":
                self._explain(using, options)
            else:
                self._change(ACTIONS[options["action"]], using, options)

    @translation.override(None)
    def _explain(self, using: str, options: dict[str, Any]) -> None:
        job_id = filters.job_id(options["id"])
        job = job_row(job_id, using=using)
        if job is None:
            raise CommandError(
                f"there is no job {job_id}: it was pruned or deleted, or never was, or is in another --database",
                returncode=1,
            )
        found = history_of(job, failures=True, rejections=True, events=True, using=using)
        if options["json"]:
            self.stdout.write(as_json(found))
        else:
            self.stdout.write("\n".join(lines(found, tracebacks=options["verbosity"] > 1)))

    def _change(self, action: Action, using: str, options: dict[str, Any]) -> None:
        if not (
            options["all"] or options["ids"] or any(options[name] is not None for name in filters.FILTERS)
        ):
            raise _which(action)
        jobs = filters.chosen(options, action.states, using=using).order_by("pk")
        most = filters.limit(options)
        given = {"force": options["force"]} if "force" in options else {}
        if "run_after" in options:
            given["run_after"] = filters.moment("--run-after", options["run_after"])
        if "to_queue" in options:
            given |= filters.place(options)
        if options["dry_run"]:
            count = jobs[:most].count()
            self.stdout.write(
                f"{options['action']} would be for {count} job:"
                if count == 1
                else f"{options['action']} would be for {count} jobs:"
            )
            self._print(jobs[: min(most or LISTED, LISTED)], payload=False)
            return
        missing = len(set(options["ids"])) - jobs.count() if options["ids"] else 0
        commit_by_itself(using)
        changes = action.operate(
            jobs if most is None else jobs[:most], by=options["by"] or system_user(), **given
        )
        self.stdout.write(str(changes))
        if (
            changes.changed
            and given.get("queue")
            and not operations.queue_has_worker(given["queue"], using=using)
        ):
            self.stdout.write(f"No worker serves queue {one_line(given['queue'])} now: they wait for one")
        if missing > 0:
            self.stdout.write(f"{missing} of the ids given: no such job, or another filter leaves it out")
        if changes.refused or missing > 0:
            raise CommandError("some jobs were left as they were", returncode=1)

    def _print(self, jobs: JobQuerySet, payload: bool) -> None:
        names = [*TABLE_COLUMNS, *(["payload", "headers"] if payload else [])]
        head = ("ID", "STATE", "TRIES", "ENQUEUED", "DUE", "QUEUE", "TASK")
        leaving = "%(state)s, to be cancelled"
        lines = [head]
        payloads = [""]
        for job in jobs.values(*names):
            is_leaving = job["state"] == State.RUNNING and job["cancel_requested_at"]
            lines.append(
                (
                    str(job["pk"]),
                    leaving % {"state": job["state"]} if is_leaving else job["state"],
                    f"{job['attempts']}/{job['max_attempts']}",
                    local(job["enqueued_at"]),
                    local(job["run_after"]) if job["state"] == State.SCHEDULED else "",
                    one_line(job["queue"]),
                    one_line(job["task"]),
                )
            )
            shown = [job["payload"], *([job["headers"]] if job["headers"] else [])] if payload else []
            payloads.append("".join(f"  {json.dumps(item)}" for item in shown))
        for line, more in zip(table(lines), payloads, strict=True):
            self.stdout.write(f"{line}{more}")

    def _print_json(self, jobs: JobQuerySet, options: dict[str, Any]) -> None:
        columns = [*JSON_COLUMNS, *(["payload", "headers"] if options["payload"] else [])]
        self.stdout.write(
            json.dumps(list(jobs.values(*columns)), indent=2, default=lambda at: at.isoformat())
        )


def _which(action: Action) -> CommandError:
    """Return the answer to whoever names no jobs at all."""
    if not action.states:
        return misused(
            "which jobs? Give ids or filters (--state, --queue-name, --task, --older-than, --unique-key, --header), or"
            " --all for every job"
        )
    return misused(
        (
            "which jobs? Give ids or filters (--state, --queue-name, --task, --older-than, --unique-key, --header), or"
            " --all for every job that is %(states)s"
        ),
        states=" or ".join(action.states),
    )


def lines(history: History, *, tracebacks: bool) -> Iterator[str]:
    """Give the summary, then the timeline."""
    yield f"Job {history.job_id}: {one_line(history.task)}, {history.state}"
    for sentence in history.summary:
        yield one_line(str(capfirst(str(sentence))))
    yield ""
    for entry in history.entries:
        at = moment(entry.at) if entry.at else UNKNOWN_TIME
        yield "  ".join(filter(None, (at, entry.title, one_line(entry.worker))))
        yield from (f"    {line}" for line in _more(entry, tracebacks))
    if history.has_more:
        records = " and ".join(sorted(history.has_more))
        yield f"Only the newest {records} are shown."


def as_json(history: History) -> str:
    """Return all of it as a JSON object; a time that no row tells is null."""
    return json.dumps(
        {
            "id": history.job_id,
            "task": history.task,
            "state": history.state,
            "claims": history.claims,
            "enqueued_at": history.enqueued_at,
            "at": history.at,
            "summary": [str(sentence) for sentence in history.summary],
            "attempts": [_attempt(attempt) for attempt in history.attempts],
            "timeline": [
                {name: getattr(entry, name) for name in Entry.__slots__} for entry in history.entries
            ],
            "has_more": sorted(history.has_more),
        },
        indent=2,
        default=datetime.isoformat,
    )


def _more(entry: Entry, tracebacks: bool) -> Iterator[str]:
    for text in (entry.detail, entry.traceback if tracebacks else ""):
        yield from map(one_line, text.splitlines())


def _attempt(attempt: Attempt) -> dict[str, Any]:
    return {name: getattr(attempt, name) for name in Attempt.__slots__ if name != "refusals"} | {
        "refusals": [
            {"created_at": refusal.created_at, "action": refusal.action, "verdict": refusal.verdict}
            for refusal in attempt.refusals
        ]
    }
