"""Shared test cases: the writes that a worker makes under a lease, and the ways it can lose the lease."""

from datetime import timedelta

import pytest

from django_pgqueue import operations
from django_pgqueue.constants import Verdict
from django_pgqueue.maintenance import expire as maintenance_expire
from django_pgqueue.models import Job
from testproject import consumer
from tests.support.jobs import claim_one, expire, expire_and_reclaim, row

SECOND = timedelta(seconds=1)


def complete(lease):
    return consumer.complete(lease, "result")


def fail(lease):
    return consumer.fail(lease, ValueError("wrong"))


def fail_and_retry(lease):
    return consumer.fail(lease, ValueError("wrong"), delay=SECOND)


def retry_immediately(lease):
    return consumer.fail(lease, ValueError("wrong"), delay=timedelta(0))


def release(lease):
    return consumer.release(lease)


def snooze(lease):
    return consumer.release(lease, delay=SECOND)


def renew(lease):
    reply = consumer.renew([lease])
    if reply.renewed:
        return Verdict.ACCEPTED
    (rejection,) = reply.lost
    return rejection.verdict


WRITES = {"complete": complete, "fail": fail, "release": release, "renew": renew}
every_write = pytest.mark.parametrize("action", WRITES)


def exhaust_attempts(lease):
    """Make this the job's last attempt, expire the lease and finalize the job."""
    Job.objects.filter(pk=lease.job_id).update(max_attempts=lease.attempt)
    expire(lease.job_id)
    (terminated,) = maintenance_expire.finalize_exhausted_jobs()
    return terminated


def claim_after_failover(lease, to="B", then=None):
    """Undo the claim, as a failover can, and claim the job again with the same generation."""
    Job.objects.filter(pk=lease.job_id).update(
        state="ready",
        generation=0,
        attempts=0,
        worker_ids=[],
        lease_until=None,
        last_attempted_at=None,
        started_at=None,
    )
    new_lease = claim_one(to)
    assert (new_lease.job_id, new_lease.generation) == (lease.job_id, lease.generation)
    if then is not None:
        then(new_lease)
    return new_lease


# Each way to lose a lease, with the verdict for the old worker's writes and the resulting job state.
LEASE_LOSS_CASES = {
    "reclaimed": (lambda lease: expire_and_reclaim(lease), "superseded", "running"),
    "reclaimed and done": (lambda lease: complete(expire_and_reclaim(lease)), "superseded", "done"),
    "reclaimed and failed": (lambda lease: fail(expire_and_reclaim(lease)), "superseded", "failed"),
    "reclaimed and released": (lambda lease: release(expire_and_reclaim(lease)), "superseded", "ready"),
    "exhausted": (exhaust_attempts, "not_running", "failed"),
    "claimed again under the same number": (claim_after_failover, "superseded", "running"),
    "claimed again by the same worker": (
        lambda lease: claim_after_failover(lease, to="A"),
        "superseded",
        "running",
    ),
    "claimed again and done": (
        lambda lease: claim_after_failover(lease, then=complete),
        "superseded",
        "done",
    ),
    "claimed again and failed": (
        lambda lease: claim_after_failover(lease, then=fail),
        "superseded",
        "failed",
    ),
    "claimed again, failed, and once more": (
        lambda lease: (claim_after_failover(lease, then=retry_immediately), claim_one("C")),
        "superseded",
        "running",
    ),
    "claimed again, released, and once more": (
        lambda lease: (claim_after_failover(lease, then=release), claim_one("C")),
        "superseded",
        "running",
    ),
    "claimed again by the same worker, released, and once more": (
        lambda lease: (claim_after_failover(lease, to="A", then=release), claim_one("C")),
        "superseded",
        "running",
    ),
    "done and retried by an operator": (
        lambda lease: (complete(lease), operations.retry(lease.job_id, include_done=True)),
        "not_running",
        "ready",
    ),
    "done, retried by an operator and claimed": (
        lambda lease: (complete(lease), operations.retry(lease.job_id, include_done=True), claim_one("B")),
        "superseded",
        "running",
    ),
    "deleted": (lambda lease: row(lease.job_id).delete(), "missing", ""),
}

OUTCOME_WRITES = {
    "complete": complete,
    "fail": fail,
    "fail_and_retry": fail_and_retry,
    "release": release,
    "snooze": snooze,
}
