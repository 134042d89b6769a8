"""A minimal worker in plain psycopg, which is the baseline for empty jobs.

Each transaction completes one batch and claims the next, on django_pgqueue's job table. psycopg prepares the
statements automatically. Unlike a real worker, the loop calls no task, stores no start times and renews no leases.
"""

import os
import signal

import psycopg

BATCH_SIZE = 50
CLAIM = """
    WITH candidate AS MATERIALIZED (
        SELECT id FROM django_pgqueue_job WHERE state = 'ready' AND queue = 'default'
        ORDER BY (-priority), id LIMIT %(limit)s FOR UPDATE SKIP LOCKED
    )
    UPDATE django_pgqueue_job AS j
    SET state = 'running', generation = generation + 1, attempts = attempts + 1,
        lease_until = clock_timestamp() + interval '30 seconds', worker_ids = worker_ids || %(worker)s::text
    FROM candidate WHERE j.id = candidate.id
    RETURNING j.id, j.generation, j.task, j.payload, j.limit_key
"""
COMPLETE = """
    UPDATE django_pgqueue_job AS j SET state = 'done', lease_until = NULL, finished_at = clock_timestamp()
    FROM unnest(%(ids)s::bigint[], %(generations)s::bigint[]) AS e (id, generation)
    WHERE j.id = e.id AND j.generation = e.generation AND j.id = ANY (%(ids)s::bigint[]) AND j.state = 'running'
"""


def main():
    params = {"limit": BATCH_SIZE, "worker": f"psycopg-{os.getpid()}-0123456789abcdef"}
    with psycopg.connect(os.environ["PGQUEUE_DATABASE_URL"], autocommit=True) as connection:
        rows = connection.execute(CLAIM, params).fetchall()
        while rows:
            with connection.transaction():
                claims = {"ids": [row[0] for row in rows], "generations": [row[1] for row in rows]}
                connection.execute(COMPLETE, claims)
                rows = connection.execute(CLAIM, params).fetchall()
    signal.pause()  # The benchmark treats a worker's exit as an error.


if __name__ == "__main__":
    main()
