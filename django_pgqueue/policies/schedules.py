"""Enqueue a job for each due occurrence of a cron or interval schedule.

Every worker runs `Fire` on its maintenance thread. There is no leader, and only the database's clock is used.
Times are passed as microseconds since the epoch, because local times can be ambiguous when `USE_TZ` is off.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from itertools import chain, islice
from typing import Any, NamedTuple

from django.db import DatabaseError, connections, transaction

from ..compat import InvalidTask, Task, TaskResult, TaskResultDoesNotExist
from ..constants import CatchUp, Overlap
from ..db.connections import atomic_with_lock_timeout
from ..db.errors import bisect_on_error, first_line, is_lock_timeout, is_outage
from ..exceptions import InvalidPayload
from ..jobs.bulk import enqueue_mixed_jobs
from ..jobs.enqueue import EnqueuedJob, EnqueueRequest
from ..jobs.lease import EPOCH
from ..jobs.reporting import send_task_enqueued
from ..log import log_extra, logger
from ..serialization import encode_headers, get_payload_arguments, load_json_lenient
from ..tasks.arguments import check_call
from ..tasks.registry import find_task
from ..tasks.schedules import last_occurrences, parse_schedule

MOST_OCCURRENCES = 1000
# An occurrence counts as missed only after this delay, so that a worker restart does not skip it.
MISSED_AFTER = timedelta(minutes=1)
MICROSECOND = timedelta(microseconds=1)

MOST_DUE = 100
# How soon to look again at a schedule that could make no job here: another worker may know its task.
LEFT_SECONDS = 30.0
LOCKED_SECONDS = 0.5


EPOCH_MICROS = "(extract(epoch FROM {}) * 1000000)::bigint"

# Select schedules that are due within `soon` or have no next_run_at yet, with the version of the
# row, and the time by this clock. Index pgqueue_schedule_due: two buffers if there is none. No lock: what their jobs
# are is worked out first, and that may be a project's own code.
DUE = f"""
    SELECT s.id, s.xmin::text, s.name, s.task, s.arguments::text, s.rule, s.time_zone, s.queue, s.catch_up, s.overlap,
           s.error, {EPOCH_MICROS.format("s.last_run_at")}, {EPOCH_MICROS.format("s.next_run_at")},
           {EPOCH_MICROS.format("statement_timestamp()")}
    FROM django_pgqueue_schedule AS s
    WHERE s.enabled AND (s.next_run_at IS NULL OR s.next_run_at <= statement_timestamp() + %(soon)s::interval)
      AND NOT s.id = ANY (%(passed_over)s::bigint[])
    ORDER BY s.next_run_at NULLS FIRST, s.id LIMIT %(limit)s
"""

# Takes schedules until the commit, if they are still as they were read: whoever comes second finds another version, and
# fires nothing. Says whether the last job lives. SKIP LOCKED, in id order.
TAKE = """
    SELECT s.id, EXISTS (SELECT FROM django_pgqueue_job AS j WHERE j.id = s.last_job_id
                         AND j.state IN ('scheduled', 'blocked', 'ready', 'running'))
    FROM django_pgqueue_schedule AS s
    JOIN unnest(%(ids)s::bigint[], %(versions)s::text[]) AS seen (id, version) ON seen.id = s.id
    WHERE s.id = ANY (%(ids)s::bigint[]) AND s.enabled AND s.xmin::text = seen.version
    ORDER BY s.id FOR NO KEY UPDATE OF s SKIP LOCKED
"""

_AT = "timestamptz 'epoch' + {} * interval '1 microsecond'"

# Moves schedules that were taken on to their next occurrences. Without a job, the last one stays.
ADVANCE = f"""
    UPDATE django_pgqueue_schedule AS s
    SET next_run_at = {_AT.format("f.following")}, last_run_at = COALESCE({_AT.format("f.occurrence")}, s.last_run_at),
        last_job_id = COALESCE(f.job_id, s.last_job_id), error = ''
    FROM unnest(%(ids)s::bigint[], %(occurrences)s::bigint[], %(followings)s::bigint[], %(jobs)s::bigint[])
        AS f (id, occurrence, following, job_id)
    WHERE s.id = f.id
"""

# Says why a schedule makes no job, if it is still as it was read; disables it where that would not change by itself.
NOTE_ERROR = """
    UPDATE django_pgqueue_schedule SET error = %(error)s, enabled = NOT %(is_broken)s
    WHERE id = %(id)s AND xmin::text = %(version)s
"""


@dataclass(slots=True, kw_only=True)
class Fire:
    """Makes the jobs of the occurrences that are due; `within` is how far ahead it looks for the next one, in seconds.

    `grace` is how long to wait for a worker that can enqueue the task before disabling the schedule.
    """

    using: str
    within: float = 2.0
    grace: timedelta = timedelta(hours=1)
    _left: dict[int, float] = field(default_factory=dict)  # until when schedules are left to others
    # When this worker first failed to enqueue each schedule's task and occurrence. If the occurrence changes,
    # a worker with other code has made the job, or somebody has mended or enabled the schedule.
    _unfit: dict[int, tuple[tuple[str, int | None], float]] = field(default_factory=dict)
    _next_in: float | None = None

    def run_once(self) -> int:
        """Enqueue the jobs of up to MOST_DUE schedules, and return how many schedules advanced.

        After MOST_OCCURRENCES jobs, the remaining schedules wait for the next call, so that other maintenance can run.
        """
        plans = None
        while plans is None:
            plans = self._plans()
        fired: list[Fired] = []
        bisect_on_error(
            lambda part: fired.extend(self._fire(part)),
            plans,
            self._postpone,
            split_on=lambda error: is_lock_timeout(error) or not is_outage(error),
        )
        for plan, jobs in fired:
            self._tell(plan, jobs)
        return len(fired)

    def _plans(self) -> list[Plan] | None:
        """Work out what those that are due longest are to do; None if that is nothing, and there are more."""
        seen = self._due()
        now = EPOCH + seen[0].now * MICROSECOND if seen else EPOCH
        plans: list[Plan] = []
        occurrences, self._next_in = 0, None
        for each in seen:
            if each.next_run_at is not None and each.next_run_at > each.now:
                self._next_in = (each.next_run_at - each.now) / 1e6
                return plans
            if occurrences >= MOST_OCCURRENCES:
                return plans
            if (plan := self._planned(each, now)) is not None:
                plans.append(plan)
                occurrences += len(plan.occurrences)
        return plans if plans or len(seen) < MOST_DUE else None

    def next_in(self) -> float | None:
        """Return in how many seconds the next occurrence is due; None if it is not within `within`."""
        return self._next_in

    def _due(self) -> list[Seen]:
        now = time.monotonic()
        self._left = {key: until for key, until in self._left.items() if until > now}
        given: dict[str, Any] = {
            "soon": timedelta(seconds=self.within),
            "passed_over": list(self._left),
            "limit": MOST_DUE,
        }
        with connections[self.using].cursor() as cursor:
            cursor.execute(DUE, given)
            return [Seen(*row) for row in cursor.fetchall()]

    def _planned(self, seen: Seen, now: datetime) -> Plan | None:
        """Work out what a due schedule is to do; None if it cannot do it here, which is on record then."""
        try:
            return planned(seen, now)
        except Broken as error:
            self._leave(seen, str(error), is_broken=True)
        except Unfit as error:
            waiting, since = (seen.task, seen.next_run_at), time.monotonic()
            if (known := self._unfit.get(seen.id)) is not None and known[0] == waiting:
                since = known[1]
            self._unfit[seen.id] = waiting, since
            is_over = time.monotonic() - since > self.grace.total_seconds()
            self._leave(seen, str(error), is_broken=is_over)
        except (Exception, SystemExit) as error:
            # Of the project's own: a module, or a function that makes a key.
            self._leave(seen, f"{type(error).__name__}: {first_line(error)}")
        return None

    def _fire(self, plans: Sequence[Plan]) -> list[Fired]:
        """Make the jobs of these schedules, as far as they are still as they were read, in one transaction."""
        with atomic_with_lock_timeout(self.using), transaction.atomic(using=self.using):
            with connections[self.using].cursor() as cursor:
                asked: dict[str, Any] = {
                    "ids": [plan.seen.id for plan in plans],
                    "versions": [plan.seen.version for plan in plans],
                }
                cursor.execute(TAKE, asked)
                lives = dict(cursor.fetchall())
            taken = [plan for plan in plans if plan.seen.id in lives]
            wanted = [
                [] if plan.seen.overlap == Overlap.SKIP and lives[plan.seen.id] else plan.requests()
                for plan in taken
            ]
            jobs = iter(enqueue_mixed_jobs([*chain.from_iterable(wanted)], using=self.using))
            fired = [(plan, [*islice(jobs, len(own))]) for plan, own in zip(taken, wanted, strict=True)]
            if fired:
                self._advance(fired)
        return fired

    def _advance(self, fired: Sequence[Fired]) -> None:
        given: dict[str, Any] = {
            "ids": [plan.seen.id for plan, _ in fired],
            "occurrences": [
                _microseconds(plan.occurrences[-1]) if plan.occurrences else None for plan, _ in fired
            ],
            "followings": [_microseconds(plan.following) for plan, _ in fired],
            "jobs": [jobs[-1].job_id if jobs else None for _, jobs in fired],
        }
        with connections[self.using].cursor() as cursor:
            cursor.execute(ADVANCE, given)

    def _postpone(self, plan: Plan, error: DatabaseError) -> None:
        """Skip a schedule whose job could not be inserted, so that it does not delay the other schedules."""
        if is_lock_timeout(error):  # For example, another transaction is inserting the same unique key.
            self._left[plan.seen.id] = time.monotonic() + LOCKED_SECONDS
        else:
            self._leave(plan.seen, f"the database refuses its job: {first_line(error)}")

    def _leave(self, seen: Seen, why: str, *, is_broken: bool = False) -> None:
        """Leave a schedule to others for a while, or disable it; say why in its row, and once in the log."""
        self._left[seen.id] = time.monotonic() + LEFT_SECONDS
        if why == seen.error and not is_broken:
            return
        given: dict[str, Any] = {"id": seen.id, "version": seen.version, "error": why, "is_broken": is_broken}
        with connections[self.using].cursor() as cursor:
            cursor.execute(NOTE_ERROR, given)
        logger.error(
            "Schedule %s %s: %s",
            *(seen.name, "is disabled" if is_broken else "makes no job here, and is tried again", why),
            extra=log_extra("schedule_invalid") if is_broken else log_extra("schedule_failed"),
        )

    def _tell(self, plan: Plan, jobs: Sequence[EnqueuedJob]) -> None:
        self._unfit.pop(plan.seen.id, None)
        if plan.occurrences and not any(not job.existing for job in jobs):
            why = f"job {jobs[-1].job_id} holds its unique key" if jobs else "its last job has not ended"
            logger.info(
                "Schedule %s: no job for %s: %s",
                *(plan.seen.name, plan.occurrences[-1].isoformat(), why),
                extra=log_extra("occurrence_skipped"),
            )
        if plan.task is not None:
            backend: Any = plan.task.get_backend()
            send_task_enqueued(
                type(backend), _still_there(backend, (job for job in jobs if not job.existing))
            )


def _still_there(backend: Any, jobs: Iterable[EnqueuedJob]) -> Iterator[TaskResult]:
    """Give the results of jobs, without those that have run and are deleted already."""
    for job in jobs:
        with suppress(TaskResultDoesNotExist):
            yield backend.get_result(str(job.job_id))


def _microseconds(moment: datetime) -> int:
    return (moment - EPOCH) // MICROSECOND


class Seen(NamedTuple):
    """A schedule as it was read: the columns of DUE. Times are microseconds since 1970."""

    id: int
    version: str
    name: str
    task: str
    arguments: str
    rule: str
    time_zone: str
    queue: str
    catch_up: str
    overlap: str
    error: str
    last_run_at: int | None
    next_run_at: int | None
    now: int


class Plan(NamedTuple):
    """What a schedule is to do: jobs for these occurrences, and then to wait for the `following` one."""

    seen: Seen
    following: datetime
    occurrences: Sequence[datetime] = ()
    task: Task | None = None
    request: EnqueueRequest | None = None

    def requests(self) -> list[EnqueueRequest]:
        """Return what the job of each occurrence is to be."""
        if self.request is None:
            return []
        own = self.request.headers
        return [
            self.request._replace(headers=with_occurrence(own, self.seen.name, occurrence))
            for occurrence in self.occurrences
        ]


Fired = tuple[Plan, list[EnqueuedJob]]


class Broken(Exception):
    """Why a schedule can make no job until somebody mends it."""


class Unfit(Exception):
    """Why a schedule can make no job with the code of this worker; in a rolling deploy another may have other code."""


def request_for(schedule: Any, task: Task, occurrence: datetime | None) -> EnqueueRequest:
    """Return what the job of an occurrence is to be; None for one that somebody asks for beside the occurrences.

    `schedule` is a row, or what was read of it. Raises as `task.enqueue` does.
    """
    given = (
        load_json_lenient(schedule.arguments) if isinstance(schedule.arguments, str) else schedule.arguments
    )
    args, kwargs = get_payload_arguments(given)
    if schedule.queue:
        task = task.using(queue_name=schedule.queue)
    backend: Any = task.get_backend()
    if not getattr(backend, "has_workers", False):
        raise InvalidTask(f"{type(backend).__name__}, the backend of {task.name}, has no workers")
    backend.validate_task(task)
    check_call(task, args, kwargs)
    request: EnqueueRequest = backend.build_request(task, args, kwargs)
    return request._replace(headers=with_occurrence(request.headers, schedule.name, occurrence))


def with_occurrence(own: str | None, name: str, occurrence: datetime | None) -> str:
    """Return headers as JSON text, with the schedule's name and the occurrence."""
    headers = {} if own is None else json.loads(own)
    headers["schedule"] = name
    if occurrence is not None:
        headers["scheduled_for"] = occurrence.isoformat()
    return encode_headers(headers)


def planned(seen: Seen, now: datetime) -> Plan:
    """Work out what a due schedule is to do at this time.

    Raises Broken, Unfit, and whatever the project's own code raises.
    """
    try:
        rule = parse_schedule(seen.rule, seen.time_zone)
        if seen.next_run_at is None:  # new, changed or enabled again: nothing fires early
            return Plan(seen, rule.after(now))
        occurrences = last_occurrences(rule, EPOCH + seen.next_run_at * MICROSECOND, now, _most(seen))
        following = rule.after(occurrences[-1] if occurrences else now)
    except ValueError as error:
        raise Broken(str(error)) from None
    if seen.catch_up == CatchUp.NONE and occurrences and now - occurrences[-1] > MISSED_AFTER:
        occurrences = []
    if not occurrences:
        return Plan(seen, following)
    try:
        task = find_task(seen.task)
    except (ImportError, AttributeError) as error:
        raise Unfit(f"its task is not known: {first_line(error)}") from None
    try:
        return Plan(seen, following, occurrences, task, request_for(seen, task, occurrences[-1]))
    except (InvalidTask, InvalidPayload, TypeError) as error:
        raise Unfit(str(error)) from None


def _most(seen: Seen) -> int:
    """Return for how many of the occurrences that have passed there may be a job."""
    return MOST_OCCURRENCES if seen.catch_up == CatchUp.ALL and seen.overlap == Overlap.ALLOW else 1
