"""Releasing or snoozing a job records an event in the same transaction."""

from dataclasses import replace
from datetime import timedelta

import pytest
from django.db import DatabaseError, connection, transaction
from django.test.utils import CaptureQueriesContext

from django_pgqueue import operations, tracebacks
from django_pgqueue.constants import Verdict
from django_pgqueue.jobs import claim, finish
from django_pgqueue.jobs.claim import ClaimSize
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.models import Event, Failure, Job
from testproject import consumer
from tests.support.jobs import claim_one, expire_and_reclaim, new_jobs, row, save_outcome_batch
from tests.support.writes import complete, fail, fail_and_retry, release, snooze

pytestmark = pytest.mark.django_db(transaction=True)

HOUR = timedelta(hours=1)
ERROR = tracebacks.format_exception_as_text(ValueError("boom"))


def events() -> list[tuple[int, int, str, str, str]]:
    return list(Event.objects.order_by("pk").values_list("job_id", "generation", "kind", "actor", "note"))


def released_after_start(lease):
    return AttemptOutcome.released(lease, started=True, note="the worker stops")


def test_releasing_started_job_records_event(lease):
    (reply,) = save_outcome_batch([released_after_start(lease)])
    assert (reply.verdict, reply.state) == ("accepted", "ready")
    assert events() == [(lease.job_id, 1, "released", "A", "the worker stops")]
    newer = claim_one("B")
    assert lease.claimed_at < Event.objects.get().created_at < newer.claimed_at


def test_returning_started_job_to_queue_resets_its_due_time(lease):
    """Otherwise a job that ran for an hour would appear an hour overdue when its worker stops."""
    due = row(lease.job_id).run_after
    save_outcome_batch([AttemptOutcome.released(lease)])
    assert row(lease.job_id).run_after == due
    newer = claim_one("B")
    save_outcome_batch([released_after_start(newer)])
    assert newer.claimed_at < row(lease.job_id).run_after <= claim_one("C").claimed_at


def test_releasing_unstarted_job_records_no_event(lease):
    save_outcome_batch([AttemptOutcome.released(lease)])
    assert release(claim_one("B")) == Verdict.ACCEPTED
    assert events() == []


def test_release_without_note_records_event_with_empty_note(lease):
    assert consumer.release(lease, started=True) == Verdict.ACCEPTED
    assert events() == [(lease.job_id, 1, "released", "A", "")]


def test_snooze_event_includes_delay(lease):
    """A release with a delay also counts as a snooze."""
    save_outcome_batch([AttemptOutcome.snoozed(lease, HOUR)])
    operations.run_now(lease.job_id)
    consumer.release(claim_one("B"), delay=timedelta(seconds=90))
    assert [event for event in events() if event[2] != "run_now"] == [
        (lease.job_id, 1, "snoozed", "A", "for 1:00:00"),
        (lease.job_id, 2, "snoozed", "B", "for 0:01:30"),
    ]


@pytest.mark.parametrize("make_outcome", [complete, fail, fail_and_retry])
def test_completion_and_failure_record_no_event(make_outcome, lease):
    assert make_outcome(lease) == Verdict.ACCEPTED
    assert events() == []


@pytest.mark.parametrize(
    "make_outcome", [released_after_start, lambda lease: AttemptOutcome.snoozed(lease, HOUR)]
)
def test_rejected_or_repeated_outcome_records_no_event(make_outcome, lease):
    newer = expire_and_reclaim(lease)
    assert [reply.verdict for reply in save_outcome_batch([make_outcome(lease)])] == ["superseded"]
    assert events() == []
    assert [reply.verdict for reply in save_outcome_batch([make_outcome(newer)])] == ["accepted"]
    assert [reply.verdict for reply in save_outcome_batch([make_outcome(newer)])] == ["already_accepted"]
    assert [(event[1], event[3]) for event in events()] == [(2, "B")]


def test_rollback_discards_snooze_event(lease):
    with transaction.atomic():
        assert snooze(lease) == Verdict.ACCEPTED
        assert len(events()) == 1
        transaction.set_rollback(True)
    assert (row(lease.job_id).state, events()) == ("running", [])


def test_postponing_job_is_rolled_back_if_its_event_cannot_be_saved(lease):
    """The outcome and event share a transaction. Unlike a consumer, a worker retries without the event."""
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE django_pgqueue_event ADD CONSTRAINT shut CHECK (kind <> 'snoozed')")
    try:
        with pytest.raises(DatabaseError, match="shut"):
            snooze(lease)
        assert (row(lease.job_id).state, events()) == ("running", [])
    finally:
        with connection.cursor() as cursor:
            cursor.execute("ALTER TABLE django_pgqueue_event DROP CONSTRAINT shut")
    assert snooze(lease) == Verdict.ACCEPTED


RECORDED_OUTCOMES = {
    "snoozed": (lambda lease: AttemptOutcome.snoozed(lease, HOUR), "event", "scheduled"),
    "released": (released_after_start, "event", "ready"),
    "failed with retry": (lambda lease: AttemptOutcome.failed(lease, ERROR, HOUR), "failure", "scheduled"),
    "failed": (lambda lease: AttemptOutcome.failed(lease, ERROR, None), "failure", "failed"),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "failing_sql", ["RAISE 'a trigger says no'", "PERFORM 1 / 0", "PERFORM * FROM no_such_table"]
)
@pytest.mark.parametrize("case", RECORDED_OUTCOMES)
def test_outcome_is_saved_even_if_history_insert_fails(case, failing_sql, caplog):
    """Possible causes are a trigger, an out-of-date sequence, or a table missing during a rolling deploy."""
    make_outcome, table, state = RECORDED_OUTCOMES[case]
    new_jobs(2)
    batch = claim.claim(worker="A", size=ClaimSize(limit=2))
    with connection.cursor() as cursor:
        cursor.execute(
            f"CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {failing_sql}; RETURN NEW; END $$;"
            f"CREATE TRIGGER refuse BEFORE INSERT ON django_pgqueue_{table} FOR EACH ROW EXECUTE FUNCTION refuse()"
        )
    try:
        accepted = finish.save_outcomes_individually(
            [make_outcome(batch[0]), AttemptOutcome.done(batch[1])], using="default"
        )
    finally:
        with connection.cursor() as cursor:
            cursor.execute(f"DROP TRIGGER refuse ON django_pgqueue_{table}; DROP FUNCTION refuse()")
    assert [accepted[lease.key][0] for lease in batch] == [state, "done"]
    assert row(batch[0].job_id).state == state
    assert "could not be stored" in caplog.text


def test_error_message_that_cannot_be_stored_is_replaced_by_placeholder(lease):
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE django_pgqueue_failure ADD CONSTRAINT short CHECK (length(message) < 60)")
    try:
        finish.save_outcomes_individually(
            [AttemptOutcome.failed(lease, replace(ERROR, message="x" * 60), HOUR)], using="default"
        )
    finally:
        with connection.cursor() as cursor:
            cursor.execute("ALTER TABLE django_pgqueue_failure DROP CONSTRAINT short")
    assert row(lease.job_id).state == "scheduled"
    assert Failure.objects.get().message == finish.OUTCOME_NOT_SAVED_ERROR.message


def test_batch_inserts_events_in_one_statement():
    new_jobs(6)
    batch = claim.claim(worker="A", size=ClaimSize(limit=6))
    newer = expire_and_reclaim(batch[5], "B")
    outcomes = [
        AttemptOutcome.done(batch[0]),
        released_after_start(batch[1]),
        AttemptOutcome.released(batch[2]),
        AttemptOutcome.snoozed(batch[3], HOUR),
        AttemptOutcome.failed(batch[4], finish.OUTCOME_NOT_SAVED_ERROR, None),
        released_after_start(batch[5]),
    ]
    with CaptureQueriesContext(connection) as captured, transaction.atomic():
        assert len(finish.save_outcomes(outcomes, using="default")) == 5
    inserts = [query["sql"] for query in captured if "INSERT" in query["sql"]]
    assert len([sql for sql in inserts if "django_pgqueue_event" in sql]) == 1
    assert [event[:3] for event in events()] == [
        (batch[1].job_id, 1, "released"),
        (batch[3].job_id, 1, "snoozed"),
    ]
    assert row(newer.job_id).state == "running"
    assert Failure.objects.filter(kind="error").count() == 1


def test_batch_without_events_needs_no_extra_query():
    new_jobs(3)
    batch = claim.claim(worker="A", size=ClaimSize(limit=3))
    outcomes = [
        AttemptOutcome.done(batch[0]),
        AttemptOutcome.done(batch[1], '"x"'),
        AttemptOutcome.released(batch[2]),
    ]
    with transaction.atomic(), CaptureQueriesContext(connection) as captured:
        assert len(finish.save_outcomes(outcomes, using="default")) == 3
    assert len(captured) == 1


def test_job_returned_to_queue_after_cancel_request_is_cancelled(lease):
    operations.cancel(lease.job_id, by="anna")
    save_outcome_batch([released_after_start(lease)])
    assert row(lease.job_id).state == "cancelled"
    assert [event[2:4] for event in events()] == [("cancel_requested", "anna"), ("released", "A")]


def test_events_outlive_their_job(lease):
    snooze(lease)
    Job.objects.all().delete()
    assert [event[0] for event in events()] == [lease.job_id]
