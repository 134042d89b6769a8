"""The raw SQL baseline worker for jobs with limits: python -m benchmarks.raw_limits.

Each transaction completes the previous batch, locks the keys, unblocks jobs and claims them. There is only
one connection, so keys are never contended.
"""

import os
import signal

import psycopg

from .raw import CLAIM, COMPLETE

BATCH = 50
PAGE = 500

LOCK = """
    SELECT key FROM django_pgqueue_limitstate WHERE key = ANY (%(keys)s::text[])
    ORDER BY key FOR NO KEY UPDATE SKIP LOCKED
"""
UNBLOCK = """
    WITH room AS MATERIALIZED (
        SELECT l.key, GREATEST(LEAST(COALESCE(l.concurrency, l.burst::int) - held.count,
                   floor(LEAST(l.burst, l.tokens
                               + l.rate * extract(epoch FROM statement_timestamp() - l.refilled_at)))::int), 0) AS count
        FROM django_pgqueue_limitstate AS l CROSS JOIN LATERAL (
            SELECT count(*)::int FROM (
                SELECT 1 FROM django_pgqueue_job AS j
                WHERE j.limit_key = l.key AND j.state IN ('ready', 'running')
                  AND (l.concurrency IS NOT NULL OR j.state = 'ready')
                LIMIT COALESCE(l.concurrency, l.burst::int)) AS counted) AS held
        WHERE l.key = ANY (%(keys)s::text[])
    ), picked AS MATERIALIZED (
        SELECT best.id, room.key FROM room CROSS JOIN LATERAL (
            SELECT j.id FROM django_pgqueue_job AS j
            WHERE j.limit_key = room.key AND j.state = 'blocked' AND j.awaits_prerequisites IS NULL
            ORDER BY (-j.priority), j.id LIMIT room.count FOR UPDATE SKIP LOCKED) AS best
        WHERE room.count > 0
    ), spent AS (
        UPDATE django_pgqueue_limitstate AS l
        SET tokens = LEAST(l.burst, l.tokens + l.rate * extract(epoch FROM statement_timestamp() - l.refilled_at))
                     - p.count, refilled_at = statement_timestamp()
        FROM (SELECT key, count(*) FROM picked GROUP BY key) AS p WHERE l.key = p.key AND l.rate IS NOT NULL
    )
    UPDATE django_pgqueue_job AS j SET state = 'ready'
    WHERE j.id = ANY (ARRAY(SELECT id FROM picked)) AND j.state = 'blocked'
    RETURNING j.queue, j.limit_key
"""
SCAN_BLOCKED_KEYS = """
    WITH RECURSIVE keys AS (
        (SELECT limit_key, 1 AS n FROM django_pgqueue_job
         WHERE state = 'blocked' AND awaits_prerequisites IS NULL AND limit_key > %(after)s ORDER BY limit_key LIMIT 1)
        UNION ALL
        SELECT (SELECT j.limit_key FROM django_pgqueue_job AS j
                WHERE j.state = 'blocked' AND j.awaits_prerequisites IS NULL AND j.limit_key > keys.limit_key
                ORDER BY j.limit_key LIMIT 1), n + 1
        FROM keys WHERE keys.limit_key IS NOT NULL AND n < %(turn)s
    )
    SELECT keys.limit_key, l.key IS NULL AS unknown,
           l.key IS NULL OR l.concurrency IS NULL
               OR (SELECT count(*) FROM (
                       SELECT 1 FROM django_pgqueue_job AS j
                       WHERE j.limit_key = keys.limit_key AND j.state IN ('ready', 'running')
                       LIMIT l.concurrency) AS c) < l.concurrency AS has_capacity
    FROM keys LEFT JOIN django_pgqueue_limitstate AS l ON l.key = keys.limit_key WHERE keys.limit_key IS NOT NULL
"""
WRITE_RULES = """
    INSERT INTO django_pgqueue_limitstate (key, concurrency, rate, burst, tokens)
    SELECT k.key, b.limit_concurrency, b.limit_rate, b.limit_burst, COALESCE(b.limit_burst, 0)
    FROM unnest(%(keys)s::text[]) AS k (key) CROSS JOIN LATERAL (
        SELECT j.limit_concurrency, j.limit_rate, j.limit_burst FROM django_pgqueue_job AS j
        WHERE j.state = 'blocked' AND j.awaits_prerequisites IS NULL AND j.limit_key = k.key
        ORDER BY (-j.priority), j.id LIMIT 1) AS b
    ORDER BY k.key ON CONFLICT (key) DO NOTHING
"""


def scan_blocked_keys(session, after):
    """Create missing limit rows for the next page of keys. Return the keys with capacity and the last key
    scanned.
    """
    page = session.execute(SCAN_BLOCKED_KEYS, {"after": after, "turn": PAGE}).fetchall()
    unknown = [key for key, is_unknown, _ in page if is_unknown]
    if unknown:
        session.execute(WRITE_RULES, {"keys": unknown})
    return [key for key, _, has_capacity in page if has_capacity], page[-1][0] if page else ""


def complete_and_claim(session, rows, keys, params):
    """Complete a batch, unblock jobs and claim the next batch in one transaction."""
    with session.transaction():
        if rows:
            held = {"ids": [row[0] for row in rows], "generations": [row[1] for row in rows]}
            session.execute(COMPLETE, held)
        if keys:
            mine = [key for (key,) in session.execute(LOCK, {"keys": keys})]
            session.execute(UNBLOCK, {"keys": mine})
        return session.execute(CLAIM, params).fetchall()


def main():
    """Work until nothing is blocked or ready."""
    params = {"limit": BATCH, "worker": f"raw-{os.getpid()}-0123456789abcdef"}
    with psycopg.connect(os.environ["PGQUEUE_DATABASE_URL"], autocommit=True) as session:
        session.execute("SET enable_seqscan = off")  # The planner has no statistics for the new limit rows.
        rows, found, after = [], [], ""
        while True:
            if not rows and not found:
                found, after = scan_blocked_keys(session, after)
                if not found and not after:
                    signal.pause()  # as raw.py does
                    return
            keys = {row[4] for row in rows}
            new, found = found[:BATCH], found[BATCH:]
            rows = complete_and_claim(session, rows, [*keys, *new], params)


if __name__ == "__main__":
    main()
