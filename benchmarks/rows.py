"""Prefill the job table for benchmarks on large tables."""

from __future__ import annotations

from datetime import timedelta

from .server import connect

LATER = "later"
ROWS = """
    INSERT INTO django_pgqueue_job (task, payload, state, run_after, generation, attempts, worker_ids,
                                    enqueued_at, started_at, last_attempted_at, finished_at,
                                    queue, limit_key, limit_concurrency)
    SELECT 'benchmarks.tasks.noop',
           jsonb_build_object('args', jsonb_build_array(repeat('x', 200)), 'kwargs', '{}'::jsonb),
           %(state)s, now() + CASE %(state)s WHEN 'scheduled' THEN interval '30 days' ELSE interval '0' END,
           done::int, done::int, CASE WHEN done THEN ARRAY['someone-1-0123abcd'] ELSE '{}'::text[] END,
           past, CASE WHEN done THEN past END, CASE WHEN done THEN past END, CASE WHEN done THEN past END,
           %(queue)s, CASE WHEN %(state)s = 'blocked' THEN 'held' END, CASE WHEN %(state)s = 'blocked' THEN 1 END
    FROM generate_series(1, %(count)s), (SELECT %(state)s = 'done', now() - %(age)s) AS of (done, past)
"""
# A running job that uses up the concurrency limit, so that blocked jobs stay blocked.
HOLDER = """
    INSERT INTO django_pgqueue_job (task, state, generation, attempts, worker_ids, started_at, last_attempted_at,
                                    lease_until, limit_key, limit_concurrency)
    VALUES ('benchmarks.tasks.noop', 'running', 1, 1, ARRAY['someone-1-0123abcd'], now(), now(),
            now() + interval '30 days', 'held', 1)
"""


def insert(
    url: str, counts: dict[str, int], *, age: timedelta = timedelta(0), queue: str = "default"
) -> None:
    """Insert jobs enqueued `age` ago, then vacuum. `counts` maps done, ready, scheduled or blocked to a job
    count.
    """
    with connect(url) as session:
        if "blocked" in counts:
            session.execute(HOLDER)
        for state, count in counts.items():
            session.execute(ROWS, {"state": state, "count": count, "age": age, "queue": queue})
        session.execute("VACUUM (ANALYZE, INDEX_CLEANUP ON) django_pgqueue_job")
        session.execute("CHECKPOINT")
