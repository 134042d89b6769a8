"""Endings that give a job back leave an event, with the ending or not at all."""

from dataclasses import replace
from datetime import timedelta

import pytest
from django.db import DatabaseError, connection, transaction
from django.test.utils import CaptureQueriesContext

from django_pgqueue import consumer, serialization
from django_pgqueue.constants import Verdict
from django_pgqueue.jobs import claim, finish
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.models import Event, Failure, Job
from django_pgqueue.operations import transitions
from tests.support.tools import claim_one, end_batch, new_jobs, reclaimed, row
from tests.support.writes import complete, fail, fail_and_retry, release, snooze

pytestmark = pytest.mark.django_db(transaction=True)

HOUR = timedelta(hours=1)
TEXT = serialization.render_exception(ValueError("boom"))


def events() -> list[tuple[int, int, str, str, str]]:
    return list(Event.objects.order_by("pk").values_list("job_id", "generation", "kind", "actor", "note"))


def given_back(lease):
    return AttemptOutcome.released(lease, started=True, note="the worker stops")


def test_a_release_after_the_start_leaves_one_event(lease):
    (reply,) = end_batch([given_back(lease)])
    assert (reply.verdict, reply.state) == ("accepted", "ready")
    assert events() == [(lease.job_id, 1, "released", "A", "the worker stops")]
    newer = claim_one("B")
    assert lease.claimed_at < Event.objects.get().created_at < newer.claimed_at


def test_what_is_given_back_after_it_had_begun_is_due_from_then_on(lease):
    """Else a job that ran for an hour would count as late once its worker stops; one that has not begun was due."""
    due = row(lease.job_id).run_after
    end_batch([AttemptOutcome.released(lease)])
    assert row(lease.job_id).run_after == due
    newer = claim_one("B")
    end_batch([given_back(newer)])
    assert newer.claimed_at < row(lease.job_id).run_after <= claim_one("C").claimed_at


def test_a_release_of_an_unrun_job_leaves_none(lease):
    """Neither a worker's nor a consumer's."""
    end_batch([AttemptOutcome.released(lease)])
    assert release(claim_one("B")) == Verdict.ACCEPTED
    assert events() == []


def test_a_consumer_says_whether_what_it_gives_back_had_begun(lease):
    assert consumer.release(lease, started=True) == Verdict.ACCEPTED
    assert events() == [(lease.job_id, 1, "released", "A", "")]


def test_a_snooze_leaves_one_that_says_for_how_long(lease):
    """A release with a delay is one too."""
    end_batch([AttemptOutcome.snoozed(lease, HOUR)])
    transitions.run_now(lease.job_id)
    consumer.release(claim_one("B"), delay=timedelta(seconds=90))
    assert [event for event in events() if event[2] != "run_now"] == [
        (lease.job_id, 1, "snoozed", "A", "for 1:00:00"),
        (lease.job_id, 2, "snoozed", "B", "for 0:01:30"),
    ]


@pytest.mark.parametrize("ending", [complete, fail, fail_and_retry])
def test_other_endings_leave_none(ending, lease):
    assert ending(lease) == Verdict.ACCEPTED
    assert events() == []


@pytest.mark.parametrize("ending", [given_back, lambda lease: AttemptOutcome.snoozed(lease, HOUR)])
def test_a_refused_or_repeated_one_leaves_none(ending, lease):
    newer = reclaimed(lease)
    assert [reply.verdict for reply in end_batch([ending(lease)])] == ["superseded"]
    assert events() == []
    assert [reply.verdict for reply in end_batch([ending(newer)])] == ["accepted"]
    assert [reply.verdict for reply in end_batch([ending(newer)])] == ["already_accepted"]
    assert [(event[1], event[3]) for event in events()] == [(2, "B")]


def test_it_is_gone_with_a_transaction_that_is_rolled_back(lease):
    with transaction.atomic():
        assert snooze(lease) == Verdict.ACCEPTED
        assert len(events()) == 1
        transaction.set_rollback(True)
    assert (row(lease.job_id).state, events()) == ("running", [])


def test_a_consumer_hears_of_an_event_that_cannot_be_written_and_still_has_its_lease(lease):
    """The two are one transaction; a worker goes on without the record, as below."""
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


REFUSED = {
    "snoozed": (lambda lease: AttemptOutcome.snoozed(lease, HOUR), "event", "scheduled"),
    "given back": (given_back, "event", "ready"),
    "failed for now": (lambda lease: AttemptOutcome.failed(lease, TEXT, HOUR), "failure", "scheduled"),
    "failed": (lambda lease: AttemptOutcome.failed(lease, TEXT, None), "failure", "failed"),
}


@pytest.mark.parametrize(
    "refusal", ["RAISE 'a trigger says no'", "PERFORM 1 / 0", "PERFORM * FROM no_such_table"]
)
@pytest.mark.parametrize("how", REFUSED)
def test_a_record_that_cannot_be_kept_decides_nothing_about_its_job(how, refusal, caplog):
    """A trigger, a sequence that is behind, a table that a rolling deploy has not made yet."""
    ending_of, table, state = REFUSED[how]
    new_jobs(2)
    batch = claim.claim(worker="A", limit=2)
    with connection.cursor() as cursor:
        cursor.execute(
            f"CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {refusal}; RETURN NEW; END $$;"
            f"CREATE TRIGGER refuse BEFORE INSERT ON django_pgqueue_{table} FOR EACH ROW EXECUTE FUNCTION refuse()"
        )
    try:
        accepted = finish.save_outcomes_individually(
            [ending_of(batch[0]), AttemptOutcome.done(batch[1])], using="default"
        )
    finally:
        with connection.cursor() as cursor:
            cursor.execute(f"DROP TRIGGER refuse ON django_pgqueue_{table}; DROP FUNCTION refuse()")
    assert [accepted[lease.key][0] for lease in batch] == [state, "done"]
    assert row(batch[0].job_id).state == state
    assert "could not be stored" in caplog.text


def test_of_a_failure_whose_text_cannot_be_kept_a_constant_one_is_and_the_job_runs_again(lease):
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE django_pgqueue_failure ADD CONSTRAINT short CHECK (length(message) < 60)")
    try:
        finish.save_outcomes_individually(
            [AttemptOutcome.failed(lease, replace(TEXT, message="x" * 60), HOUR)], using="default"
        )
    finally:
        with connection.cursor() as cursor:
            cursor.execute("ALTER TABLE django_pgqueue_failure DROP CONSTRAINT short")
    assert row(lease.job_id).state == "scheduled"
    assert Failure.objects.get().message == finish.OUTCOME_NOT_SAVED_ERROR.message


def test_in_a_batch_each_has_its_own_and_one_statement_is_for_all():
    new_jobs(6)
    batch = claim.claim(worker="A", limit=6)
    newer = reclaimed(batch[5], "B")
    endings = [
        AttemptOutcome.done(batch[0]),
        given_back(batch[1]),
        AttemptOutcome.released(batch[2]),
        AttemptOutcome.snoozed(batch[3], HOUR),
        AttemptOutcome.failed(batch[4], finish.OUTCOME_NOT_SAVED_ERROR, None),
        given_back(batch[5]),
    ]
    with CaptureQueriesContext(connection) as captured, transaction.atomic():
        assert len(finish.save_outcomes(endings, using="default")) == 5
    inserts = [query["sql"] for query in captured if "INSERT" in query["sql"]]
    assert len([sql for sql in inserts if "django_pgqueue_event" in sql]) == 1
    assert [event[:3] for event in events()] == [
        (batch[1].job_id, 1, "released"),
        (batch[3].job_id, 1, "snoozed"),
    ]
    assert row(newer.job_id).state == "running"
    assert Failure.objects.filter(kind="error").count() == 1


def test_a_batch_without_any_costs_no_statement():
    new_jobs(3)
    batch = claim.claim(worker="A", limit=3)
    endings = [
        AttemptOutcome.done(batch[0]),
        AttemptOutcome.done(batch[1], '"x"'),
        AttemptOutcome.released(batch[2]),
    ]
    with transaction.atomic(), CaptureQueriesContext(connection) as captured:
        assert len(finish.save_outcomes(endings, using="default")) == 3
    assert len(captured) == 1


def test_a_job_to_be_cancelled_that_is_given_back_ends_and_says_both(lease):
    transitions.cancel(lease.job_id, by="anna")
    end_batch([given_back(lease)])
    assert row(lease.job_id).state == "cancelled"
    assert [event[2:4] for event in events()] == [("cancel_requested", "anna"), ("released", "A")]


def test_events_outlive_their_job(lease):
    snooze(lease)
    Job.objects.all().delete()
    assert [event[0] for event in events()] == [lease.job_id]
