"""Set aside, bring back and fail the waiting jobs of a task that workers cannot import.

`worker.unknown_tasks` decides when to run these statements.

A job that is *set aside* is scheduled, so claims do not read it. Its latest event is an UNKNOWN_TASK event with a
`previous_state`, and its grace period began with that event. Any later event or failure makes it an ordinary job
again. The job also becomes due by itself, in case no worker brings it back.

Each worker lists the tasks that it cannot import in its row of the worker table. Every other live worker *may have*
the task: it may have imported the task, be too busy to try, or be too old to keep the list. Jobs are set aside or
failed only in queues that no such worker serves.

Each operation first finds job IDs without locks, because no index has the task. It then locks one batch at a time by
primary key, skips locked rows, and checks its conditions again.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NamedTuple

from ..constants import ALL_QUEUES, MAX_GENERATION
from ..db.connections import atomic_with_short_lock_timeout
from ..db.sql import fetch_all, ready_or_blocked_state_sql
from ..jobs.callbacks import DUE_CALLBACK, end_jobs
from ..jobs.claim import NEXT_ATTEMPT, RECORD_CLAIM
from ..jobs.outcomes import JobEndedByQueue
from ..models import Worker
from ..policies.limits import BLOCKED_JOB_KEY
from ..policies.queues import IS_PAUSED
from ..tracebacks import FormattedException

MAX_FOUND_JOBS = 100_000
# A job becomes due this long after its grace period, so that it can fail without becoming ready again.
DUE_AFTER_GRACE = timedelta(minutes=1)
# A longer grace period sets a job aside repeatedly. This bounds the range of pgqueue_job_scheduled to search.
MAX_SET_ASIDE = timedelta(minutes=30)
# Stands for each job's ID in the error that `UnknownTaskJobs.fail()` records. An exception's text cannot contain NUL.
JOB_ID_PLACEHOLDER = "\0"

_FROM_OTHER_WORKERS = """
    FROM django_pgqueue_worker AS w
    WHERE w.id <> %(worker)s AND NOT w.draining AND %(task)s <> ALL (w.unknown_tasks)
      AND w.seen_at > statement_timestamp() - GREATEST(%(dead_after)s::interval, w.lease)
"""
_SERVES_QUEUE = f"""j.queue <> ALL (w.excluded)
    AND (j.queue = ANY (w.queues) OR '{ALL_QUEUES}' = ANY (w.queues) OR cardinality(w.queues) = 0)"""
_OTHER_WORKER_MAY_HAVE_TASK = f"EXISTS (SELECT {_FROM_OTHER_WORKERS} AND {_SERVES_QUEUE})"
_IN_OWN_QUEUES = """(%(queues)s::text[] IS NULL OR j.queue = ANY (%(queues)s::text[]))
    AND j.queue <> ALL (%(excluded)s::text[])"""
_IS_OWN_JOB = f"j.task = %(task)s AND {_IN_OWN_QUEUES}"
_HAS_NO_WORKER = f"""NOT {_OTHER_WORKER_MAY_HAVE_TASK} AND NOT EXISTS (
    SELECT FROM django_pgqueue_queue AS q WHERE q.name IN (j.queue, '{ALL_QUEUES}') AND {IS_PAUSED})"""

_IS_DUE_SOON = "j.state = 'scheduled' AND j.run_after <= statement_timestamp() + %(max_set_aside)s::interval"
_IS_READY = "j.state = 'ready' AND j.run_after <= statement_timestamp()"  # As for a claim.
_IS_LIMITED = f"{BLOCKED_JOB_KEY} IS NOT NULL"
# The latest event of the job `j` apart from its cancellation, if it is an UNKNOWN_TASK event and the job has not run
# since. The range keeps the planner from scanning the primary key instead of pgqueue_event_job.
_POSTPONEMENT = """LATERAL (
    SELECT * FROM (SELECT id, kind, generation, created_at, previous_state FROM django_pgqueue_event
                   WHERE job_id >= j.id AND job_id <= j.id AND kind NOT IN ('cancel_requested', 'expired')
                   ORDER BY job_id DESC, id DESC LIMIT 1) AS e
    WHERE e.kind = 'unknown_task' AND e.created_at >= j.enqueued_at AND NOT EXISTS (
        SELECT FROM django_pgqueue_failure AS f WHERE f.job_id = j.id AND f.generation > e.generation OFFSET 0)
) AS postponement"""
# Whether the `run_after` of the scheduled or cancelled job `j` only keeps it out of the way of claims. An operation
# that makes it an ordinary job must also make it due, because no worker would bring it back.
WAS_SET_ASIDE = f"EXISTS (SELECT FROM {_POSTPONEMENT} WHERE postponement.previous_state <> '')"
_FROM_SET_ASIDE = f"""FROM django_pgqueue_job AS j CROSS JOIN {_POSTPONEMENT}
    WHERE {_IS_DUE_SOON} AND {_IS_OWN_JOB} AND postponement.previous_state <> ''"""
_LOCK_BATCH = "AND j.id = ANY (%(ids)s::bigint[]) FOR UPDATE OF j SKIP LOCKED"

# Runs once, when a worker starts. Indexes: pgqueue_job_scheduled and pgqueue_event_job.
SET_ASIDE_TASKS = f"""
    SELECT DISTINCT j.task FROM django_pgqueue_job AS j WHERE {_IS_DUE_SOON} AND {_IN_OWN_QUEUES} AND EXISTS (
        SELECT FROM django_pgqueue_event AS e
        WHERE e.job_id = j.id AND e.kind = 'unknown_task' AND e.previous_state <> '')
"""

# One branch for each state's partial index.
HAS_JOBS = "SELECT " + " OR ".join(
    f"EXISTS (SELECT FROM django_pgqueue_job AS j WHERE {state} AND {_IS_OWN_JOB})"
    for state in (_IS_DUE_SOON, "j.state = 'running'", "j.state = 'ready'", _IS_LIMITED)
)

# Indexes: pgqueue_job_ready and pgqueue_job_blocked. A job that waits for prerequisites has no grace period yet.
FIND_DUE = f"""
    SELECT j.id FROM django_pgqueue_job AS j WHERE {_IS_READY} AND {_IS_OWN_JOB} AND {_HAS_NO_WORKER}
    UNION ALL
    SELECT j.id FROM django_pgqueue_job AS j WHERE {_IS_LIMITED} AND {_IS_OWN_JOB} AND {_HAS_NO_WORKER}
    LIMIT %(limit)s
"""
# A job that a slot has already postponed keeps its event, and so its grace period.
SET_ASIDE = f"""
    WITH held AS MATERIALIZED (
        SELECT j.id, j.generation, j.state, postponement.id AS event_id, postponement.created_at AS since
        FROM django_pgqueue_job AS j LEFT JOIN {_POSTPONEMENT} ON true
        WHERE ({_IS_READY} OR {_IS_LIMITED}) AND {_IS_OWN_JOB} AND {_HAS_NO_WORKER} {_LOCK_BATCH}
    ), new_event AS (
        INSERT INTO django_pgqueue_event (job_id, generation, previous_state, created_at, kind, actor, note)
        SELECT id, generation, state, statement_timestamp(), 'unknown_task', %(worker)s, %(reason)s
        FROM held WHERE event_id IS NULL
    ), old_event AS (
        UPDATE django_pgqueue_event SET previous_state = 'running'
        WHERE id = ANY (ARRAY(SELECT event_id FROM held WHERE event_id IS NOT NULL)) AND previous_state = ''
    )
    UPDATE django_pgqueue_job AS j
    SET state = 'scheduled', run_after = LEAST(
        GREATEST(COALESCE(held.since, statement_timestamp()) + %(grace)s::interval, statement_timestamp())
            + %(due_after_grace)s::interval,
        statement_timestamp() + %(max_set_aside)s::interval)
    FROM held WHERE j.id = ANY (ARRAY(SELECT id FROM held)) AND j.id = held.id
    RETURNING j.id, j.queue, j.limit_key
"""

# Index: pgqueue_job_scheduled.
FIND_SET_ASIDE = f"SELECT j.id {_FROM_SET_ASIDE} {{condition}} ORDER BY j.run_after, j.id LIMIT %(limit)s"
# The first condition needs no job, and usually saves the scan.
_FOR_OTHER_WORKERS = f"AND EXISTS (SELECT {_FROM_OTHER_WORKERS}) AND {_OTHER_WORKER_MAY_HAVE_TASK}"
BRING_BACK = f"""
    WITH held AS MATERIALIZED (SELECT j.id, j.generation {_FROM_SET_ASIDE} {_LOCK_BATCH}), event AS (
        INSERT INTO django_pgqueue_event (job_id, generation, previous_state, created_at, kind, actor, note)
        SELECT id, generation, 'scheduled', clock_timestamp(), 'run_now', %(worker)s, 'a worker may have the task'
        FROM held WHERE %(ends_postponement)s
    )
    UPDATE django_pgqueue_job AS j SET state = {ready_or_blocked_state_sql("j")}, run_after = statement_timestamp()
    WHERE j.id = ANY (ARRAY(SELECT id FROM held))
    RETURNING j.id, j.queue, j.limit_key
"""

# `maintenance.expire` cancels the jobs that have expired.
_IS_OVERDUE = f"""
    AND j.run_after <= statement_timestamp() + %(due_after_grace)s::interval
    AND postponement.created_at <= statement_timestamp() - %(waited)s::interval
    AND j.awaits_prerequisites IS NULL AND j.generation < {MAX_GENERATION}
    AND (j.expires_at <= statement_timestamp() AND j.attempts = 0) IS NOT TRUE AND {_HAS_NO_WORKER}
"""
# Leaves the same rows as a claim whose attempt fails in a slot.
FAIL = f"""
    WITH held AS MATERIALIZED (SELECT j.id {_FROM_SET_ASIDE} {_IS_OVERDUE} {_LOCK_BATCH}), failed AS (
        UPDATE django_pgqueue_job AS j
        SET state = 'failed', generation = j.generation + 1, attempts = {NEXT_ATTEMPT}, {RECORD_CLAIM},
            finished_at = clock_timestamp()
        WHERE j.id = ANY (ARRAY(SELECT id FROM held))
        RETURNING j.id AS job_id, j.generation, j.state, j.task, j.queue, j.backend, j.limit_key, j.has_dependents,
                  %(worker)s::text AS worker, j.attempts AS attempt, {DUE_CALLBACK} AS callback
    ), failure AS (
        INSERT INTO django_pgqueue_failure (job_id, generation, claimed_at, created_at, kind, task, worker,
                                            exception_class, message, traceback)
        SELECT job_id, generation, statement_timestamp(), clock_timestamp(), 'error', task, worker, %(exception_class)s,
               array_to_string(%(message)s::text[], job_id::text), array_to_string(%(traceback)s::text[], job_id::text)
        FROM failed
    )
    SELECT * FROM failed
"""


class MovedJob(NamedTuple):
    """A job that was set aside or brought back."""

    job_id: int
    queue: str
    limit_key: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class UnknownTaskJobs:
    """Finds and changes the jobs of unknown tasks in one worker's queues. Each change is one transaction.

    Attributes:
        queues: The worker's queues, or None for all queues except `excluded`.
        dead_after: How long another worker counts as alive after its last heartbeat, unless its lease is longer.
    """

    worker: str
    queues: Sequence[str] | None
    excluded: Collection[str]
    grace: timedelta
    dead_after: timedelta
    using: str

    def save_unknown_tasks(self, tasks: Collection[str]) -> None:
        """Tell the other workers which tasks this worker cannot import."""
        with atomic_with_short_lock_timeout(self.using):
            Worker.objects.using(self.using).filter(pk=self.worker).update(unknown_tasks=sorted(tasks))

    def find_set_aside_tasks(self) -> list[str]:
        """Return the tasks that may have jobs set aside."""
        return self._fetch_column(SET_ASIDE_TASKS)

    def has_jobs(self, task: str) -> bool:
        """Return whether any job of the task is set aside, due, due soon or running."""
        return bool(self._fetch_column(HAS_JOBS, task=task)[0])

    def find_due(self, task: str) -> list[int]:
        """Return the IDs of the ready and limited jobs that no other worker can run."""
        return self._fetch_column(FIND_DUE, task=task)

    def set_aside(self, task: str, ids: Sequence[int], *, reason: str) -> list[MovedJob]:
        """Set aside jobs that `find_due()` has returned. `reason` describes the import error."""
        return self._move(SET_ASIDE, task=task, ids=list(ids), reason=reason)

    def find_set_aside(
        self, task: str, *, for_others: bool = False, limit: int = MAX_FOUND_JOBS
    ) -> list[int]:
        """Return the IDs of jobs that are set aside. With `for_others`, only those that another worker may run."""
        statement = FIND_SET_ASIDE.format(condition=_FOR_OTHER_WORKERS if for_others else "")
        return self._fetch_column(statement, task=task, limit=limit)

    def bring_back(self, task: str, ids: Sequence[int], *, ends_postponement: bool) -> list[MovedJob]:
        """Make jobs that are set aside due. With `ends_postponement`, they get a new grace period next time."""
        return self._move(BRING_BACK, task=task, ids=list(ids), ends_postponement=ends_postponement)

    def find_overdue(self, task: str, *, waited: timedelta) -> list[int]:
        """Return the IDs of the jobs that were postponed at least `waited` ago, and that no other worker can run."""
        return self._fetch_column(FIND_SET_ASIDE.format(condition=_IS_OVERDUE), task=task, waited=waited)

    def fail(
        self, task: str, ids: Sequence[int], *, waited: timedelta, error: FormattedException
    ) -> list[JobEndedByQueue]:
        """Fail jobs that `find_overdue()` has returned, and enqueue their failure callbacks."""
        params = self._build_params(
            task=task,
            ids=list(ids),
            waited=waited,
            exception_class=error.exception_class,
            message=error.message.split(JOB_ID_PLACEHOLDER),
            traceback=error.traceback.split(JOB_ID_PLACEHOLDER),
        )
        with atomic_with_short_lock_timeout(self.using):
            return end_jobs(FAIL, params, using=self.using)

    def _move(self, statement: str, **params: Any) -> list[MovedJob]:
        with atomic_with_short_lock_timeout(self.using):
            return [MovedJob(*row) for row in fetch_all(statement, self._build_params(**params), self.using)]

    def _fetch_column(self, statement: str, **params: Any) -> list[Any]:
        return [value for (value,) in fetch_all(statement, self._build_params(**params), self.using)]

    def _build_params(self, **params: Any) -> dict[str, Any]:
        return {
            "worker": self.worker,
            "queues": None if self.queues is None else list(self.queues),
            "excluded": list(self.excluded),
            "grace": self.grace,
            "dead_after": self.dead_after,
            "due_after_grace": DUE_AFTER_GRACE,
            "max_set_aside": MAX_SET_ASIDE,
            "limit": MAX_FOUND_JOBS,
            **params,
        }


LONGEST_UPTIME = f"""
    SELECT (SELECT statement_timestamp() - min(w.started_at) {_FROM_OTHER_WORKERS} AND {_SERVES_QUEUE})
    FROM (SELECT %(queue)s::text AS queue) AS j
"""


def fetch_uptime_of_other_workers(
    task: str, *, queue: str, worker: str, dead_after: timedelta, using: str
) -> timedelta | None:
    """Return the longest uptime of the queue's other workers that may have the task, or None if there are none."""
    params = {"task": task, "queue": queue, "worker": worker, "dead_after": dead_after}
    uptime: timedelta | None = fetch_all(LONGEST_UPTIME, params, using)[0][0]
    return uptime
