"""Query the status of queues, workers, recent failures and limits, for `operations` and the admin."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.db.models import TextChoices
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from .. import conf
from ..constants import ALL_QUEUES, MAX_ID, FailureKind
from ..db.connections import without_jit
from ..db.routing import queue_database
from ..jobs.claim import READY_QUEUES
from ..policies.limits import BLOCKED, IN_HAND, RULE
from ..policies.queues import IS_PAUSED

# Jobs that are counted of each kind, and queues that are listed.
MAX_COUNTED_JOBS = 10_000
MAX_COUNTED_BLOCKED_JOBS = 1_000
MAX_LISTED_QUEUES = 500

MAX_LISTED_WORKERS = 500
MAX_SCANNED_RUNNING_JOBS = 2_000

# Failures that are looked at, and groups of them that are listed.
MAX_SCANNED_ROWS = 2_000
MAX_FAILURE_GROUPS = 20

# Jobs of one key that are counted, of each kind.
MAX_COUNTED_PER_LIMIT = 1000


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueStatus:
    """A queue's settings and job counts at the database time `at`.

    Counts are capped: `ready` at 10,001 per queue, `running` and `scheduled` at 10,001 across all queues, and
    `blocked` at 1,001 each for limits and prerequisites across all queues.

    `has_pause` is true if the queue was paused by name. `expired` counts running jobs with an expired lease, the
    oldest of which expired `expired_for` ago. `overdue` counts scheduled jobs that are already due.
    `oldest_due_age` is how long the oldest due job has been waiting.
    """

    name: str
    has_pause: bool
    paused_at: datetime | None
    resume_at: datetime | None
    paused_by: str
    concurrency: int | None
    ready: int
    running: int
    scheduled: int
    blocked: int
    expired: int
    expired_for: timedelta | None
    overdue: int
    oldest_due_age: timedelta | None
    are_all_paused: bool
    at: datetime

    @property
    def is_paused(self) -> bool:
        """Whether no job of it is begun now: it is paused, or every queue is."""
        return self.has_pause or self.are_all_paused

    @property
    def is_known(self) -> bool:
        """Whether a backend in TASKS lists it or it has jobs; if not, its name may be a mistake."""
        has_jobs = self.ready or self.running or self.scheduled or self.blocked
        return self.name == ALL_QUEUES or bool(has_jobs) or self.name in configured_queues()


# How queues stand: those named or, with NULL, all that are `configured`, told something or have jobs. Raw for the
# loose scans and the bounds: of each queue at most %(most)s ready jobs are counted, by pgqueue_job_ready, and of the
# running and the next scheduled ones so many over all queues, each by its own partial index; of those that a limit
# blocks and those that wait for other jobs %(few)s: the planner takes them for fewer than they are, and would rather
# sort them all than walk down the index for many. The oldest ready job is looked for among the first of each priority,
# because the first of the index is the best one. No lock.
QUEUE_STATUS = f"""
    WITH ready AS MATERIALIZED ({READY_QUEUES}),
    others AS MATERIALIZED (
        SELECT state, queue, count(*) AS count, count(*) FILTER (WHERE late > interval '0') AS late_count,
               max(late) FILTER (WHERE late > interval '0') AS late
        FROM (
            (SELECT state, queue, statement_timestamp() - lease_until AS late
             FROM django_pgqueue_job WHERE state = 'running' ORDER BY id LIMIT %(most)s)
            UNION ALL
            (SELECT state, queue, statement_timestamp() - run_after FROM django_pgqueue_job WHERE state = 'scheduled'
             ORDER BY run_after, id LIMIT %(most)s)
            UNION ALL
            (SELECT state, queue, NULL FROM django_pgqueue_job
             WHERE state = 'blocked' AND awaits_prerequisites IS NULL AND limit_key IS NOT NULL
             ORDER BY limit_key, (-priority), id LIMIT %(few)s)
            UNION ALL
            (SELECT state, queue, NULL FROM django_pgqueue_job
             WHERE state = 'blocked' AND awaits_prerequisites IS NOT NULL
             ORDER BY id LIMIT %(few)s)
        ) AS found GROUP BY state, queue
    ), wanted AS (
        SELECT unnest(%(names)s::text[]) AS name
        UNION SELECT name FROM (
            SELECT queue AS name FROM ready UNION SELECT queue FROM others
            UNION SELECT name FROM django_pgqueue_queue WHERE paused_at IS NOT NULL OR concurrency IS NOT NULL
            UNION SELECT unnest(%(configured)s::text[])
        ) AS every WHERE %(names)s::text[] IS NULL
        ORDER BY name LIMIT %(queues)s
    )
    SELECT wanted.name, COALESCE({IS_PAUSED}, false), q.paused_at, q.resume_at, COALESCE(q.paused_by, ''),
           q.concurrency,
           (SELECT count(*) FROM (SELECT FROM django_pgqueue_job AS j
                                  WHERE j.state = 'ready' AND j.queue = wanted.name LIMIT %(most)s) AS counted),
           COALESCE(running.count, 0), COALESCE(scheduled.count, 0),
           COALESCE((SELECT count FROM others WHERE state = 'blocked' AND queue = wanted.name), 0),
           COALESCE(running.late_count, 0), running.late, COALESCE(scheduled.late_count, 0),
           GREATEST(scheduled.late, (
               WITH RECURSIVE priorities AS (
                   (SELECT (-priority) AS negated FROM django_pgqueue_job
                    WHERE state = 'ready' AND queue = wanted.name ORDER BY (-priority) LIMIT 1)
                   UNION ALL
                   SELECT (SELECT (-j.priority) FROM django_pgqueue_job AS j
                           WHERE j.state = 'ready' AND j.queue = wanted.name AND (-j.priority) > priorities.negated
                           ORDER BY (-j.priority) LIMIT 1)
                   FROM priorities WHERE priorities.negated IS NOT NULL
               )
               SELECT max(statement_timestamp() - GREATEST(first.enqueued_at, first.run_after))
               FROM priorities CROSS JOIN LATERAL (
                   SELECT j.enqueued_at, j.run_after FROM django_pgqueue_job AS j
                   WHERE j.state = 'ready' AND j.queue = wanted.name AND (-j.priority) = priorities.negated
                   ORDER BY j.id LIMIT 50) AS first
           )),
           EXISTS (SELECT FROM django_pgqueue_queue AS q WHERE q.name = '*' AND {IS_PAUSED}), statement_timestamp()
    FROM wanted LEFT JOIN django_pgqueue_queue AS q ON q.name = wanted.name
    LEFT JOIN others AS running ON running.state = 'running' AND running.queue = wanted.name
    LEFT JOIN others AS scheduled ON scheduled.state = 'scheduled' AND scheduled.queue = wanted.name
    ORDER BY wanted.name
"""


def queue_status(names: Sequence[str] | None = None, /, *, using: str | None = None) -> list[QueueStatus]:
    """Return how these queues stand, by name; without names all that have jobs, are in TASKS or are told something.

    At most LISTED.
    """
    params = {
        "names": None if names is None else list(names),
        "configured": sorted(configured_queues()),
        "most": MAX_COUNTED_JOBS + 1,
        "few": MAX_COUNTED_BLOCKED_JOBS + 1,
        "queues": MAX_LISTED_QUEUES,
    }
    using = queue_database(using)
    with without_jit(using), connections[using].cursor() as cursor:
        cursor.execute(QUEUE_STATUS, params)
        fields = QueueStatus.__dataclass_fields__
        return [QueueStatus(**dict(zip(fields, row, strict=True))) for row in cursor.fetchall()]


def configured_queues() -> set[str]:
    """Return the names of the queues in TASKS."""
    return {name for alias in conf.backend_aliases() for name in conf.queues_of(alias)}


def format_capped_count(count: int, cap: int = MAX_COUNTED_JOBS) -> str:
    """Return a count as it is known: beyond `most` nobody has counted on."""
    return str(count) if count <= cap else f"{cap}+"


class WorkerHealth(TextChoices):
    """Whether a worker is there, by when it was last seen; it says nothing about who owns a job."""

    ALIVE = "alive", gettext_lazy("alive")
    DRAINING = "draining", gettext_lazy("draining")
    DEAD = "dead", gettext_lazy("dead")


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerStatus:
    """A worker process. `queues` has `*` for every queue, but for those in `excluded`."""

    id: str
    host: str
    pid: int
    queues: tuple[str, ...]
    excluded: tuple[str, ...]
    concurrency: int
    running: int
    started_at: datetime
    seen_at: datetime
    health: WorkerHealth
    drain_requested_at: datetime | None = None

    @property
    def is_drain_pending(self) -> bool:
        """Whether a drain was requested but the worker is not draining yet."""
        return self.drain_requested_at is not None and self.health != WorkerHealth.DRAINING

    def serves(self, queue: str) -> bool:
        """Whether it claims jobs of this queue."""
        is_selected = queue in self.queues or ALL_QUEUES in self.queues or not self.queues
        return is_selected and queue not in self.excluded and self.health == WorkerHealth.ALIVE


def classify_worker_health(*, unseen_for: timedelta, draining: bool) -> WorkerHealth:
    """Return whether a worker is there that was last seen so long ago.

    Let the database say how long that is: without USE_TZ the times that Python has repeat themselves when clocks are
    set back.
    """
    if unseen_for > get_dead_worker_timeout():
        return WorkerHealth.DEAD
    return WorkerHealth.DRAINING if draining else WorkerHealth.ALIVE


def get_dead_worker_timeout() -> timedelta:
    """Return how long a worker may go unseen before it counts as dead: the longest lease in TASKS."""
    leases = [conf.Options().lease]
    for alias in conf.backend_aliases():
        try:
            leases.append(conf.read_options(alias, conf.raw_options(alias)).lease)
        except ImproperlyConfigured:
            continue  # a system check reports it; the numbers must show nevertheless
    return max(leases)


# The worker processes, or the one of this id, by their own word; the longest seen last. A handful of rows.
WORKERS = """
    SELECT id, host, pid, queues, excluded, concurrency, running, draining, started_at, seen_at,
           drain_requested_at, statement_timestamp() - seen_at
    FROM django_pgqueue_worker WHERE %(id)s::text IS NULL OR id = %(id)s ORDER BY seen_at DESC, id LIMIT %(most)s
"""


def fetch_workers(worker_id: str | None = None, *, using: str) -> list[WorkerStatus]:
    """Return the workers of the last day, those that are there first, at most MAX_LISTED_WORKERS; or the one
    of this id."""
    with connections[using].cursor() as cursor:
        cursor.execute(WORKERS, {"most": MAX_LISTED_WORKERS, "id": worker_id})
        rows = cursor.fetchall()
    return [
        WorkerStatus(
            id=name,
            host=host,
            pid=pid,
            queues=tuple(queues or ()),
            excluded=tuple(excluded or ()),
            concurrency=slots,
            running=running,
            started_at=started_at,
            seen_at=seen_at,
            health=classify_worker_health(unseen_for=age, draining=draining),
            drain_requested_at=drain_requested_at,
        )
        for name, host, pid, queues, excluded, slots, running, draining, started_at, seen_at, drain_requested_at, age in rows
    ]


# Whether one of these workers still has a job. Of the running ones those that were enqueued first are looked at.
WORKERS_OWN_JOBS = """
    SELECT EXISTS (
        SELECT FROM (SELECT worker_ids FROM django_pgqueue_job WHERE state = 'running' ORDER BY id LIMIT %(most)s) AS j
        WHERE j.worker_ids[cardinality(j.worker_ids)] = ANY (%(workers)s)
    )
"""


def dead_workers_own_jobs(workers: Iterable[WorkerStatus], *, using: str) -> bool:
    """Return whether running jobs wait for the lease of a worker that is dead; MAX_SCANNED_RUNNING_JOBS of
    them are looked at."""
    dead = [worker.id for worker in workers if worker.health == WorkerHealth.DEAD]
    if not dead:
        return False
    with connections[using].cursor() as cursor:
        cursor.execute(WORKERS_OWN_JOBS, {"workers": dead, "most": MAX_SCANNED_RUNNING_JOBS})
        return bool(cursor.fetchone()[0])


@dataclass(frozen=True, slots=True, kw_only=True)
class FailureGroup:
    """Failures of one task with one exception, or of one other kind: the newest `at`, of `job_id`.

    `is_open`: of the jobs that failed last in this way not all are done meanwhile.
    """

    task: str
    exception_class: str
    kind: str
    count: int
    jobs: int
    at: datetime
    job_id: int
    message: str
    is_open: bool

    @property
    def cause(self) -> str:
        """The exception class, or the kind of failure if there was no exception."""
        return format_failure_cause(self.exception_class, self.kind)


def format_failure_cause(exception_class: str, kind: str) -> str:
    """Return the exception or, without one, the kind of failure in the present language."""
    return exception_class or str(FailureKind(kind).label if kind in FailureKind.values else kind)


# The newest failures since a time, by task and exception; of at most %(most)s that are looked at, by the primary key
# backwards from %(before)s. Of the jobs only some of each kind are looked up: whether one of them is not done yet.
FAILURE_GROUPS = """
    SELECT recent.task, recent.exception_class, recent.kind, recent.count, recent.jobs, f.created_at, f.job_id,
           left(f.message, 200),
           EXISTS (SELECT FROM django_pgqueue_job AS j WHERE j.id = ANY (recent.newest_jobs) AND j.state <> 'done'),
           recent.all_rows
    FROM (
        SELECT task, exception_class, kind, count(*), count(DISTINCT job_id) AS jobs, max(id) AS newest,
               (array_agg(job_id ORDER BY id DESC))[:20] AS newest_jobs,
               sum(count(*)) OVER () AS all_rows
        FROM (SELECT id, job_id, created_at, kind, task, exception_class FROM django_pgqueue_failure
              WHERE id < %(before)s ORDER BY id DESC LIMIT %(most)s) AS newest
        WHERE created_at > statement_timestamp() - %(over)s::interval
        GROUP BY task, exception_class, kind ORDER BY count(*) DESC, max(id) DESC LIMIT %(groups)s
    ) AS recent JOIN django_pgqueue_failure AS f ON f.id = recent.newest
    ORDER BY recent.count DESC, recent.newest DESC
"""


def fetch_failure_groups(
    period: timedelta, *, using: str, max_failures: int = MAX_SCANNED_ROWS, max_groups: int = MAX_FAILURE_GROUPS, before: int = MAX_ID
) -> tuple[list[FailureGroup], int]:
    """Return the failures of the last `over` by task and exception, the most frequent first, and how many they are.

    Of the newest `most` failures with an id below `before` only, and at most so many groups.
    """
    params: dict[str, Any] = {"over": period, "most": max_failures, "groups": max_groups, "before": before}
    with connections[using].cursor() as cursor:
        cursor.execute(FAILURE_GROUPS, params)
        rows = cursor.fetchall()
    names = FailureGroup.__dataclass_fields__
    columns = [dict(zip(names, row[:-1], strict=True)) for row in rows]
    groups = [FailureGroup(**each) for each in columns]
    return groups, int(rows[0][-1]) if rows else 0


# Of the same failures those that were their jobs' last, where the job has failed for good: its ids, by the same kinds.
# The jobs by their primary key, and whether they failed again by the index on failure.job_id.
FAILED_JOBS = """
    SELECT newest.task, newest.exception_class, newest.kind, array_agg(j.id ORDER BY j.id)
    FROM (SELECT id, job_id, created_at, kind, task, exception_class FROM django_pgqueue_failure
          WHERE id < %(before)s ORDER BY id DESC LIMIT %(most)s) AS newest
    JOIN django_pgqueue_job AS j ON j.id = newest.job_id AND j.state = 'failed'
    WHERE newest.created_at > statement_timestamp() - %(over)s::interval
      AND NOT EXISTS (SELECT FROM django_pgqueue_failure AS f WHERE f.job_id = j.id AND f.id > newest.id)
    GROUP BY newest.task, newest.exception_class, newest.kind
"""


def fetch_failed_job_ids(
    period: timedelta, *, using: str, max_failures: int, before: int = MAX_ID
) -> dict[tuple[str, str, str], list[int]]:
    """Return the ids of the jobs that failed for good, by task, exception and kind of their last failure.

    Of the same failures as `failure_groups`. A job that was retried since is none of them.
    """
    params: dict[str, Any] = {"over": period, "most": max_failures, "before": before}
    with connections[using].cursor() as cursor:
        cursor.execute(FAILED_JOBS, params)
        return {(task, exception, kind): ids for task, exception, kind, ids in cursor.fetchall()}


@dataclass(frozen=True, slots=True, kw_only=True)
class LimitStatus:
    """A limit's effective settings and job counts. A setting of `None` means unlimited.

    `rate` is in starts per second. `active` (ready or running) and `blocked` are capped at 1,001.
    `next_token_in` is the time until the rate limit allows another start, or `None` if it does now.
    """

    key: str
    concurrency: int | None
    rate: float | None
    burst: float | None
    active: int
    blocked: int
    next_token_in: timedelta | None

    @property
    def is_known(self) -> bool:
        """Whether there is a rule yet."""
        return self.concurrency is not None or self.rate is not None

    @property
    def rule(self) -> str:
        """The numbers for people, in the present language: "2 at once, 100/m, burst 5"."""
        return format_limit_rule(self.concurrency, self.rate, self.burst)


def format_limit_rule(concurrency: int | None, rate: float | None, burst: float | None) -> str:
    """Return a limit's numbers for people; nothing if there are none."""
    parts = [] if concurrency is None else [_("%(count)s at once") % {"count": concurrency}]
    if rate is not None:
        parts.append(format_rate(rate))
        if burst is not None and burst != 1:
            parts.append(_("burst %(count)s") % {"count": f"{burst:g}"})
    return ", ".join(parts)


_RATE_UNITS = {"s": 1, "m": 60, "h": 3600, "d": 86400}


def format_rate(rate: float) -> str:
    """Return starts per second as people write them: "100/m"; in the shortest unit that makes a whole number."""
    for unit, seconds in _RATE_UNITS.items():
        count = rate * seconds
        if round(count) >= 1 and abs(count - round(count)) < 1e-6 * count:
            return f"{round(count)}/{unit}"
    unit = next((unit for unit, seconds in _RATE_UNITS.items() if rate * seconds >= 1), "d")
    return f"{rate * _RATE_UNITS[unit]:.3g}/{unit}"


# What holds for the given keys now, an operator's numbers first, with how many of their jobs are in hand and blocked:
# up to `most` of each, by pgqueue_job_limited and pgqueue_job_blocked. A key that no worker has met yet has no numbers.
# Raw to count no further, and for the same rule as admission. No lock.
LIMIT_STATUS = f"""
    WITH {RULE}
    SELECT k.key, rule.concurrency, rule.rate, rule.burst,
           (SELECT count(*) FROM (SELECT FROM django_pgqueue_job AS j WHERE {IN_HAND} = k.key LIMIT %(most)s) AS c),
           (SELECT count(*) FROM (SELECT FROM django_pgqueue_job AS j WHERE {BLOCKED} = k.key LIMIT %(most)s) AS c),
           CASE WHEN rule.tokens < 1 THEN (1 - rule.tokens) / rule.rate * interval '1 second' END
    FROM unnest(%(keys)s::text[]) WITH ORDINALITY AS k (key, n) LEFT JOIN rule ON rule.key = k.key
    ORDER BY k.n
"""


def limit_status(keys: Sequence[str], /, *, using: str | None = None) -> list[LimitStatus]:
    """Return how the limits of these keys stand, in their order: one statement, whose cost has a bound for each key."""
    with connections[queue_database(using)].cursor() as cursor:
        cursor.execute(LIMIT_STATUS, {"keys": list(keys), "most": MAX_COUNTED_PER_LIMIT + 1})
        names = LimitStatus.__dataclass_fields__
        return [LimitStatus(**dict(zip(names, row, strict=True))) for row in cursor.fetchall()]
