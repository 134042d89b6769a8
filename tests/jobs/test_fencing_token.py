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
from django_pgqueue.jobs.finish import save_outcomes
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.jobs.progress import save_progress, validate_progress
from django_pgqueue.jobs.renew import extend_leases
from django_pgqueue.models import Job, Rejection
from django_pgqueue.tracebacks import format_exception_as_text
from tests.support.holding import build_job_context
from tests.support.tools import claim_one, expire_and_reclaim, new_job

pytestmark = [pytest.mark.essential, pytest.mark.django_db(transaction=True)]

CHANGES = {
    "generation": {"generation": F("generation") + 1},
    "claim time": {"last_attempted_at": F("last_attempted_at") + timedelta(microseconds=1)},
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


WRITES = [complete, fence, save_success, save_failure, heartbeat, report_progress]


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
