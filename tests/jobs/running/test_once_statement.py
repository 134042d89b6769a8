"""In a worker, `once()` reads the saved names once, and saves a value with one statement if it needs nothing else."""

from datetime import timedelta
from unittest import mock

import pytest
from django.db import connection
from django.db.models.functions import Now
from django.test.utils import CaptureQueriesContext

from django_pgqueue import JobCancelled, LeaseLost
from django_pgqueue.jobs.running import store
from django_pgqueue.jobs.running.claimed_job import Phase
from django_pgqueue.models import Effect, Job
from tests.support.jobs import claim_one, expire_and_reclaim, new_job, only_rejection
from tests.support.leases import build_job_context

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def context():
    new_job()
    context = build_job_context(claim_one("A"))
    context.claimed_job.attach_connections(mock.Mock(closed_changes={}, is_abandoned=False))
    context.claimed_job.phase = Phase.RUNNING
    return context


def test_value_is_loaded_and_saved_in_two_statements(context) -> None:
    with CaptureQueriesContext(connection) as queries:
        assert context.once("mail", str, 1) == "1"
    assert [query["sql"].split()[0] for query in queries] == ["SELECT", "INSERT"]
    assert (Effect.objects.get().result, context.claimed_job.phase) == ("1", Phase.RUNNING)


@pytest.fixture
def clock(monkeypatch):
    """Stop the clock by which the store trusts its ownership. It is in `clock.return_value`."""
    monkeypatch.setattr(store, "seconds_since_boot", clock := mock.Mock(return_value=1.0))
    return clock


def test_ten_new_steps_take_eleven_statements(context, clock, django_assert_num_queries) -> None:
    with django_assert_num_queries(11):
        assert [context.once(f"step-{number}", abs, number) for number in range(10)] == [*range(10)]


def test_replay_reads_the_small_values_together(context, clock, django_assert_num_queries) -> None:
    values = [*range(300), None, "x" * 100_000, "".join(map(str, range(500)))]
    Effect.objects.bulk_create(
        Effect(job_id=context.job_id, generation=0, key=f"step-{number}", result=value)
        for number, value in enumerate(values)
    )
    with django_assert_num_queries(3):
        assert [context.once(f"step-{number}", pytest.fail) for number in range(len(values))] == values


@pytest.mark.parametrize("name", ["saved", "new"])
def test_lost_lease_stops_the_next_step_after_ten_milliseconds(context, clock, name) -> None:
    Effect.objects.create(job_id=context.job_id, generation=0, key="saved")
    context.once("first", int)
    expire_and_reclaim(context.claimed_job.lease)
    clock.return_value += 0.011
    with pytest.raises(LeaseLost):
        context.once(name, pytest.fail)


def test_step_cannot_begin_right_after_the_completion(context, clock) -> None:
    context.once("first", int)
    with context.complete():
        pass
    with pytest.raises(LeaseLost):
        context.once("second", pytest.fail)


def test_value_of_a_reclaimed_job_is_rejected(context) -> None:
    def lose_job() -> None:
        expire_and_reclaim(context.claimed_job.lease)

    with pytest.raises(LeaseLost):
        context.once("mail", lose_job)
    assert not Effect.objects.exists()
    assert only_rejection(context.claimed_job.lease.job_id).action == "effect"


def test_save_renews_a_lease_that_is_running_out(context) -> None:
    Job.objects.update(lease_until=Now() + timedelta(seconds=1))
    context.once("mail", str)
    assert Job.objects.filter(lease_until__gt=Now() + context.claimed_job.lease.duration / 2).exists()


def test_save_keeps_the_phase_of_a_block_that_another_thread_has_begun(context) -> None:
    job = context.claimed_job

    def begin_block_after_insert(execute, sql, *args):
        result = execute(sql, *args)
        if "INSERT" in sql:
            job.begin_transaction(completes_job=True)
        return result

    with connection.execute_wrapper(begin_block_after_insert):
        context.once("mail", str)
    assert job.phase is Phase.COMPLETING


def test_interruption_at_the_start_of_a_save_leaves_the_job_stoppable(context, monkeypatch) -> None:
    """A signal that was sent just before the COMMITTING phase arrives in it."""

    def interrupt(job, previous, phase) -> None:
        if phase is Phase.COMMITTING:
            raise JobCancelled(job.lease.job_id)

    monkeypatch.setattr(context.claimed_job, "_observer", interrupt)
    with pytest.raises(JobCancelled):
        context.once("mail", str)
    assert context.claimed_job.phase is Phase.RUNNING
