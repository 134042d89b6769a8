"""A task's own transaction keeps its lease from being renewed. Monitoring tells that from an abandoned job."""

from datetime import timedelta

import pytest
from django.db.models.functions import Now

from django_pgqueue import operations
from django_pgqueue.monitoring.demand import fetch_worker_demand_by_queue

from .overview import add_job, add_worker, problem_kinds

pytestmark = pytest.mark.django_db

LEASE = timedelta(seconds=30)


def add_job_in_transaction(age):
    started = Now() - age
    add_job(
        ago=age,
        state="running",
        attempts=1,
        generation=1,
        worker_ids=["earlier", "owner"],
        last_attempted_at=started,
        lease_until=started + LEASE,
    )


@pytest.mark.parametrize(("minutes", "problems"), [(2, []), (61, ["long_running"])])
def test_job_of_a_live_worker_is_at_most_a_long_job(minutes, problems):
    add_worker("owner", lease=LEASE)
    add_job_in_transaction(timedelta(minutes=minutes))
    assert problem_kinds() == problems
    assert [
        (queue.health, queue.status.expired) for queue in operations.overview().queues if queue.name == "q"
    ] == [("busy", 0)]


def test_job_of_a_silent_worker_is_stuck_although_an_earlier_owner_is_alive():
    add_worker("earlier", lease=LEASE)
    add_worker("owner", lease=LEASE, ago=timedelta(minutes=2))
    add_job_in_transaction(timedelta(minutes=2))
    assert "stuck" in problem_kinds()


@pytest.mark.parametrize(("silent_seconds", "demand"), [(1, 1), (120, 0)])
def test_job_in_a_paused_queue_needs_a_worker_only_while_its_own_is_alive(silent_seconds, demand):
    add_worker("owner", lease=LEASE, ago=timedelta(seconds=silent_seconds))
    add_job_in_transaction(timedelta(minutes=2))
    operations.pause_queue("q")
    assert fetch_worker_demand_by_queue(using="default").get("q", 0) == demand
