"""The raw SQL baseline worker: python -m benchmarks.raw BATCH.

With a batch size of 1, claims and completions commit separately. Otherwise, one transaction completes a batch
and claims the next. psycopg prepares the statements automatically. Unlike the real claim, this one does not
store start times.
"""

import os
import signal
import sys

import psycopg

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
COMPLETE_ONE = """
    UPDATE django_pgqueue_job SET state = 'done', lease_until = NULL, finished_at = clock_timestamp()
    WHERE id = %s AND generation = %s AND state = 'running'
"""
COMPLETE = """
    UPDATE django_pgqueue_job AS j SET state = 'done', lease_until = NULL, finished_at = clock_timestamp()
    FROM unnest(%(ids)s::bigint[], %(generations)s::bigint[]) AS e (id, generation)
    WHERE j.id = e.id AND j.generation = e.generation AND j.id = ANY (%(ids)s::bigint[]) AND j.state = 'running'
"""


def one_by_one(session, params):
    """Claim 1, commit, complete 1, commit."""
    while rows := session.execute(CLAIM, params).fetchall():
        session.execute(COMPLETE_ONE, rows[0][:2])


def in_batches(session, params):
    """Complete and claim a batch in one transaction, again and again."""
    rows = []
    while True:
        with session.transaction():
            if rows:
                held = {"ids": [row[0] for row in rows], "generations": [row[1] for row in rows]}
                session.execute(COMPLETE, held)
            rows = session.execute(CLAIM, params).fetchall()
        if not rows:
            return


def main(batch):
    """Work until nothing is ready."""
    params = {"limit": batch, "worker": f"raw-{os.getpid()}-0123456789abcdef"}
    with psycopg.connect(os.environ["PGQUEUE_DATABASE_URL"], autocommit=True) as session:
        (one_by_one if batch == 1 else in_batches)(session, params)
        signal.pause()  # Stay connected so that the backend's CPU time can be read.


if __name__ == "__main__":
    main(int(sys.argv[1]))
