"""Retention: what is deleted, what is kept, and that it disturbs nobody."""

from __future__ import annotations

import threading
from datetime import timedelta

import pytest
from django.db import connection
from django.db.models.functions import Now
from django.test.utils import CaptureQueriesContext

from django_pgqueue import consumer
from django_pgqueue.conf import Options
from django_pgqueue.jobs import claim
from django_pgqueue.maintenance.prune import JobPruner, RecordPruner, count_prunable_jobs, get_retention_rules
from django_pgqueue.models import Effect, Event, Failure, Job, Rejection, Worker
from tests.support.rows import DAY, ended, left, pruner, walk
from tests.support.tools import at_once, claim_one, new_job, new_jobs, reclaimed, row, session

pytestmark = pytest.mark.django_db(transaction=True)


def prune(
    keep_done: timedelta | None = DAY, keep_failed: timedelta | None = 14 * DAY, page: int = 2000
) -> int:
    """Walk all the way."""
    return walk(pruner(keep_done, keep_failed, page))


@pytest.mark.parametrize(
    ("state", "kept_for"), [("done", DAY), ("failed", 14 * DAY), ("cancelled", 14 * DAY)]
)
def test_an_ended_job_is_kept_for_its_time_and_no_longer(state, kept_for):
    (young,) = ended(state, kept_for - timedelta(minutes=1))
    (old,) = ended(state, kept_for + timedelta(minutes=1))
    assert prune() == 1
    assert left() == {young}
    assert old not in left()


def test_none_keeps_them_for_ever():
    done, failed = ended("done", 3000 * DAY), ended("failed", 3000 * DAY)
    assert prune(keep_done=None, keep_failed=None) == 0
    assert prune(keep_done=None) == 1
    assert left() == set(done)
    failed = ended("failed", 3000 * DAY)
    assert prune(keep_failed=None) == 1
    assert left() == set(failed)


def test_zero_deletes_what_has_ended_at_the_next_turn():
    new_job()
    consumer.complete(claim_one())
    assert prune(keep_done=timedelta(0)) == 1
    assert left() == set()


def test_running_and_waiting_jobs_are_never_deleted_however_old():
    """Also those with a stale end of an earlier life. Report 117."""
    ids = [
        new_job(),
        new_job(state="scheduled"),
        new_job(state="running", lease_until=Now() - 400 * DAY, generation=1, attempts=1, worker_ids=["A"]),
    ]
    Job.objects.update(enqueued_at=Now() - 400 * DAY, finished_at=Now() - 400 * DAY)
    assert prune(timedelta(0), timedelta(0)) == 0
    assert left() == set(ids)


def test_the_records_of_a_job_go_with_it_and_those_of_others_stay():
    jobs = new_jobs(2)
    for old in claim.claim(worker="A", limit=2):
        Effect.objects.create(job_id=old.job_id, key="mail", generation=1)
        newer = reclaimed(old)  # leaves a failure
        consumer.complete(old)  # leaves a rejection
        consumer.complete(newer)
    Job.objects.filter(pk=jobs[0]).update(finished_at=Now() - 2 * DAY)
    assert prune() == 1
    for model in (Failure, Effect):
        assert set(model.objects.values_list("job_id", flat=True)) == {jobs[1]}


def test_a_row_that_somebody_has_locked_is_left_for_the_next_turn():
    ids = ended("done", 2 * DAY, 3)
    with connection.cursor() as cursor:
        cursor.execute("SET lock_timeout = '1s'")
    with session() as other:
        other.execute("SELECT id FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [ids[1]])
        assert prune() == 2
        assert left() == {ids[1]}
    assert prune() == 1
    with connection.cursor() as cursor:
        cursor.execute("RESET lock_timeout")


def test_a_job_that_an_operator_retries_at_this_moment_is_not_deleted():
    (job_id,) = ended("failed", 20 * DAY)
    with session() as other:
        other.execute(
            "UPDATE django_pgqueue_job SET state = 'ready', finished_at = NULL, attempts = 0 WHERE id = %s",
            [job_id],
        )
        assert prune() == 0
        other.commit()
    assert prune() == 0
    assert row(job_id).state == "ready"


def test_the_walk_goes_past_rows_that_are_kept_for_longer():
    kept = ended("failed", 2 * DAY, 25)
    ended("done", 2 * DAY, 10)
    assert prune(page=10) == 10
    assert left() == set(kept)


def test_one_turn_deletes_at_most_one_page_and_the_next_goes_on_from_there():
    ended("done", 2 * DAY, 25)
    chore = pruner(DAY, DAY, page=10)
    assert [chore.run_once() for _ in range(4)] == [10, 10, 5, 0]
    assert not chore.is_scanning


def test_the_walk_ends_at_the_first_page_of_young_jobs():
    ended("done", 2 * DAY, 5)
    new_jobs(5)  # one of the second page is young
    ended("done", 2 * DAY, 10)  # out of the order of their ids: not reached, they wait for a later walk
    chore = pruner(DAY, DAY, page=10)
    assert chore.run_once() == 5
    assert not chore.is_scanning


# By state and queue


def in_queue(queue: str, state: str, ago: timedelta, count: int = 1, **columns: str) -> set[int]:
    ids = ended(state, ago, count)
    Job.objects.filter(pk__in=ids).update(queue=queue, **columns)
    return set(ids)


def test_each_state_and_each_queue_has_its_own_time_and_those_kept_longer_stop_no_walk():
    options = Options(
        keep_done={"emails": timedelta(hours=1), "audit": None},
        keep_failed=7 * DAY,
        keep_cancelled={"*": timedelta(0), "audit": 30 * DAY},
    )
    hours = timedelta(hours=2)
    kept = in_queue("audit", "done", 400 * DAY, 30) | in_queue("audit", "cancelled", 29 * DAY, 30)
    kept |= in_queue("default", "done", 0.9 * DAY, 30) | in_queue("emails", "failed", 6 * DAY, 30)
    in_queue("emails", "done", hours, 5)
    in_queue("default", "done", 1.1 * DAY, 5)
    in_queue("emails", "cancelled", hours, 5)
    in_queue("audit", "failed", 8 * DAY, 5)
    assert walk(JobPruner(using="default", rules=get_retention_rules(options), page=10)) == 20
    assert left() == kept


def test_a_job_scheduled_for_next_year_stops_no_walk():
    far = new_jobs(10, state="scheduled", run_after=Now() + 365 * DAY)
    Job.objects.update(enqueued_at=Now() - 3 * DAY)
    ended("done", 2 * DAY, 5)
    assert prune(page=10) == 5
    assert left() == set(far)


def test_jobs_that_are_kept_for_long_are_read_once_an_hour_and_what_is_due_sooner_each_time():
    """Report 71: 40,000 that are kept would else stand before it in each walk."""
    long = in_queue("audit", "done", 2 * DAY, 30)
    soon = in_queue("emails", "done", timedelta(minutes=50), 1)
    options = Options(keep_done={"emails": timedelta(hours=1), "audit": None})
    chore = JobPruner(using="default", rules=get_retention_rules(options), page=10)
    assert walk(chore) == 0
    Job.objects.filter(pk__in=soon).update(finished_at=Now() - timedelta(minutes=61))
    with CaptureQueriesContext(connection) as asked:
        assert chore.run_once() == 1
    assert sum("django_pgqueue_job" in query["sql"] for query in asked) == 1
    assert left() == long


def test_the_next_turn_comes_soon_where_jobs_are_kept_for_moments():
    assert pruner(timedelta(0)).get_next_delay() < 5
    assert pruner(DAY).get_next_delay() > 60


def test_what_would_be_deleted_is_counted_by_state_and_queue_and_nothing_changes():
    in_queue("emails", "done", 2 * DAY, 3)
    in_queue("emails", "failed", 15 * DAY, 2)
    in_queue("default", "done", 2 * DAY, 4)
    in_queue("default", "done", DAY / 2, 4)
    new_jobs(3)
    found = count_prunable_jobs(get_retention_rules(Options()), using="default")
    assert found == {("done", "emails"): 3, ("failed", "emails"): 2, ("done", "default"): 4}
    assert len(left()) == 16
    assert prune() == found.total()


def test_two_pruners_at_once_delete_each_job_once():
    ended("done", 2 * DAY, 300)
    kept = ended("done", timedelta(0), 10)
    counts = at_once(lambda: prune(page=20), lambda: prune(page=20))
    # What one has locked the other skips: perhaps a second walk is needed, never a second deletion.
    assert sum(counts) + prune(page=20) == 300
    assert left() == set(kept)


def test_a_pruner_and_workers_at_once_do_not_disturb_each_other():
    ended("done", 2 * DAY, 200)
    new_jobs(100)
    over = threading.Event()

    def work():
        try:
            while batch := claim.claim(worker="A", limit=5):
                for lease in batch:
                    assert consumer.complete(lease) == "accepted"
        finally:
            over.set()

    def keep_pruning():
        deleted = 0
        while not over.is_set():
            deleted += prune(page=20)
        return deleted + prune(page=20)

    assert at_once(work, keep_pruning)[1] == 200
    assert Job.objects.filter(state="done").count() == 100


def test_rows_of_workers_that_were_not_seen_for_a_day_are_deleted():
    for name, hours in (("dead", 25), ("alive", 1)):
        Worker.objects.create(id=name, host="h", pid=1, concurrency=1)
        Worker.objects.filter(pk=name).update(seen_at=Now() - timedelta(hours=hours))
    prune()
    assert [worker.pk for worker in Worker.objects.all()] == ["alive"]


def test_a_lock_on_rows_of_workers_holds_up_no_upkeep():
    """Promoting due jobs is the same thread's."""
    Worker.objects.create(id="dead", host="h", pid=1, concurrency=1)
    Worker.objects.update(seen_at=Now() - 2 * DAY)
    ended("done", 2 * DAY, 3)
    with connection.cursor() as cursor:
        cursor.execute("SET statement_timeout = '5s'")
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_worker FOR UPDATE")
        assert prune() == 3
    with connection.cursor() as cursor:
        cursor.execute("RESET statement_timeout")
    prune()
    assert not Worker.objects.exists()


@pytest.fixture
def lease():
    new_job(max_attempts=3)
    return claim_one("A")


def test_a_rejection_is_kept_for_its_own_time_whatever_became_of_its_job():
    """It answers why a job ran twice: mostly of one that its second worker has done."""
    pruned, kept, deleted = new_jobs(3)
    held = claim.claim(worker="A", limit=3)
    newer = [reclaimed(lease) for lease in held]
    for lease in held:
        consumer.complete(lease)
    consumer.complete(newer[0])
    Job.objects.filter(pk=deleted).delete()
    assert set(Rejection.objects.values_list("job_id", flat=True)) == {pruned, kept, deleted}
    assert pruner(timedelta(0), None).run_once() == 1
    assert Rejection.objects.count() == 3
    Rejection.objects.exclude(job_id=kept).update(created_at=Now() - 15 * DAY)
    assert RecordPruner(records=Rejection, using="default", keep=14 * DAY).run_once() == 2
    assert Rejection.objects.get().job_id == kept


def happened(ago: timedelta, count: int = 1, job_id: int = 1) -> list[int]:
    """Insert events of so long ago."""
    rows = Event.objects.bulk_create(
        [Event(job_id=job_id, generation=1, kind="released", created_at=Now() - ago) for _ in range(count)]
    )
    return [row.pk for row in rows]


def kept_events() -> list[int]:
    return list(Event.objects.order_by("pk").values_list("pk", flat=True))


def prune_events(keep: timedelta | None = 14 * DAY, page: int = 2000) -> int:
    """Walk all the way."""
    chore = RecordPruner(records=Event, using="default", keep=keep, page=page)
    deleted = 0
    while (count := chore.run_once()) or chore.after:
        deleted += count
    return deleted


def test_an_event_is_kept_for_its_time_and_no_longer_whatever_became_of_its_job():
    live, (done,) = new_job(), ended("done", 2 * DAY)
    for job_id in (live, done, 987654321):
        happened(14 * DAY + timedelta(minutes=1), job_id=job_id)
    young = [pk for job_id in (live, done, 987654321) for pk in happened(13 * DAY, job_id=job_id)]
    assert prune() == 1  # the job that is done; its events stay
    assert Event.objects.count() == 6
    assert prune_events() == 3
    assert kept_events() == young


def test_none_keeps_events_for_ever_and_zero_not_at_all():
    happened(3000 * DAY)
    happened(timedelta(0))
    assert prune_events(None) == 0
    assert prune_events(timedelta(0)) == 2


def test_one_turn_deletes_at_most_one_page_of_events_and_the_next_goes_on_from_there():
    old = happened(20 * DAY, 25)
    young = happened(DAY, 30)
    chore = RecordPruner(records=Event, using="default", keep=14 * DAY, page=10)
    assert chore.run_once() == 10
    assert chore.after == old[9]
    assert [chore.run_once() for _ in range(3)] == [10, 5, 0]
    assert chore.after == 0
    assert kept_events() == young


def test_the_walk_ends_at_the_first_page_with_an_event_that_is_kept():
    old = happened(20 * DAY, 5)
    young = happened(DAY, 10)
    behind = happened(20 * DAY, 5)  # out of the order of their ids: they wait for a later walk
    assert prune_events(page=10) == 5
    assert not set(kept_events()) & set(old)
    assert kept_events() == young + behind


def test_an_event_that_somebody_has_locked_is_left_for_a_later_walk():
    ids = happened(20 * DAY, 15)
    with connection.cursor() as cursor:
        cursor.execute("SET lock_timeout = '1s'")
    try:
        with session() as other:
            other.execute("SELECT id FROM django_pgqueue_event WHERE id = %s FOR UPDATE", [ids[3]])
            assert prune_events(page=10) == 14
            assert kept_events() == [ids[3]]
    finally:
        with connection.cursor() as cursor:
            cursor.execute("RESET lock_timeout")
    assert prune_events() == 1


def test_two_at_once_prune_each_event_once():
    happened(20 * DAY, 300)
    young = happened(DAY, 10)
    counts = at_once(lambda: prune_events(page=20), lambda: prune_events(page=20))
    assert sum(counts) + prune_events(page=20) == 300
    assert kept_events() == young


# What the database will not delete


@pytest.fixture
def upload():
    """Make a table of another app that refers to jobs, as Django makes it for a plain ForeignKey."""
    with connection.cursor() as cursor:
        cursor.execute(
            'CREATE TABLE "shop_Up%load" (id serial, job_id bigint REFERENCES django_pgqueue_job'
            " DEFERRABLE INITIALLY DEFERRED)"
        )
    yield insert_uploads
    with connection.cursor() as cursor:
        cursor.execute('DROP TABLE "shop_Up%load"')


def insert_uploads(ids: list[int]) -> None:
    with connection.cursor() as cursor:
        cursor.execute('INSERT INTO "shop_Up%%load" (job_id) SELECT unnest(%s)', [ids])


def test_jobs_to_which_rows_of_another_app_refer_are_spared_and_named_once_and_all_others_go(upload, caplog):
    referred, plain = ended("done", 2 * DAY, 1500), ended("done", 2 * DAY, 30)
    upload(referred)
    chore = pruner(DAY, DAY, page=1000)
    with CaptureQueriesContext(connection) as asked:
        assert chore.run_once() == 30
    assert left() == set(referred) and not set(plain) & left()
    assert len(asked) <= 15  # however many they are
    for _ in range(3):
        ended("done", 2 * DAY, 5)
        with CaptureQueriesContext(connection) as asked:
            assert chore.run_once() == 5
        assert len(asked) <= 10
    assert caplog.text.count('Jobs referenced by "shop_Up%load".job_id cannot be pruned') == 1
    assert "db_constraint=False" in caplog.text


@pytest.fixture
def kept_by_trigger():
    """Let the database refuse to delete whatever has the priority or the generation 7."""
    with connection.cursor() as cursor:
        cursor.execute(
            "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS"
            " $$ BEGIN RAISE 'kept for the auditors' USING ERRCODE = 'HV0ZZ'; END $$;"
            "CREATE TRIGGER refuse BEFORE DELETE ON django_pgqueue_job FOR EACH ROW WHEN (OLD.priority = 7)"
            " EXECUTE FUNCTION refuse();"
            "CREATE TRIGGER refuse BEFORE DELETE ON django_pgqueue_event FOR EACH ROW WHEN (OLD.generation = 7)"
            " EXECUTE FUNCTION refuse()"
        )
    yield
    with connection.cursor() as cursor:
        cursor.execute("DROP FUNCTION refuse CASCADE")


def test_a_job_that_a_trigger_keeps_is_passed_over_and_named_once(kept_by_trigger, caplog):
    ids = ended("done", 2 * DAY, 50)
    kept = {ids[0], ids[20], ids[21]}
    Job.objects.filter(pk__in=kept).update(priority=7)
    chore = pruner(DAY, DAY)
    assert chore.run_once() == 47
    assert left() == kept
    assert chore.run_once() == 0
    for job_id in kept:
        assert caplog.text.count(f"Job {job_id} cannot be pruned: database error (kept for") == 1


def test_thousands_that_a_trigger_keeps_do_not_starve_the_others(kept_by_trigger):
    """A turn looks for a few of them, and goes on behind them."""
    kept = ended("done", 2 * DAY, 500)
    Job.objects.update(priority=7)
    others = ended("done", 2 * DAY, 100)
    chore = pruner(DAY, DAY, page=250)
    turns = 0
    while set(others) & left():
        with CaptureQueriesContext(connection) as asked:
            chore.run_once()
        assert len(asked) < 1000
        turns += 1
    assert turns < 8
    assert left() == set(kept)


def test_an_event_that_a_trigger_keeps_is_passed_over(kept_by_trigger):
    happened(20 * DAY, 30)
    kept = kept_events()[10]
    Event.objects.filter(pk=kept).update(generation=7)
    assert prune_events() == 29
    assert kept_events() == [kept]
