"""Every write to a running job must present the generation and the time of the job's current claim.

A reclaim changes both, so a test with a reclaimed job still passes if a write checks only one of them. These tests
change one at a time.
"""

from contextlib import suppress
from datetime import timedelta

import pytest
from django.contrib.auth.models import Group
from django.db import transaction
from django.db.models import F

from django_pgqueue import LeaseLost
from django_pgqueue.constants import FencingMode
from django_pgqueue.jobs.claim import ClaimSize, claim
from django_pgqueue.jobs.fence import finish_locked_job, get_transaction_id, renew_lease_of_locked_job
from django_pgqueue.jobs.finish import save_outcomes
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.jobs.progress import save_progress, validate_progress
from django_pgqueue.jobs.renew import extend_leases
from django_pgqueue.models import Job, Rejection
from django_pgqueue.tracebacks import format_exception_as_text
from tests.support.concurrency import session
from tests.support.jobs import claim_one, expire, expire_and_reclaim, new_job, new_jobs
from tests.support.leases import build_job_context

pytestmark = pytest.mark.django_db(transaction=True)

CHANGES = {
    "generation": {"generation": F("generation") + 1},
    "claim time": {"last_attempted_at": F("last_attempted_at") + timedelta(microseconds=1)},
    "state": {"state": "ready", "lease_until": None},
    "ID": {"id": F("id") + 1},  # The jobs of one batch share their generation and claim time.
}


def complete(lease):
    with build_job_context(lease).complete():
        Group.objects.create(name="written")


def fence(lease):
    with build_job_context(lease).fence():
        Group.objects.create(name="written")


@transaction.atomic
def save_success(lease):
    save_outcomes([AttemptOutcome.done(lease, "null")], using="default")


@transaction.atomic
def save_failure(lease):
    outcome = AttemptOutcome.failed(lease, format_exception_as_text(ValueError()), None)
    save_outcomes([outcome], using="default")


def heartbeat(lease):
    extend_leases([lease], using="default")


def report_progress(lease):
    save_progress([(lease, validate_progress(0.5))], using="default")


@transaction.atomic
def finish_block(lease):
    """Run only the last statement of `complete()`, as if the task had changed its row inside the block."""
    finish_locked_job(AttemptOutcome.done(lease), get_transaction_id("default"), using="default")


def renew_after_block(lease):
    renew_lease_of_locked_job(lease, using="default")


WRITES = [
    complete,
    fence,
    save_success,
    save_failure,
    heartbeat,
    report_progress,
    finish_block,
    renew_after_block,
]


def read_tables():
    return Job.objects.values().get(), Group.objects.count()


@pytest.fixture
def lease():
    new_job()
    return claim_one("A")


@pytest.mark.parametrize("write", WRITES)
def test_write_of_the_current_claim_is_saved(lease, write):
    before = read_tables()
    write(lease)
    assert read_tables() != before


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("write", WRITES)
def test_write_of_another_claim_changes_nothing(lease, write, change):
    Job.objects.update(**CHANGES[change])
    before = read_tables()
    with suppress(LeaseLost):
        write(lease)
    assert read_tables() == before


@pytest.mark.parametrize("write", [complete, fence])
def test_rejected_write_is_recorded_with_both_generations(lease, write):
    Job.objects.update(**CHANGES["generation"])
    with suppress(LeaseLost):
        write(lease)
    rejections = Rejection.objects.values_list("worker", "generation", "current_generation", "verdict")
    assert list(rejections) == [("A", 1, 2, "superseded")]


def test_each_claim_increments_the_generation(lease):
    assert lease.generation == 1
    assert expire_and_reclaim(lease).generation == 2
    Job.objects.update(state="ready", lease_until=None)
    assert claim_one().generation == 3


# A batch checks each token twice: when it locks the rows, and when it pairs them with their new values. Each of these
# functions returns the keys of the leases whose writes were accepted.


def save_batch(leases):
    return set(save_outcomes([AttemptOutcome.done(lease) for lease in leases], using="default"))


def renew_batch(leases):
    return extend_leases(leases, using="default").renewed


def report_batch(leases):
    return save_progress([(lease, validate_progress(0.5)) for lease in leases], using="default")


def claim_pair():
    new_jobs(2)
    return claim(worker="A", size=ClaimSize(limit=2))


def find_unlocked_ids():
    with session() as other:
        return [pk for (pk,) in other.execute("SELECT id FROM django_pgqueue_job FOR UPDATE SKIP LOCKED")]


@pytest.mark.parametrize("write", [save_batch, renew_batch, report_batch])
@pytest.mark.parametrize("field", ["generation", "claimed"])
def test_batch_with_several_claims_of_a_job_accepts_only_the_current_ones(write, field):
    first, second = claim_pair()
    stale = [lease._replace(**{field: getattr(lease, field) - 1}) for lease in (first, second)]
    assert write([stale[0], first, second, stale[1]]) == {first.key, second.key}


# A renewal uses the same lock as a report, but locks an expired job again to find out why it was rejected.
@pytest.mark.parametrize("write", [save_batch, report_batch])
@pytest.mark.parametrize("reason", ["generation", "claimed", "state", "expiry"])
def test_batch_does_not_lock_a_job_that_it_has_lost(write, reason):
    lost, owned = claim_pair()
    if reason == "state":
        Job.objects.filter(pk=lost.job_id).update(**CHANGES["state"])
    elif reason == "expiry":
        expire(lost.job_id)
        lost = lost._replace(fencing=FencingMode.STRICT)
    else:
        lost = lost._replace(**{reason: getattr(lost, reason) - 1})
    with transaction.atomic():
        assert write([lost, owned]) == {owned.key}
        assert find_unlocked_ids() == [lost.job_id]
