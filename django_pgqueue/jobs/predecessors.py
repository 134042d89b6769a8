"""Find the claimed jobs that must not start yet, because an earlier job that their key does not cover comes first.

`jobs.claim` marks their leases, and the executor returns them to the queue. There are two such cases:

- A cancelled job frees its unique key immediately, so that no new request is lost, but its task may still be running.
- A job that was enqueued before its task became ordered gets its key only after its claim, from `jobs.amend`. A later
  job may have been claimed at the same time.
"""

from datetime import timedelta

from ..constants import LIMIT_SOURCE_KEY, ORDERED, WAIT_FOR_EARLIER_JOB_NOTE
from ..db.sql import fetch_all
from ..tasks.limits import get_shared_limits
from .lease import Lease
from .outcomes import AttemptOutcome

# A job's first few tries have no delay, because an older job gets its limit key within milliseconds of its claim.
IMMEDIATE_WAITS = 3
MAX_WAIT_SECONDS = 5

# Takes no lock. Reads pgqueue_job_running once. A job that another worker is claiming still appears as ready, so for
# ordered jobs, a bounded part of pgqueue_job_ready before them is read too.
SELECT_WAITING_JOBS = f"""
    WITH own AS MATERIALIZED (
        SELECT id, task, queue, -priority AS place, unique_key, cancel_requested_at,
               limit_concurrency = {ORDERED} AND payload ->> '{LIMIT_SOURCE_KEY}' IS DISTINCT FROM 'using' AS is_ordered
        FROM django_pgqueue_job WHERE id = ANY (%(ids)s::bigint[])
    ), earlier AS MATERIALIZED (
        SELECT id, task, unique_key, cancel_requested_at IS NOT NULL AND unique_until_start IS NULL AS is_stopping,
               task = ANY (%(shared)s::text[] || ARRAY(SELECT task::text FROM own WHERE is_ordered))
                   AND limit_key IS NULL AND NOT payload ? '{LIMIT_SOURCE_KEY}' AS joins
        FROM (
            SELECT * FROM django_pgqueue_job WHERE state = 'running' AND lease_until > statement_timestamp()
            UNION ALL
            SELECT j.* FROM (SELECT queue, place, max(id) AS id FROM own WHERE is_ordered GROUP BY 1, 2) AS last
            CROSS JOIN LATERAL (
                SELECT * FROM django_pgqueue_job WHERE state = 'ready' AND queue = last.queue
                  AND ((-priority), id) < (last.place, last.id) AND ((-priority), id) > (last.place, last.id - 10000)
                ORDER BY (-priority) DESC, id DESC LIMIT 100) AS j) AS j
    ), joining AS MATERIALIZED (SELECT task, min(id) AS id FROM earlier WHERE joins GROUP BY task)
    SELECT id FROM own WHERE is_ordered AND EXISTS (
            SELECT FROM joining AS j WHERE j.id < own.id
               AND (j.task = own.task OR ARRAY[j.task, own.task]::text[] <@ %(shared)s::text[]))
       OR cancel_requested_at IS NULL AND (task, unique_key) IN (SELECT task, unique_key FROM earlier WHERE is_stopping)
"""


def check_predecessors(leases: list[Lease], using: str) -> list[Lease]:
    """Clear `must_wait` for the jobs that can start. A claim's statement sets it for every unique or ordered job."""
    if not (ids := [lease.job_id for lease in leases if lease.must_wait]):
        return leases
    shared = [path for path, limit in get_shared_limits().items() if limit.ordered]
    rows = fetch_all(SELECT_WAITING_JOBS, {"ids": ids, "shared": shared}, using)
    waiting_ids = {job_id for (job_id,) in rows}
    return [lease._replace(must_wait=lease.job_id in waiting_ids) for lease in leases]


def build_waiting_outcome(lease: Lease) -> AttemptOutcome:
    """Return the outcome that makes a job with `must_wait` try again, without using an attempt."""
    # Each try of a rate-limited job uses a token.
    seconds = MAX_WAIT_SECONDS if lease.has_rate_limit else lease.generation - IMMEDIATE_WAITS
    delay = timedelta(seconds=min(seconds, MAX_WAIT_SECONDS))
    return AttemptOutcome.snoozed(lease, delay, WAIT_FOR_EARLIER_JOB_NOTE)._replace(keeps_expiry=True)
