"""Enqueue workflows, and unblock or cancel dependent jobs when their prerequisites finish.

The backend calls `enqueue_workflow()`. The worker loop resolves dependencies through `Following`, and maintenance
runs `SweepFlows` to recover jobs that a crash left waiting.

A blocked or scheduled job waits for other jobs while `awaits_prerequisites` is set. There is no counter
of remaining prerequisites, because every worker that finished one would contend for the same row.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from typing import Any, NamedTuple

from django.db import DatabaseError, connections, transaction

from ..compat import InvalidTask
from ..constants import State, Verdict
from ..db.connections import atomic_with_lock_timeout
from ..db.errors import RowErrorBackoff, bisect_on_error, is_outage
from ..db.notify import notify_after_commit
from ..db.routing import queue_database
from ..jobs import reporting
from ..jobs.bulk import BulkInsertResult, enqueue_each, enqueue_many, enqueue_mixed_jobs
from ..jobs.enqueue import PER_JOB_FIELDS, EnqueueRequest, enqueue
from ..jobs.lease import QueuePosition
from ..jobs.outcomes import AttemptOutcome, TerminatedJob, WriteResult

# What one flow may need in all: each is a row.
MOST_NEEDS = 1_000_000


def enqueue_workflow(
    links: Sequence[Link], *, hint: bool = True, using: str | None = None
) -> BulkInsertResult:
    """Insert a job for each request, and what it needs, in one transaction, or in the caller's; return them in order.

    Where a live job holds a unique key, it stands for the step: what follows waits for it, it waits for nobody new.
    Raises InvalidTask for a flow that would need more than MOST_NEEDS rows for that, and for one that replaces jobs.
    """
    check_links(links)
    using = queue_database(using)
    line: list[EnqueueRequest] = []
    filled = [link.requests for link in links if link.requests]
    for number, requests in enumerate(filled):
        awaits_prerequisites = True if number > 0 else None
        needed = True if number < len(filled) - 1 else None
        for request in requests:
            delay = (
                None if awaits_prerequisites else request.delay
            )  # its payload has it, for whoever releases it
            line.append(
                request._replace(
                    awaits_prerequisites=awaits_prerequisites, has_dependents=needed, delay=delay
                )
            )
    with transaction.atomic(using=using):
        many = _insert(line, hint=hint, using=using)
        _connect(links, many, using)
    return many


class Link(NamedTuple):
    """Requests that need all those of the link before; with `allow_failure` it is enough that these have ended."""

    requests: Sequence[EnqueueRequest]
    allow_failure: bool = False


class Joint(NamedTuple):
    """The places of a link's requests among all of a flow, and of those that they need: of the last link with any.

    After an empty group they have no results of these: there is only something to wait for.
    """

    places: range
    needs: range
    allow_failure: bool
    has_results: bool


def joints(links: Sequence[Link]) -> Iterator[Joint]:
    """Give the joint of each link that has requests."""
    before, has_gap, allow_failure = range(0), False, False
    for link in links:
        allow_failure = allow_failure or link.allow_failure
        places = range(before.stop, before.stop + len(link.requests))
        if not places:  # an empty group is over as soon as it may begin
            has_gap = True
            continue
        yield Joint(places, before, allow_failure, not has_gap)
        before, has_gap, allow_failure = places, False, False


def check_links(links: Sequence[Link]) -> None:
    """Raise InvalidTask for links that make no flow: see `enqueue_workflow`."""
    for request in (request for link in links for request in link.requests):
        if request.replaces:
            raise InvalidTask(
                f"{request.task} replaces waiting jobs (on_duplicate), and no step of a flow can: others may"
                " wait for them"
            )
    sizes = [len(link.requests) for link in links if link.requests]
    if sum(before * after for before, after in zip(sizes, sizes[1:], strict=False)) > MOST_NEEDS:
        raise InvalidTask(
            f"Groups of {' and '.join(map(str, sizes))} steps, one after the other, need each other in more than"
            f" {MOST_NEEDS} ways: put a single step between them"
        )


# COPY is faster for more, and takes four statements.
FEW = 100


def _insert(line: Sequence[EnqueueRequest], *, hint: bool, using: str) -> BulkInsertResult:
    """Insert few at once; of many those together that differ only in what is their own."""
    if len(line) <= FEW and not any(request.unique_key for request in line):
        jobs = enqueue_mixed_jobs(line, notify=hint, using=using)
        return BulkInsertResult(array("q", [job.job_id for job in jobs]), bytearray(len(jobs)))
    many = BulkInsertResult(array("q", bytes(8 * len(line))), bytearray(len(line)))
    for common, places in _alike(line):
        requests = [line[place] for place in places]
        tells = hint and not common.awaits_prerequisites
        if len(requests) == 1:
            one = enqueue(requests[0], notify=tells, using=using)
            new = BulkInsertResult(array("q", [one.job_id]), bytearray([one.existing]))
        elif all(request.has_no_options for request in requests):
            payloads = [request.payload for request in requests]
            new = BulkInsertResult(
                enqueue_many(common, payloads, notify=tells, using=using), bytearray(len(payloads))
            )
        else:
            new = enqueue_each(requests, notify=tells, using=using)
        for place, job_id, is_existing in zip(places, new.ids, new.existing, strict=True):
            many.ids[place], many.existing[place] = job_id, is_existing
    return many


_NOTHING_OF_ITS_OWN: dict[str, Any] = {name: "" if name == "payload" else None for name in PER_JOB_FIELDS}


def _alike(line: Sequence[EnqueueRequest]) -> Iterator[tuple[EnqueueRequest, list[int]]]:
    """Give what requests have in common, with their places; those with unique keys in the order of these.

    Over all links, or two flows that take the same keys in different steps would deadlock.
    """
    alike: dict[EnqueueRequest, list[int]] = {}
    keyed: list[tuple[str, str, int]] = []
    for place, request in enumerate(line):
        if request.unique_key is None:
            alike.setdefault(request._replace(**_NOTHING_OF_ITS_OWN), []).append(place)
        else:
            keyed.append((request.task, request.unique_key, place))
    yield from alike.items()
    for common, run in groupby(sorted(keyed), lambda item: line[item[2]]._replace(**_NOTHING_OF_ITS_OWN)):
        yield common, [place for _, _, place in run]


# What jobs of a flow need, each at a position of its own.
NEEDS = """
    INSERT INTO django_pgqueue_prerequisite (job_id, depends_on_id, position, allow_failure)
    SELECT * FROM unnest(%(jobs)s::bigint[], %(needs)s::bigint[], %(positions)s::int[], %(allow_failures)s::bool[])
"""
# Jobs that were there already, and that others wait for now. Waits for whoever has their rows.
HAVE_DEPENDENTS = """
    UPDATE django_pgqueue_job SET has_dependents = true WHERE id = ANY (%(ids)s::bigint[]) AND has_dependents IS NULL
"""


def _connect(links: Sequence[Link], many: BulkInsertResult, using: str) -> None:
    """Write what each new job needs: all of the last link before it that has any steps."""
    rows: list[tuple[int, int, int, bool | None]] = []
    stands_in: set[int] = set()
    for joint in joints(links):
        stands_in |= {many.ids[need] for need in joint.needs if many.existing[need]}
        first = 0 if joint.has_results else -len(joint.needs)
        rows += [
            (many.ids[place], many.ids[need], first + position, True if joint.allow_failure else None)
            for place in joint.places
            if not many.existing[place]
            for position, need in enumerate(joint.needs)
        ]
    with connections[using].cursor() as cursor:
        if stands_in:
            cursor.execute(HAVE_DEPENDENTS, {"ids": sorted(stands_in)})
        if rows:
            names = ("jobs", "needs", "positions", "allow_failures")
            cursor.execute(NEEDS, dict(zip(names, map(list, zip(*rows, strict=True)), strict=True)))


# Jobs that are released or cancelled in one statement, so that it stays short.
TURN = 500
DOOMED = 5000


class Released(NamedTuple):
    """What came of one look at jobs that wait.

    `ready` has the queue and position of each that can be claimed now, `keys` the limits for which others wait now.
    `again` are to be looked at once more after the commit of whoever looked: something that they need may have ended
    unseen, or they were too many.
    """

    ready: list[tuple[str, QueuePosition]]
    keys: list[str]
    again: list[int]
    is_scheduled: bool = False

    def hint(self, *, using: str) -> None:
        """Tell listening workers of them after the commit."""
        if self.ready:
            notify_after_commit(State.READY, using=using)
        if self.is_scheduled:
            notify_after_commit(State.SCHEDULED, using=using)
        for key in self.keys:
            notify_after_commit(State.BLOCKED, using=using, key=key)


AWAITS = "j.awaits_prerequisites IS NOT NULL AND j.state IN ('blocked', 'scheduled')"

# What the job `j` needs and does not have yet, the last first: of many that end in their order, the last one is missing
# for longest. A deleted one has no state. Primary keys; up to the first that is missing.
UNMET = """
            SELECT need.depends_on_id, need.state FROM (
                SELECT p.depends_on_id, p.allow_failure,
                       (SELECT n.state FROM django_pgqueue_job AS n WHERE n.id = p.depends_on_id)
                FROM django_pgqueue_prerequisite AS p WHERE p.job_id = j.id ORDER BY p.position DESC
            ) AS need (depends_on_id, allow_failure, state)
            WHERE CASE WHEN need.allow_failure THEN need.state IN ('scheduled', 'blocked', 'ready', 'running')
                       ELSE need.state IS DISTINCT FROM 'done' END
"""

# Makes jobs ready that have all they need: of the `children` given and of those that need one of the ended `ids`, the
# first `limit`. One with a delay of its own is scheduled then, one with a limit goes on to wait for that. Says of each
# whether it was looked at, whether it still needs something, and what became of it: nothing if somebody has locked it,
# and the sweep will find it. A prerequisite that another session is just ending is not seen: so whoever ends one must
# ask once more after its commit. Raw for one round trip in every exchange. SKIP LOCKED; locks only what it changes.
_DELAY = """CASE WHEN jsonb_typeof(j.payload -> 'delay') = 'number' AND j.state = 'blocked'
                 THEN LEAST((j.payload ->> 'delay')::float8, 3e9) * interval '1 second' END"""
RELEASE = f"""
    WITH touched AS MATERIALIZED (
        SELECT unnest(%(children)s::bigint[]) AS id
        UNION SELECT p.job_id FROM django_pgqueue_prerequisite AS p WHERE p.depends_on_id = ANY (%(ids)s::bigint[])
    ), looked AS MATERIALIZED (
        SELECT id FROM touched ORDER BY id LIMIT %(limit)s
    ), waits AS MATERIALIZED (
        SELECT j.id, NOT EXISTS ({UNMET}) AS is_free FROM django_pgqueue_job AS j
        WHERE j.id = ANY (ARRAY(SELECT id FROM looked)) AND {AWAITS}
    ), held AS MATERIALIZED (
        SELECT j.id, {_DELAY} AS delay FROM django_pgqueue_job AS j
        WHERE j.id = ANY (ARRAY(SELECT id FROM waits WHERE is_free)) AND {AWAITS}
        ORDER BY j.id FOR UPDATE SKIP LOCKED
    ), freed AS (
        UPDATE django_pgqueue_job AS j
        SET awaits_prerequisites = NULL,
            state = CASE WHEN j.state = 'scheduled' OR held.delay > interval '0' THEN 'scheduled'
                         WHEN j.limit_key IS NULL THEN 'ready' ELSE 'blocked' END,
            run_after = COALESCE(clock_timestamp() + held.delay,
                                 CASE j.state WHEN 'blocked' THEN GREATEST(j.run_after, statement_timestamp())
                                              ELSE j.run_after END)
        FROM held WHERE j.id = ANY (ARRAY(SELECT id FROM held)) AND j.id = held.id
        RETURNING j.id, j.state, j.queue, j.priority, j.limit_key
    )
    SELECT touched.id, looked.id IS NOT NULL, waits.id IS NOT NULL AND NOT waits.is_free,
           freed.state, freed.queue, -freed.priority, freed.limit_key
    FROM touched LEFT JOIN looked USING (id) LEFT JOIN waits USING (id) LEFT JOIN freed USING (id)
"""


def release(
    ended: Iterable[int] = (), *, children: Iterable[int] = (), limit: int = TURN, using: str
) -> Released:
    """Release up to `limit` of these children, and of the jobs that need one that has `ended`, if they have all.

    What nobody else has committed by now is not seen: who has just ended a job looks again after the commit.
    """
    ready: list[tuple[str, QueuePosition]] = []
    keys: dict[str, None] = {}
    again: list[int] = []
    is_scheduled = False
    looked_at_again = set(children)
    with connections[using].cursor() as cursor:
        cursor.execute(RELEASE, {"ids": list(ended), "children": list(looked_at_again), "limit": limit})
        for child, is_looked_at, waits, state, queue, priority, key in cursor.fetchall():
            if not is_looked_at or (waits and child not in looked_at_again):
                again.append(child)
            elif state == State.READY:
                ready.append((queue, (priority, child)))
            elif state == State.BLOCKED:
                keys[key] = None
            is_scheduled = is_scheduled or state == State.SCHEDULED
    return Released(ready, list(keys), again, is_scheduled)


_ENDED_BADLY = "('failed', 'cancelled')"

# What needs a job of the rows before. OFFSET 0: else the planner, who knows nothing of a flow that has just come, may
# compare all that wait with each of these.
DEPENDENTS = """CROSS JOIN LATERAL (
            SELECT p.job_id, p.allow_failure FROM django_pgqueue_prerequisite AS p
            WHERE p.depends_on_id = {}.id OFFSET 0) AS p"""

# Cancels what needs one of these jobs, which have failed, or were cancelled or deleted; and what needs that, and so on.
# With a failure that names the prerequisite. SKIP LOCKED, in id order: the sweep finds who was left out. UNION, for a
# job may be reached in many ways. Shares the rows of these jobs: so a retry of one comes either before, and nothing is
# cancelled for its sake, or after, and sees what was. The columns of TerminatedJob.
DOOM = f"""
    WITH RECURSIVE lost AS MATERIALIZED (
        SELECT n.id FROM django_pgqueue_job AS n WHERE n.id = ANY (%(ids)s::bigint[]) AND n.state IN {_ENDED_BADLY}
        ORDER BY n.id FOR SHARE SKIP LOCKED
    ), doomed (id) AS (
        (SELECT id FROM lost
         UNION ALL SELECT gone.id FROM unnest(%(ids)s::bigint[]) AS gone (id)
         WHERE NOT EXISTS (SELECT FROM django_pgqueue_job AS n WHERE n.id = gone.id))
        UNION
        SELECT j.id FROM doomed {DEPENDENTS.format("doomed")} CROSS JOIN LATERAL (
            SELECT j.id FROM django_pgqueue_job AS j WHERE j.id = p.job_id AND {AWAITS} OFFSET 0) AS j
        WHERE p.allow_failure IS NOT TRUE
    ), held AS MATERIALIZED (
        SELECT j.id FROM (SELECT id FROM doomed ORDER BY id) AS doomed CROSS JOIN LATERAL (
            SELECT j.id FROM django_pgqueue_job AS j WHERE j.id = doomed.id AND {AWAITS} FOR UPDATE SKIP LOCKED) AS j
        LIMIT %(limit)s
    ), ended AS (
        UPDATE django_pgqueue_job AS j SET state = 'cancelled', finished_at = clock_timestamp()
        FROM held WHERE j.id = held.id
        RETURNING j.id, j.generation, j.state, j.task, j.queue, j.backend, j.limit_key, j.has_dependents
    ), why AS (
        INSERT INTO django_pgqueue_failure (job_id, generation, kind, task, worker, exception_class, message,
                                            traceback)
        SELECT ended.id, ended.generation, 'prerequisite', ended.task, '',
               'django_pgqueue.exceptions.PrerequisiteFailed',
               'Job ' || need.id || COALESCE(' (' || need.task || ')', '') || ', which it needs, '
               || CASE need.state WHEN 'failed' THEN 'has failed.' WHEN 'gone' THEN 'was deleted.'
                                  ELSE 'was cancelled.' END, ''
        FROM ended CROSS JOIN LATERAL (
            SELECT p.depends_on_id FROM django_pgqueue_prerequisite AS p
            WHERE p.job_id = ended.id AND p.allow_failure IS NOT TRUE AND p.depends_on_id IN (SELECT id FROM doomed)
            ORDER BY p.position LIMIT 1) AS first (id) CROSS JOIN LATERAL (
            SELECT first.id, max(n.task), COALESCE(max(n.state), 'gone')
            FROM django_pgqueue_job AS n WHERE n.id = first.id) AS need (id, task, state)
    )
    SELECT id, generation, state, task, queue, backend, limit_key, has_dependents FROM ended ORDER BY id
"""


def doom(ended: Iterable[int], *, using: str) -> list[TerminatedJob]:
    """Cancel what needs one of these jobs that is failed, cancelled or gone, and what needs that; return them."""
    ids = list(ended)
    cancelled: list[TerminatedJob] = []
    while True:
        with connections[using].cursor() as cursor:
            cursor.execute(DOOM, {"ids": ids, "limit": DOOMED})
            part = [TerminatedJob.from_unstarted_row(row) for row in cursor.fetchall()]
        cancelled += part
        if len(part) < DOOMED:
            return cancelled
        ids += [job.job_id for job in part if job.has_dependents]


def follow(ended: Collection[int], *, using: str) -> list[TerminatedJob]:
    """Do both for jobs whose ends are committed, in transactions of its own; return what was cancelled."""
    cancelled = doom(ended, using=using)
    look = release([*ended, *(job.job_id for job in cancelled if job.has_dependents)], using=using)
    look.hint(using=using)
    while look.again:
        look = release(children=look.again, using=using)
        look.hint(using=using)
    return cancelled


def follow_after_commit(ended: Collection[int], *, using: str) -> None:
    """Do as `follow` once the caller's transaction has committed; where that goes wrong, the sweep mends it."""
    if ended:
        transaction.on_commit(partial(_follow, list(ended), using), using=using, robust=True)


def _follow(ended: list[int], using: str) -> None:
    cancelled = follow(ended, using=using)
    tell_doomed(cancelled, using=using)


def follow_and_tell(ended: Collection[TerminatedJob], *, using: str) -> None:
    """Let the jobs go on, or be cancelled, that wait for those that have `ended`; tell who listens."""
    if ids := [job.job_id for job in ended if job.has_dependents]:
        tell_doomed(follow(ids, using=using), using=using)


def tell_doomed(cancelled: Collection[TerminatedJob], *, using: str) -> None:
    """Tell of jobs that were cancelled because they need one that is not done."""
    for job in cancelled:
        reporting.log_prerequisite_failure(job)
        reporting.send_terminated_job_signals(job, using=using)


PAGE = 500
# Between two pages: of those that wait most wait rightly, and for long.
PAUSE_SECONDS = 0.2

# The next jobs that wait, by pgqueue_job_awaits_prereqs, each with the first thing it needs and does not have. No lock.
WAITING = f"""
    SELECT j.id, unmet.depends_on_id, unmet.state
    FROM (SELECT id FROM django_pgqueue_job
          WHERE state = 'blocked' AND awaits_prerequisites IS NOT NULL AND id > %(after)s
          ORDER BY id LIMIT %(limit)s) AS j
    LEFT JOIN LATERAL ({UNMET} LIMIT 1) AS unmet ON true
    ORDER BY j.id
"""


@dataclass(slots=True, kw_only=True)
class SweepFlows:
    """Walks the jobs that wait for others, a page at a time, for those that need not wait any longer."""

    using: str
    page: int = PAGE
    after: int = 0
    refused: RowErrorBackoff[int] = field(
        default_factory=lambda: RowErrorBackoff("Job %s waits for others, which have ended, and cannot go on")
    )

    def run_once(self) -> int:
        """Look at one page; return how many of its jobs had waited for too long."""
        with connections[self.using].cursor() as cursor:
            cursor.execute(WAITING, {"after": self.after, "limit": self.page})
            rows = cursor.fetchall()
        self.after = rows[-1][0] if len(rows) == self.page else 0
        left_alone = {*self.refused.get_skipped_rows()}
        free = [child for child, needs, _ in rows if needs is None and child not in left_alone]
        lost = {
            child: needs
            for child, needs, state in rows
            if needs is not None
            and state in (None, State.FAILED, State.CANCELLED)
            and child not in left_alone
        }

        def go_on(part: Sequence[int]) -> None:
            with atomic_with_lock_timeout(self.using):
                release(children=part, using=self.using).hint(using=self.using)

        def cancel(part: Sequence[int]) -> None:
            with atomic_with_lock_timeout(self.using):
                cancelled = doom({lost[child] for child in part}, using=self.using)
            tell_doomed(cancelled, using=self.using)
            for_any_end = [job.job_id for job in cancelled if job.has_dependents]
            release(for_any_end, using=self.using).hint(using=self.using)

        bisect_on_error(go_on, free, self.refused.record_error)
        bisect_on_error(cancel, [*lost], self.refused.record_error)
        return len(free) + len(lost)

    def walk(self) -> int:
        """Look at all that wait; return how many had waited for too long."""
        count = self.run_once()
        while self.after:
            count += self.run_once()
        return count

    def next_in(self) -> float | None:
        """Return in how many seconds to go on; None at the end of the walk."""
        return PAUSE_SECONDS if self.after else None


class Asked(NamedTuple):
    """What an exchange shall look at: what needs the `ended` jobs, and single `children`."""

    ended: list[int]
    children: list[int]


class Following:
    """Looks at them in the exchange that ends a job, and once more in the next one.

    In between is the commit: of two workers that end the last two things that a job needs, neither sees the other's end
    in its own transaction, and whoever commits last sees both in the next one. Used by the loop only.
    """

    def __init__(self, *, using: str, send: Callable[[Callable[[], None]], None]) -> None:
        self._using = using
        self._send = send
        self._ended: dict[int, None] = {}  # done, as was found only after the exchange
        self._children: dict[int, None] = {}  # to be looked at once more
        self._lost: dict[int, None] = {}  # failed or cancelled

    def due(self, endings: Sequence[AttemptOutcome]) -> Asked | None:
        """Return what to look at in the exchange that ends these jobs; None for nothing, as after plain jobs."""
        ended = [
            item.lease.job_id for item in endings if item.lease.has_dependents and item.state == State.DONE
        ]
        if not (ended or self._ended or self._children):
            return None
        return Asked([*self._ended, *ended], [*self._children][:TURN])

    def note(self, asked: Asked, released: Released) -> None:
        """Note what came of it, once that is committed."""
        for job_id in asked.ended:
            self._ended.pop(job_id, None)
        for child in asked.children:
            self._children.pop(child, None)
        self._children.update(dict.fromkeys(released.again))

    def look_apart(self, asked: Asked) -> None:
        """Look in a transaction of its own, after the database has refused an exchange; the sweep finds the rest."""
        try:
            with transaction.atomic(using=self._using):
                released = release(asked.ended, children=asked.children, using=self._using)
                released.hint(using=self._using)
        except DatabaseError as error:
            if is_outage(error):
                raise
            released = Released([], [], [])
        self.note(asked, released)

    def hear(self, replies: Sequence[WriteResult]) -> None:
        """Take note of ends that are committed: of lost jobs, and of those whose end had been committed unheard."""
        for reply in replies:
            if reply.outcome.lease.has_dependents:
                if reply.state in (State.FAILED, State.CANCELLED):
                    self._lost[reply.outcome.lease.job_id] = None
                elif reply.state == State.DONE and reply.verdict == Verdict.ALREADY_ACCEPTED:
                    self._ended[reply.outcome.lease.job_id] = None

    def cancel(self) -> None:
        """Cancel what needs a job that is lost, or let it go on where any end will do."""
        if self._lost:
            lost = list(self._lost)
            try:
                cancelled = follow(lost, using=self._using)
            except DatabaseError as error:
                if is_outage(error):
                    raise
                cancelled = []  # the sweep finds out for which job's sake
            for job_id in lost:
                del self._lost[job_id]
            if cancelled:
                self._send(partial(tell_doomed, cancelled, using=self._using))

    @property
    def is_owed(self) -> bool:
        """Whether there is something left to look at."""
        return bool(self._children or self._ended or self._lost)
