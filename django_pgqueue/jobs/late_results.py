"""Save what a task does after its `complete()` block has committed: the value that it returns, or its error.

A block that stores no result leaves the job done, with PENDING_RESULT as its result and a time in
`result_pending_until`. Until that time, readers and later steps treat the job as running. The heartbeat moves the time
like a lease. The job's slot replaces the placeholder when the task returns. The worker loop does so if the slot could
not, or if a lone job has returned None. A placeholder that outlasts its time means that the result is lost. `db.sql`
has the conditions.
"""

from collections.abc import Sequence
from datetime import timedelta

from ..constants import PENDING_RESULT, FailureKind
from ..db.sql import CLAIM_ARRAYS, LACKS_RESULT, claimed_at_sql, fetch_all, format_text_array, unnest_sql
from ..models import Failure, Job
from .lease import Lease, LeaseKey, build_lease_sql_params

LOST_RESULT_REASON = (
    "its task failed, crashed or was stopped after its complete() block. To commit the result with the job, pass it to"
    " `context.complete(result=…)`."
)

IS_RESULT_OPEN = f"{LACKS_RESULT} AND result_pending_until > 'epoch'"
# Replaces the placeholder of each job that the given claim has finished. If the new text is a placeholder too, the job
# stays pending for `duration`. Without one, its result is lost: no renewal that is under way can revive 'epoch', and no
# mocked clock precedes it. Locks in ID order. {wait} is as in SAVE_OUTCOMES. Index: primary key, and the update is HOT.
SAVE_LATE_RESULTS = f"""
    WITH late AS MATERIALIZED (
        SELECT id, generation, claimed, text, duration
        FROM {unnest_sql(*CLAIM_ARRAYS, "%(texts)s::text[]", "%(durations)s::interval[]")}
            AS e (id, generation, claimed, text, duration)
    ), held AS MATERIALIZED (
        SELECT j.id, e.generation, e.claimed FROM django_pgqueue_job AS j JOIN late AS e
            ON e.id = j.id AND e.generation = j.generation AND j.last_attempted_at = {claimed_at_sql("e")}
        WHERE j.id = ANY (%(ids)s::bigint[]) AND (j.finished_at IS NULL) IS FALSE
        ORDER BY j.id FOR NO KEY UPDATE OF j {{wait}}
    ), saved AS (
        UPDATE django_pgqueue_job AS j
        SET result = split_part(e.text, chr(10), 1)::jsonb, result_layout = NULLIF(split_part(e.text, chr(10), 2), ''),
            result_pending_until = CASE WHEN e.text = '{PENDING_RESULT}'
                                        THEN COALESCE(clock_timestamp() + e.duration, 'epoch') END
        FROM late AS e
        WHERE j.id = ANY (ARRAY(SELECT id FROM held)) AND e.id = j.id AND e.generation = j.generation
          AND ({IS_RESULT_OPEN}) IS TRUE
    )
    SELECT * FROM held
"""


def save_late_results(
    results: Sequence[tuple[Lease, str | None]], *, using: str, wait: bool
) -> set[LeaseKey]:
    """Save the JSON that each task returned after `complete()`, unless its job already has a result.

    Pass PENDING_RESULT for a task that returned nothing that can be stored. Its result is then marked as lost.

    Return the leases whose rows are now locked. The other jobs were locked already, or have been retried or deleted.
    """
    texts = [text for _, text in results]
    return _update([lease for lease, _ in results], texts, None, using=using, wait=wait)


def renew_pending_results(leases: Sequence[Lease], *, using: str) -> None:
    """Keep the results of these jobs pending for another lease."""
    durations = [lease.duration for lease in leases]
    _update(leases, [PENDING_RESULT] * len(leases), durations, using=using, wait=False)


def build_death_failures(job: Job) -> list[Failure]:
    """Return an unsaved failure if a job's result is lost because its time ran out. Its worker could not record that.

    Call this only for a job whose result is lost.
    """
    if job.result_pending_until is None or job.result_pending_until.year <= 1970:
        return []
    failure = Failure(
        job_id=job.pk,
        generation=job.generation,
        created_at=job.result_pending_until,
        kind=FailureKind.AFTER_COMPLETION,
        exception_class="django_pgqueue.exceptions.LeaseLost",
        message="The worker died or stalled before the task returned.",
    )
    return [failure]


def _update(
    leases: Sequence[Lease],
    texts: Sequence[str | None],
    durations: list[timedelta] | None,
    *,
    using: str,
    wait: bool,
) -> set[LeaseKey]:
    params = {**build_lease_sql_params(leases), "texts": format_text_array(texts), "durations": durations}
    return set(fetch_all(SAVE_LATE_RESULTS.format(wait="" if wait else "SKIP LOCKED"), params, using))
