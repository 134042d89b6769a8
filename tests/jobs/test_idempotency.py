"""A schedule's occurrence has one idempotency key, even if a restore makes the scheduler repeat it."""

from datetime import UTC, datetime

import pytest
from django.core import serializers

from django_pgqueue import operations, task
from django_pgqueue.models import Job, Schedule
from django_pgqueue.testing import run_jobs
from tests.support.schedules import create_schedule, now, run_scheduler

pytestmark = pytest.mark.django_db


@task(takes_context=True)
def bill(context, idempotency_key=None):
    return context.idempotency_key


def create_billing():
    return create_schedule(task=bill.module_path, rule="0 0 1 1 *", time_zone="UTC", catch_up="all")


def collect_keys():
    run_jobs()
    keys = list(Job.objects.order_by("pk").values_list("result", flat=True))
    Job.objects.all().delete()
    return keys


def rewind_and_run():
    """Restore the schedule as it was before its last two occurrences, and return their keys."""
    Schedule.objects.update(next_run_at=datetime(now().year - 1, 1, 1, tzinfo=UTC), last_run_at=None)
    run_scheduler()
    return collect_keys()


def test_repeated_occurrences_keep_their_keys():
    create_billing()
    keys = rewind_and_run()
    assert len({*keys}) == len(keys) > 1
    assert rewind_and_run() == keys


def test_site_with_same_fixture_has_other_keys():
    fixture = serializers.serialize("json", [create_billing()])
    keys = rewind_and_run()
    Schedule.objects.all().delete()
    next(serializers.deserialize("json", fixture)).save()
    assert {*keys}.isdisjoint(rewind_and_run())


def test_each_manual_run_has_its_own_key():
    name = create_billing().name
    keys = rewind_and_run()
    for _ in range(2):
        operations.run_schedule(name, scheduled_for=Schedule.objects.get().last_run_at)
    assert len({*keys, *collect_keys()}) == len(keys) + 2


def test_argument_is_not_taken_for_stored_key():
    bill.enqueue(idempotency_key="mine")
    assert collect_keys() != ["mine"]
