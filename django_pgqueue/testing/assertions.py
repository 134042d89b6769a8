"""Helpers with which a project's tests list enqueued jobs and make assertions about them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, timedelta
from typing import Any
from unittest.mock import ANY

from ..compat import Task, TaskResult, get_signature, is_task
from ..constants import WAITING_STATES, State
from ..db.routing import queue_database
from ..jobs.results import result_of
from ..models import Job
from ..models.querysets import JobQuerySet
from ..serialization import get_payload_arguments, normalize_json, get_payload_timing
from ..tasks.arguments import build_key
from ..tasks.base import JOB_OVERRIDES, PgTask, decode_overrides
from ..tasks.limits import get_limit_rule
from ..tasks.registry import find_task_or_none
from .clock import unrun_callbacks
from .runner import call
from .worker import options_of_all

MOST_SHOWN = 20
# A time that a job was given as a datetime is compared with one from now on, or worked out anew by the test.
MARGIN = timedelta(seconds=10)


def enqueued(
    task: Task | None = None, *, queue: str | None = None, using: str | None = None, **filters: Any
) -> list[TaskResult]:
    """Return the jobs that wait to run, as results in the order of their enqueueing; of `task` only, if one is given.

    What `task.using(…)` has set (queue, priority, time, keys, headers) must hold for them too. `filters` are those of a
    queryset of jobs, such as `priority__gt=0`. Jobs that have run do not wait: `run_jobs()` tells of them.
    """
    return [result_of(job) for job in _waiting(task, queue, using, filters)]


def assert_enqueued(task: Task, *args: Any, using: str | None = None, **kwargs: Any) -> TaskResult:
    """Return the first job that waits to run `task` with these arguments. Raises AssertionError, which shows others.

    Without arguments any will do. They are compared as JSON has them, by name or not; `unittest.mock.ANY` is any value.
    As in `task.using(queue_name="emails", run_after=timedelta(hours=1))`, what is set there must hold too; of headers,
    those that are given.
    """
    __tracebackhide__ = True
    for job in _matching(task, args, kwargs, using):
        return result_of(job)
    raise AssertionError(f"no job waits to run {_wanted(task, args, kwargs)}\n{_there(task, using)}")


def assert_not_enqueued(task: Task, *args: Any, using: str | None = None, **kwargs: Any) -> None:
    """Raise AssertionError, which shows them, if jobs wait that `assert_enqueued` would return."""
    __tracebackhide__ = True
    found = list(_matching(task, args, kwargs, using))
    if found:
        raise AssertionError(f"{len(found)} wait to run {_wanted(task, args, kwargs)}\n{_lines(found)}")


def _waiting(
    task: Task | None, queue: str | None, using: str | None, filters: dict[str, Any]
) -> Iterator[Job]:
    options_of_all()
    jobs: JobQuerySet = Job.objects.using(queue_database(using)).filter(state__in=WAITING_STATES, **filters)
    if queue is not None:
        jobs = jobs.filter(queue=queue)
    given = _given(task)
    for job in jobs.order_by("pk"):
        if task is None or (job.task == task.module_path and _holds(job, task, given)):
            yield job


def _matching(task: Task, args: tuple[Any, ...], kwargs: dict[str, Any], using: str | None) -> Iterator[Job]:
    if not is_task(task):
        raise TypeError(f"give the task itself, not {task!r}")
    wanted = _bound(
        task, [_plain(value) for value in args], {name: _plain(value) for name, value in kwargs.items()}
    )
    for job in _waiting(task, None, using, {}):
        if not (args or kwargs) or _bound(task, *get_payload_arguments(job.payload)) == wanted:
            yield job


def _plain(value: Any) -> Any:
    return value if value is ANY else normalize_json(value, "an argument")


def _bound(task: Task, args: list[Any], kwargs: dict[str, Any]) -> Any:
    """Return arguments by name, so that it does not matter how they were given."""
    own = [None, *args] if task.takes_context else args
    try:
        bound = get_signature(task.func).bind(*own, **kwargs)
    except TypeError:  # the task would not take them either
        return args, kwargs
    bound.apply_defaults()
    return bound.arguments


def _given(task: Task | None) -> dict[str, Any]:
    """Return what `using()` has set: in what the task is not as it was defined."""
    if task is None:
        return {}
    defined = find_task_or_none(task.module_path)
    names = (
        "queue_name",
        "priority",
        "run_after",
        "run_in",
        "max_attempts",
        "backend",
        *_KEYS_AND_MORE,
        *JOB_OVERRIDES,
    )
    values = {name: getattr(task, name, None) for name in names}
    return {name: value for name, value in values.items() if value != getattr(defined, name, None)}


def _holds(job: Job, task: Any, given: dict[str, Any]) -> bool:
    for name, value in given.items():
        if name in ("run_after", "run_in"):
            if not _is_time(job, value):
                return False
        elif name in _KEYS_AND_MORE:
            if not _KEYS_AND_MORE[name](job, task):
                return False
        elif name in JOB_OVERRIDES:
            if decode_overrides(job.payload).get(name) != value:
                return False
        elif getattr(job, "queue" if name == "queue_name" else name) != value:
            return False
    return True


def _has_unique_key(job: Job, task: PgTask[..., Any]) -> bool:
    assert task.unique_key is not None, "using() takes no None"
    return job.unique_key == build_key(task.unique_key, task, *get_payload_arguments(job.payload))


def _has_limit(job: Job, task: PgTask[..., Any]) -> bool:
    rule = get_limit_rule(task, *get_payload_arguments(job.payload))
    return job.limit_key == (rule and rule.key)


def _has_headers(job: Job, task: PgTask[..., Any]) -> bool:
    wanted = normalize_json(task.headers, "headers")
    return bool({**(job.headers or {}), **wanted} == job.headers)


_KEYS_AND_MORE: dict[str, Callable[[Job, PgTask[..., Any]], bool]] = {
    "unique_key": _has_unique_key,
    "unique_until": lambda job, task: bool(job.unique_until_start) == (task.unique_until == "start"),
    "limit": _has_limit,
    "headers": _has_headers,
    "expires": lambda job, task: (
        job.expires_at is not None and job.expires_at - job.enqueued_at == task.expires
    ),
}


def _is_time(job: Job, wanted: datetime | timedelta) -> bool:
    times = get_payload_timing(job.payload) or {}
    if wanted in times.values():
        return True
    at = job.enqueued_at + wanted if isinstance(wanted, timedelta) else wanted
    return abs(job.run_after - at) < MARGIN and not (isinstance(wanted, timedelta) and times.get("run_in"))


def _wanted(task: Task, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
    more = "".join(f", {name}={value!r}" for name, value in _given(task).items())
    what = call(task.module_path, args, kwargs) if args or kwargs else task.module_path
    return f"{what}{more}"


def _there(task: Task, using: str | None) -> str:
    """Return what there is instead, jobs of the same task first."""
    using = queue_database(using)
    jobs = sorted(
        Job.objects.using(using).order_by("pk")[:1000], key=lambda job: job.task != task.module_path
    )
    if jobs:
        return f"There are:\n{_lines(jobs)}"
    return f"There are no jobs. {unrun_callbacks(using)}".rstrip()


def _lines(jobs: Iterable[Job]) -> str:
    shown = list(jobs)
    lines = []
    for job in shown[:MOST_SHOWN]:
        args, kwargs = get_payload_arguments(job.payload)
        line = (
            f"  {job.state:<9} {call(job.task, args, kwargs)}, queue {job.queue!r}, priority {job.priority}"
        )
        if job.state == State.SCHEDULED:
            line += f", at {_shown(job.run_after)}"
        lines.append(line + _more(job))
    more = len(shown) - MOST_SHOWN
    return "\n".join([*lines, *([f"  and {more} more"] if more > 0 else [])])


def _more(job: Job) -> str:
    """Return what only some jobs have."""
    more = {"unique key": job.unique_key, "limit": job.limit_key, "headers": job.headers}
    text = "".join(f", {name} {value!r}" for name, value in more.items() if value is not None)
    return text if job.expires_at is None else f"{text}, expires at {_shown(job.expires_at)}"


def _shown(at: datetime) -> str:
    return f"{at:%Y-%m-%d %H:%M:%S %Z}"
