"""Job factories, and helpers that claim, expire and finish jobs without a worker."""

from datetime import timedelta
from typing import Any

from django.db import connection, transaction

from django_pgqueue.jobs import claim, finish, outcomes, reclaim
from django_pgqueue.jobs.lease import Lease
from django_pgqueue.maintenance.expire import JobExpirer, finalize_exhausted_jobs, report_exhausted_jobs
from django_pgqueue.models import Job, Rejection
from django_pgqueue.policies.dependents import update_dependents_and_report_cancellations
from django_pgqueue.policies.queues import QueueSelector, claim_within_limits

LONG = timedelta(seconds=30)


def new_job(**columns: Any) -> int:
    """Insert a job row directly, bypassing enqueue(), and return its ID."""
    return Job.objects.create(**{"task": "shop.tasks.nothing", **columns}).pk


def new_jobs(count: int, **columns: Any) -> list[int]:
    rows = [Job(**{"task": "shop.tasks.nothing", **columns}) for _ in range(count)]
    return [job.pk for job in Job.objects.bulk_create(rows)]


def claim_one(worker: str = "A", queues: list[str] | None = None, **kwargs: Any) -> Lease:
    (lease,) = claim.claim(worker=worker, claim_filter=claim.ClaimFilter(queues=queues), **kwargs)
    return lease


def claim_with_queue_settings(
    *, worker: str, limit: int, queues: list[str] | None = None, lease: timedelta = LONG
) -> list[Lease]:
    """Claim ready jobs as a new worker does, respecting queue pauses and queue concurrency."""
    selector = QueueSelector(queues, frozenset(), using="default")
    claim_filter, size = claim.ClaimFilter(queues=selector.rotate_queues()), claim.ClaimSize(limit=limit)
    return claim_within_limits(
        claim_filter, size, selector.queue_settings, worker=worker, lease=lease, using="default"
    ).leases


def reclaim_with_queue_settings(*, worker: str, limit: int, lease: timedelta = LONG) -> list[Lease]:
    """Reclaim expired jobs from the queues that a worker would choose, without a grace period."""
    names = QueueSelector(None, frozenset(), using="default").refresh_queue_filter()
    return reclaim.reclaim(
        worker=worker, queues=names["queues"], excluded_queues=names["excluded"], limit=limit, lease=lease
    )


def expire(*job_ids: int, ago: timedelta = timedelta(seconds=1)) -> None:
    """Expire the jobs' leases by moving lease_until into the past."""
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE django_pgqueue_job SET lease_until = clock_timestamp() - %s WHERE id = ANY (%s)",
            [ago, list(job_ids)],
        )


def expire_and_reclaim(lease: Lease, worker: str = "B") -> Lease:
    """Expire the lease, reclaim the job as another worker, and return the new lease."""
    expire(lease.job_id)
    (newer,) = reclaim.reclaim(worker=worker)
    assert newer.job_id == lease.job_id
    return newer


def finalize_and_report() -> int:
    """Finish the exhausted jobs without a grace period, report them and update their dependents. Return the count."""
    jobs = finalize_exhausted_jobs()
    report_exhausted_jobs(jobs, using="default")
    update_dependents_and_report_cancellations(jobs, using="default")
    return len(jobs)


def row(job_id: int) -> Job:
    return Job.objects.get(pk=job_id)


def only_rejection(job_id: int) -> Rejection:
    return Rejection.objects.get(job_id=job_id)


def save_outcome_batch(pending: list[outcomes.AttemptOutcome]) -> list[outcomes.OutcomeSaveResult]:
    """Save attempt outcomes as the worker loop does, retrying those whose job rows are locked."""
    results: list[outcomes.OutcomeSaveResult] = []
    while pending:
        with transaction.atomic():
            accepted = finish.save_outcomes(pending, using="default")
        write_results = finish.resolve_outcomes(pending, accepted, using="default")
        results += [result for result in write_results if not result.was_blocked_by_lock]
        pending = [result.outcome for result in write_results if result.was_blocked_by_lock]
    return results


def cancel_expired_jobs(*, using: str = "default") -> int:
    """Cancel a batch of expired jobs as a worker does, and return their number."""
    return JobExpirer(using=using).run_once()
