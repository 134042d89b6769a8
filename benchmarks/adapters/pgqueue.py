"""The benchmark adapter for django_pgqueue."""

from importlib.util import find_spec

import django

from . import TEXT, parse_limit_workload, parse_queue_workload, parse_workflow_workload
from .django_base import *  # noqa: F403
from .django_base import migrate as setup  # noqa: F401

INSTALLED_APPS = [
    *(["django_tasks"] if django.VERSION < (6, 0) and find_spec("django_tasks") else []),
    "django_pgqueue",
    "benchmarks",
]
TASKS = {"default": {"BACKEND": "django_pgqueue.backend.PgQueueBackend", "QUEUES": []}}

TABLES = [
    *(
        f"django_pgqueue_{name}"
        for name in ("job", "failure", "rejection", "effect", "limitstate", "prerequisite")
    ),
    "benchmarks_note",
]
# Scan backwards: the newest job runs last, so polling finds an unfinished job almost immediately.
LEFT = """
    SELECT count(*) > 0 FROM (
        SELECT FROM django_pgqueue_job WHERE id > %(mark)s AND state IN ('ready', 'running', 'blocked')
        ORDER BY id DESC LIMIT 1) AS one
"""
# Each job must finish once in the expected state, with exactly one inserted row or failure where applicable.
CHECK = """
    SELECT count(*) FILTER (WHERE state = CASE WHEN fails THEN 'failed' ELSE 'done' END
                            AND attempts = 1 AND cardinality(worker_ids) = generation)
               - abs((SELECT count(*) FROM django_pgqueue_failure WHERE job_id > %(mark)s)
                     - count(*) FILTER (WHERE fails))
               - abs((SELECT count(*) FROM benchmarks_note) - count(*) FILTER (WHERE task LIKE '%%.insert%%'))
               - (SELECT count(*) FROM django_pgqueue_rejection WHERE job_id > %(mark)s),
           count(*), max(finished_at),
           -- Jobs released before starting and claimed again: harmless, but wasted work.
           count(*) FILTER (WHERE generation > 1)
    FROM django_pgqueue_job, LATERAL (SELECT task LIKE '%%.fail' AS fails) AS asked WHERE id > %(mark)s
"""
MARK = "SELECT COALESCE(max(id), 0) FROM django_pgqueue_job"
_WORKER = ["-m", "django", "runworker"]
WORKERS = {
    "defaults": _WORKER,
    "tuned": [*_WORKER, "--concurrency", "1"],
    "processes": [*_WORKER, "--pool", "processes", "--concurrency", "2"],
}


def fill(count, kind):
    """Enqueue jobs with the bulk API."""
    from benchmarks import own_tasks, tasks

    if limit := parse_limit_workload(kind):
        from django_pgqueue.tasks.limits import Limit

        shared = Limit("key {key}", concurrency=limit.concurrency)
        own_tasks.limited.using(limit=shared).enqueue_many(
            (TEXT, number % limit.keys) for number in range(count)
        )
    elif flow := parse_workflow_workload(kind):
        from django_pgqueue import chain, group, step

        one = step(tasks.noop, TEXT)
        for _ in range(count // flow.round_job_count(1)):
            (chain(*[one] * flow.size) if flow.is_chain else chain(group([one] * flow.size), one)).enqueue()
    elif spread := parse_queue_workload(kind):
        for number in range(spread.queues * spread.priorities):
            queue, below = divmod(number, spread.priorities)
            one = tasks.noop.using(queue_name=f"queue {queue}", priority=spread.priorities - below)
            one.enqueue_many((TEXT,) for _ in range(count // spread.queues // spread.priorities))
    else:
        task = getattr(tasks, kind, None) or getattr(own_tasks, kind)
        task.enqueue_many((TEXT,) for _ in range(count))


def enqueue(text):
    """Enqueue one no-op job."""
    from benchmarks.tasks import noop

    noop.enqueue(text)


def stamp(sent):
    """Enqueue a job that records its start time."""
    from benchmarks.tasks import stamp

    stamp.enqueue(sent)
