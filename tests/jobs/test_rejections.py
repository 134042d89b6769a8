"""Tests for the signals, log messages and records that rejected writes produce."""

import logging
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import pytest
from django.db import connection, transaction

from django_pgqueue import LeaseLost, task
from django_pgqueue.constants import Verdict
from django_pgqueue.jobs import claim, reclaim
from django_pgqueue.models import Job, Rejection
from django_pgqueue.signals import completion_rejected, lease_lost
from testproject import consumer
from testproject.lab.waiting import until
from tests.support.concurrency import WAIT_TIMEOUT
from tests.support.jobs import claim_one, expire, expire_and_reclaim, new_job, only_rejection, row
from tests.support.leases import LEASE_LOSS_CASES, build_claimed_job, build_job_context, heartbeat_running
from tests.support.writes import WRITES as PLAIN_WRITES
from tests.support.writes import claim_after_failover, complete, every_write, exhaust_attempts, release

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def received_signals() -> Iterator[list[dict[str, Any]]]:
    """Collect the keyword arguments of each `completion_rejected` signal."""
    calls: list[dict[str, Any]] = []

    def receive(**kwargs: Any) -> None:
        del kwargs["signal"]
        calls.append(kwargs)

    completion_rejected.connect(receive)
    yield calls
    completion_rejected.disconnect(receive)


def fence(lease):
    with pytest.raises(LeaseLost), build_job_context(lease).fence():
        pass


def complete_in_a_block(lease):
    with pytest.raises(LeaseLost), build_job_context(lease).complete():
        pass


def call_once(lease):
    with pytest.raises(LeaseLost):
        build_job_context(lease).once("mail", lambda: "sent")


WRITES = {
    "complete": (consumer.complete, "complete"),
    "complete()": (complete_in_a_block, "complete"),
    "fail": (lambda lease: consumer.fail(lease, ValueError("hunter2")), "fail"),
    "release": (consumer.release, "release"),
    "fence()": (fence, "fence"),
    "once()": (call_once, "effect"),
}


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("move", ["reclaimed", "spent", "deleted"])
def test_completion_rejected_signal_describes_rejected_write(write, move, lease, received_signals):
    lose_lease, verdict = LEASE_LOSS_CASES[move]
    lose_lease(lease)
    send, action = WRITES[write]
    send(lease)
    rejection = Rejection.objects.get()
    assert received_signals == [
        {
            "sender": Rejection,
            "job_id": lease.job_id,
            "generation": 1,
            "current_generation": {"reclaimed": 2, "spent": 1, "deleted": None}[move],
            "action": action,
            "verdict": verdict,
            "worker": "A",
            "late_by": rejection.late_by,
        }
    ]
    assert (rejection.action, rejection.verdict, rejection.worker) == (action, verdict, "A")


@pytest.mark.parametrize("write", WRITES)
def test_write_after_lost_lease_logs_a_one_line_warning(write, lease, caplog):
    Job.objects.update(payload={"args": ["hunter2"], "kwargs": {}})
    expire_and_reclaim(lease)
    with caplog.at_level(logging.DEBUG, "django_pgqueue"):
        WRITES[write][0](lease)
    (record,) = [item for item in caplog.records if item.name.startswith("django_pgqueue")]
    assert (record.levelname, record.exc_info, record.stack_info) == ("WARNING", None, None)
    assert (record.event, record.job_id, record.generation, record.worker) == (
        "rejected",
        lease.job_id,
        1,
        "A",
    )
    text = record.getMessage()
    assert "\n" not in text
    assert "hunter2" not in caplog.text
    assert all(
        part in text
        for part in (f"Job {lease.job_id}", "for generation 1", "superseded", "now at generation 2")
    )


@pytest.mark.parametrize(
    ("move", "reason"),
    [
        (expire_and_reclaim, "superseded; the job is now at generation 2"),
        (claim_after_failover, "superseded; the database gave the same generation to another claim"),
        (lambda lease: Job.objects.all().delete(), "missing; the job no longer exists"),
    ],
)
def test_rejection_log_message_includes_reason(move, reason, lease, caplog):
    move(lease)
    complete(lease)
    assert (
        f"'complete' was rejected because the lease for generation 1 is no longer valid ({reason})"
        in caplog.text
    )


def test_failing_signal_receiver_does_not_affect_rejection_of_write(lease, received_signals, caplog):
    from django.db import connection

    def close_and_raise(**kwargs):
        connection.close()
        raise RuntimeError("a receiver's own fault")

    completion_rejected.connect(close_and_raise)
    try:
        expire_and_reclaim(lease)
        assert consumer.complete(lease) == "superseded"
        with transaction.atomic():
            pass
    finally:
        completion_rejected.disconnect(close_and_raise)
    assert len(received_signals) == 1
    assert Rejection.objects.count() == 1


def test_rejection_is_committed_before_signal_is_sent(lease):
    """This also applies if the caller's transaction rolls back afterwards."""
    counts = []

    def receive(job_id, **kwargs):
        from tests.support.concurrency import DatabaseThread

        counts.append(DatabaseThread(lambda: Rejection.objects.filter(job_id=job_id).count()).result())

    completion_rejected.connect(receive)
    try:
        expire_and_reclaim(lease)
        with pytest.raises(LeaseLost), transaction.atomic(), build_job_context(lease).fence():
            pass
    finally:
        completion_rejected.disconnect(receive)
    assert counts == [1]


def test_rejected_renewal_sends_lease_lost_signal_once(lease, received_signals, caplog):
    lost = []

    def receive(**kwargs):
        lost.append((kwargs["sender"], kwargs["job_id"], kwargs["generation"], kwargs["worker"]))

    lease_lost.connect(receive)
    claimed_job = build_claimed_job(lease)
    try:
        expire_and_reclaim(lease)
        with caplog.at_level(logging.DEBUG, "django_pgqueue"), heartbeat_running(claimed_job):
            until(
                lambda: claimed_job.validity.is_lost,
                "the heartbeat detects the lost lease",
                within=WAIT_TIMEOUT,
            )
            until(lambda: lost, "lease_lost is sent", within=WAIT_TIMEOUT)
    finally:
        lease_lost.disconnect(receive)
    assert lost == [(Job, lease.job_id, 1, "A")]
    assert received_signals == []
    assert [item.event for item in caplog.records if item.name == "django_pgqueue"] == ["lease_lost"]
    assert [(item.action, item.verdict) for item in Rejection.objects.all()] == [("renew", "superseded")]


# Rejection.late_by


def backdate(job_id: int, column: str, ago: timedelta) -> None:
    from django.db.models.functions import Now

    Job.objects.filter(pk=job_id).update(**{column: Now() - ago})


@pytest.mark.parametrize(
    ("move", "column"),
    [("reclaimed", "last_attempted_at"), ("spent", "finished_at"), ("cancelled", "finished_at")],
)
def test_rejected_write_records_time_elapsed_since_lease_was_lost(move, column, lease):
    LEASE_LOSS_CASES[move][0](lease)
    backdate(lease.job_id, column, timedelta(minutes=7))
    consumer.complete(lease)
    assert timedelta(minutes=7) <= Rejection.objects.get().late_by < timedelta(minutes=8)


def test_rejected_write_records_time_since_lease_expired(lease):
    expire(lease.job_id, ago=timedelta(minutes=7))
    consumer.complete(lease._replace(fencing="strict"))
    rejection = Rejection.objects.get()
    assert timedelta(minutes=7) <= rejection.late_by < timedelta(minutes=8)
    assert rejection.seen_lease_until == row(lease.job_id).lease_until


@pytest.mark.parametrize("move", ["released", "deleted"])
def test_rejected_write_records_no_elapsed_time_for_requeued_or_deleted_job(move, lease):
    LEASE_LOSS_CASES[move][0](lease)
    consumer.complete(lease)
    assert Rejection.objects.get().late_by is None


def test_recorded_time_since_lease_was_lost_is_never_negative(lease):
    expire_and_reclaim(lease)
    backdate(lease.job_id, "last_attempted_at", timedelta(minutes=-5))
    consumer.complete(lease)
    assert Rejection.objects.get().late_by == timedelta(0)


def test_rejected_write_records_time_since_job_was_reclaimed(lease):
    newer = expire_and_reclaim(lease)
    Job.objects.filter(pk=lease.job_id).update(last_attempted_at=newer.claimed_at - timedelta(minutes=7))
    complete(lease)
    assert timedelta(minutes=7) <= only_rejection(lease.job_id).late_by < timedelta(minutes=8)


def test_rejected_write_records_time_since_job_finished(lease):
    exhaust_attempts(lease)
    Job.objects.update(finished_at=row(lease.job_id).finished_at - timedelta(minutes=9))
    complete(lease)
    assert timedelta(minutes=9) <= only_rejection(lease.job_id).late_by < timedelta(minutes=10)

    new_job()
    other = claim_one()
    release(other)
    complete(other)
    assert only_rejection(other.job_id).late_by is None


@every_write
def test_rejection_record_survives_exception_in_caller_transaction(action, lease):
    expire_and_reclaim(lease)
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        assert PLAIN_WRITES[action](lease) == Verdict.SUPERSEDED
        raise ZeroDivisionError
    assert only_rejection(lease.job_id).action == action


def test_rejected_write_is_recorded_when_autocommit_is_off(lease):
    expire_and_reclaim(lease)
    transaction.set_autocommit(False)
    try:
        assert complete(lease) == Verdict.SUPERSEDED
        transaction.rollback()
    finally:
        transaction.set_autocommit(True)
    assert only_rejection(lease.job_id).action == "complete"


def test_rejected_write_leaves_caller_transaction_usable(lease):
    expire_and_reclaim(lease)
    original = connection.connection
    with transaction.atomic():
        complete(lease)
        assert connection.connection is original
        job_id = new_job()
    assert row(job_id).state == "ready"


def test_write_after_lost_lease_sends_one_signal_and_logs_once(lease, caplog):
    """The log identifies the job only by ID. An exception in a receiver has no effect."""
    Job.objects.update(payload={"args": ["hunter2-marker"], "kwargs": {}})
    received_signals = []

    def raises(sender, **kwargs):
        raise RuntimeError("a receiver's own fault")

    def record_signal(sender, **kwargs):
        received_signals.append((sender, kwargs))

    expire_and_reclaim(lease)
    completion_rejected.connect(raises)
    completion_rejected.connect(record_signal)
    try:
        with caplog.at_level(logging.WARNING, "django_pgqueue"):
            assert complete(lease) == Verdict.SUPERSEDED
    finally:
        completion_rejected.disconnect(raises)
        completion_rejected.disconnect(record_signal)

    ((sender, kwargs),) = received_signals
    rejection = only_rejection(lease.job_id)
    assert sender is Rejection
    assert kwargs.pop("late_by") == rejection.late_by
    del kwargs["signal"]
    assert kwargs == {
        "job_id": lease.job_id,
        "generation": 1,
        "current_generation": 2,
        "action": "complete",
        "verdict": "superseded",
        "worker": "A",
    }
    (record,) = [item for item in caplog.records if item.name == "django_pgqueue"]
    assert (record.event, record.job_id, record.generation) == ("rejected", lease.job_id, 1)
    assert "hunter2" not in caplog.text


TRIGGER_BODIES = {"raises": "RAISE EXCEPTION 'the ledger is full';", "returns nothing": "RETURN NULL;"}


@pytest.fixture(params=TRIGGER_BODIES)
def broken_rejection_table(request):
    with connection.cursor() as cursor:
        cursor.execute(
            "CREATE FUNCTION refuse_row() RETURNS trigger LANGUAGE plpgsql AS"
            f" $$ BEGIN {TRIGGER_BODIES[request.param]} END $$"
        )
        cursor.execute(
            "CREATE TRIGGER refuse BEFORE INSERT ON django_pgqueue_rejection"
            " FOR EACH ROW EXECUTE FUNCTION refuse_row()"
        )
    yield
    with connection.cursor() as cursor:
        cursor.execute("DROP FUNCTION refuse_row CASCADE")


@pytest.mark.usefixtures("broken_rejection_table")
def test_write_is_rejected_and_logged_even_if_recording_fails(caplog):
    Job.objects.create(task="shop.tasks.send")
    (first,) = claim.claim(worker="A")
    Job.objects.update(lease_until="2020-01-01T00:00:00Z")
    (second,) = reclaim.reclaim(worker="B")
    assert consumer.complete(first) == "superseded"
    assert consumer.renew([first]).lost[0].verdict == "superseded"
    assert consumer.complete(second) == "accepted"
    assert not Rejection.objects.exists()
    assert [record.event for record in caplog.records].count("rejection_not_saved") == 2


@task
def noop() -> None:
    """Do nothing."""


@pytest.mark.django_db(transaction=True)
def test_rejection_record_survives_set_rollback() -> None:
    """Rejections are recorded in a separate transaction."""
    noop.enqueue()
    first = claim_one()
    Job.objects.update(lease_until="2020-01-01T00:00:00Z")
    reclaim.reclaim(worker="B")
    with transaction.atomic():
        assert consumer.complete(first) == "superseded"
        transaction.set_rollback(True)
    assert Rejection.objects.get().action == "complete"
