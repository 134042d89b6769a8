"""Tests for pruning old jobs, events, rejections and worker rows."""

import threading
from datetime import timedelta

import pytest
from django.db import connection
from django.db.models import JSONNull
from django.db.models.functions import Now
from django.test.utils import CaptureQueriesContext

from django_pgqueue.conf import Options
from django_pgqueue.jobs import claim
from django_pgqueue.jobs.claim import ClaimSize
from django_pgqueue.maintenance.prune import JobPruner, count_prunable_jobs, get_retention_rules
from django_pgqueue.maintenance.prune_history import DeadWorkerPruner, HistoryRecordPruner
from django_pgqueue.models import Effect, Event, Failure, Job, Rejection, Worker
from testproject import consumer
from tests.support.concurrency import run_concurrently, session
from tests.support.jobs import claim_one, expire_and_reclaim, new_job, new_jobs, row
from tests.support.pruning import (
    DAY,
    build_job_pruner,
    get_remaining_job_ids,
    insert_finished_jobs,
    prune_until_done,
)

pytestmark = pytest.mark.django_db(transaction=True)


def prune(
    keep_done: timedelta | None = DAY, keep_failed: timedelta | None = 14 * DAY, page: int = 2000
) -> int:
    """Run a full pruning scan and return the number of deleted jobs."""
    return prune_until_done(build_job_pruner(keep_done, keep_failed, page))


@pytest.mark.parametrize(
    ("state", "retention"), [("done", DAY), ("failed", 14 * DAY), ("cancelled", 14 * DAY)]
)
def test_finished_job_is_pruned_after_retention_period(state, retention):
    (recent,) = insert_finished_jobs(state, retention - timedelta(minutes=1))
    (old,) = insert_finished_jobs(state, retention + timedelta(minutes=1))
    assert prune() == 1
    assert get_remaining_job_ids() == {recent}
    assert old not in get_remaining_job_ids()


def test_none_retention_keeps_jobs_forever():
    done, failed = insert_finished_jobs("done", 3000 * DAY), insert_finished_jobs("failed", 3000 * DAY)
    assert prune(keep_done=None, keep_failed=None) == 0
    assert prune(keep_done=None) == 1
    assert get_remaining_job_ids() == set(done)
    failed = insert_finished_jobs("failed", 3000 * DAY)
    assert prune(keep_failed=None) == 1
    assert get_remaining_job_ids() == set(failed)


def test_zero_retention_prunes_finished_jobs_on_next_run():
    new_job()
    consumer.complete(claim_one())
    assert prune(keep_done=timedelta(0)) == 1
    assert get_remaining_job_ids() == set()


def test_running_and_waiting_jobs_are_never_deleted_however_old():
    """This applies even if `finished_at` is left over from an earlier run."""
    ids = [
        new_job(),
        new_job(state="scheduled"),
        new_job(state="running", lease_until=Now() - 400 * DAY, generation=1, attempts=1, worker_ids=["A"]),
    ]
    Job.objects.update(enqueued_at=Now() - 400 * DAY, finished_at=Now() - 400 * DAY)
    assert prune(timedelta(0), timedelta(0)) == 0
    assert get_remaining_job_ids() == set(ids)


def test_pruning_job_deletes_only_its_own_failure_and_side_effect_records():
    jobs = new_jobs(2)
    for old in claim.claim(worker="A", size=ClaimSize(limit=2)):
        Effect.objects.create(job_id=old.job_id, key="mail", generation=1)
        newer = expire_and_reclaim(old)  # leaves a failure
        consumer.complete(old)  # leaves a rejection
        consumer.complete(newer)
    Job.objects.filter(pk=jobs[0]).update(finished_at=Now() - 2 * DAY)
    assert prune() == 1
    for model in (Failure, Effect):
        assert set(model.objects.values_list("job_id", flat=True)) == {jobs[1]}


def test_locked_job_is_pruned_on_later_run():
    ids = insert_finished_jobs("done", 2 * DAY, 3)
    with connection.cursor() as cursor:
        cursor.execute("SET lock_timeout = '1s'")
    with session() as other:
        other.execute("SELECT id FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [ids[1]])
        assert prune() == 2
        assert get_remaining_job_ids() == {ids[1]}
    assert prune() == 1
    with connection.cursor() as cursor:
        cursor.execute("RESET lock_timeout")


def test_concurrently_retried_job_is_not_pruned():
    (job_id,) = insert_finished_jobs("failed", 20 * DAY)
    with session() as other:
        other.execute(
            "UPDATE django_pgqueue_job SET state = 'ready', finished_at = NULL, attempts = 0 WHERE id = %s",
            [job_id],
        )
        assert prune() == 0
        other.commit()
    assert prune() == 0
    assert row(job_id).state == "ready"


def test_retained_jobs_do_not_prevent_pruning_of_later_jobs():
    kept = insert_finished_jobs("failed", 2 * DAY, 25)
    insert_finished_jobs("done", 2 * DAY, 10)
    assert prune(page=10) == 10
    assert get_remaining_job_ids() == set(kept)


def test_each_run_prunes_at_most_one_page_of_jobs():
    insert_finished_jobs("done", 2 * DAY, 25)
    step = build_job_pruner(DAY, DAY, page=10)
    assert [step.run_once() for _ in range(4)] == [10, 10, 5, 0]
    assert not step.is_scanning


def test_pruning_stops_at_first_batch_containing_recent_jobs():
    insert_finished_jobs("done", 2 * DAY, 5)
    new_jobs(5)  # Recent jobs end the scan.
    insert_finished_jobs("done", 2 * DAY, 10)  # Old jobs with higher IDs are left for a later scan.
    step = build_job_pruner(DAY, DAY, page=10)
    assert step.run_once() == 5
    assert not step.is_scanning


# By state and queue


def create_finished_in_queue(
    queue: str, state: str, ago: timedelta, count: int = 1, **columns: str
) -> set[int]:
    ids = insert_finished_jobs(state, ago, count)
    Job.objects.filter(pk__in=ids).update(queue=queue, **columns)
    return set(ids)


def test_retention_applies_per_state_and_queue():
    options = Options(
        keep_done={"emails": timedelta(hours=1), "audit": None},
        keep_failed=7 * DAY,
        keep_cancelled={"*": timedelta(0), "audit": 30 * DAY},
    )
    hours = timedelta(hours=2)
    kept = create_finished_in_queue("audit", "done", 400 * DAY, 30) | create_finished_in_queue(
        "audit", "cancelled", 29 * DAY, 30
    )
    kept |= create_finished_in_queue("default", "done", 0.9 * DAY, 30) | create_finished_in_queue(
        "emails", "failed", 6 * DAY, 30
    )
    create_finished_in_queue("emails", "done", hours, 5)
    create_finished_in_queue("default", "done", 1.1 * DAY, 5)
    create_finished_in_queue("emails", "cancelled", hours, 5)
    create_finished_in_queue("audit", "failed", 8 * DAY, 5)
    assert prune_until_done(JobPruner(using="default", rules=get_retention_rules(options), page=10)) == 20
    assert get_remaining_job_ids() == kept


def test_far_future_scheduled_job_does_not_stop_pruning():
    far = new_jobs(10, state="scheduled", run_after=Now() + 365 * DAY)
    Job.objects.update(enqueued_at=Now() - 3 * DAY)
    insert_finished_jobs("done", 2 * DAY, 5)
    assert prune(page=10) == 5
    assert get_remaining_job_ids() == set(far)


def test_later_pruning_run_does_not_rescan_jobs_with_long_retention():
    """Jobs with long retention are rescanned only hourly, so that they do not slow down every scan."""
    long = create_finished_in_queue("audit", "done", 2 * DAY, 30)
    soon = create_finished_in_queue("emails", "done", timedelta(minutes=50), 1)
    options = Options(keep_done={"emails": timedelta(hours=1), "audit": None})
    step = JobPruner(using="default", rules=get_retention_rules(options), page=10)
    assert prune_until_done(step) == 0
    Job.objects.filter(pk__in=soon).update(finished_at=Now() - timedelta(minutes=61))
    with CaptureQueriesContext(connection) as queries:
        assert step.run_once() == 1
    assert sum("django_pgqueue_job" in query["sql"] for query in queries) == 1
    assert get_remaining_job_ids() == long


def test_pruning_runs_more_often_with_short_retention_period():
    assert build_job_pruner(timedelta(0)).get_seconds_until_next_run() < 5
    assert build_job_pruner(DAY).get_seconds_until_next_run() > 60


def test_count_prunable_jobs_groups_by_state_and_queue_without_deleting():
    create_finished_in_queue("emails", "done", 2 * DAY, 3)
    create_finished_in_queue("emails", "failed", 15 * DAY, 2)
    create_finished_in_queue("default", "done", 2 * DAY, 4)
    create_finished_in_queue("default", "done", DAY / 2, 4)
    new_jobs(3)
    found = count_prunable_jobs(get_retention_rules(Options()), using="default")
    assert found == {("done", "emails"): 3, ("failed", "emails"): 2, ("done", "default"): 4}
    assert len(get_remaining_job_ids()) == 16
    assert prune() == found.total()


def test_concurrent_pruners_delete_each_job_once():
    insert_finished_jobs("done", 2 * DAY, 300)
    kept = insert_finished_jobs("done", timedelta(0), 10)
    counts = run_concurrently(lambda: prune(page=20), lambda: prune(page=20))
    # Each pruner skips the other's locked rows, so another scan may be needed.
    assert sum(counts) + prune(page=20) == 300
    assert get_remaining_job_ids() == set(kept)


@pytest.mark.slow
def test_pruning_does_not_interfere_with_workers():
    insert_finished_jobs("done", 2 * DAY, 200)
    new_jobs(100)
    finished = threading.Event()

    def work():
        try:
            while batch := claim.claim(worker="A", size=ClaimSize(limit=5)):
                for lease in batch:
                    assert consumer.complete(lease) == "accepted"
        finally:
            finished.set()

    def keep_pruning():
        deleted = 0
        while not finished.is_set():
            deleted += prune(page=20)
        return deleted + prune(page=20)

    assert run_concurrently(work, keep_pruning)[1] == 200
    assert Job.objects.filter(state="done").count() == 100


def test_rows_of_workers_that_were_not_seen_for_a_day_are_deleted():
    for name, hours in (("dead", 25), ("alive", 1)):
        Worker.objects.create(id=name, host="h", pid=1, concurrency=1)
        Worker.objects.filter(pk=name).update(seen_at=Now() - timedelta(hours=hours))
    assert DeadWorkerPruner(using="default").run_once() == 1
    assert [worker.pk for worker in Worker.objects.all()] == ["alive"]


def test_locked_worker_rows_do_not_block_pruning():
    """Blocking would also delay the promotion of due jobs, which runs on the same thread."""
    Worker.objects.create(id="dead", host="h", pid=1, concurrency=1)
    Worker.objects.update(seen_at=Now() - 2 * DAY)
    insert_finished_jobs("done", 2 * DAY, 3)
    with connection.cursor() as cursor:
        cursor.execute("SET statement_timeout = '5s'")
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_worker FOR UPDATE")
        assert prune() == 3
        assert DeadWorkerPruner(using="default").run_once() == 0
    with connection.cursor() as cursor:
        cursor.execute("RESET statement_timeout")
    DeadWorkerPruner(using="default").run_once()
    assert not Worker.objects.exists()


@pytest.fixture
def lease():
    new_job(max_attempts=3)
    return claim_one("A")


def test_rejected_write_records_are_pruned_independently_of_their_job():
    """A rejection explains why a job ran twice, which is still useful after the job is pruned."""
    pruned, kept, deleted = new_jobs(3)
    leases = claim.claim(worker="A", size=ClaimSize(limit=3))
    newer = [expire_and_reclaim(lease) for lease in leases]
    for lease in leases:
        consumer.complete(lease)
    consumer.complete(newer[0])
    Job.objects.filter(pk=deleted).delete()
    assert set(Rejection.objects.values_list("job_id", flat=True)) == {pruned, kept, deleted}
    assert build_job_pruner(timedelta(0), None).run_once() == 1
    assert Rejection.objects.count() == 3
    Rejection.objects.exclude(job_id=kept).update(created_at=Now() - 15 * DAY)
    assert HistoryRecordPruner(records=Rejection, using="default", keep=14 * DAY).run_once() == 2
    assert Rejection.objects.get().job_id == kept


def create_events(ago: timedelta, count: int = 1, job_id: int = 1) -> list[int]:
    """Create events of the given age and return their IDs."""
    rows = Event.objects.bulk_create(
        [Event(job_id=job_id, generation=1, kind="released", created_at=Now() - ago) for _ in range(count)]
    )
    return [row.pk for row in rows]


def remaining_event_ids() -> list[int]:
    return list(Event.objects.order_by("pk").values_list("pk", flat=True))


def prune_events(keep: timedelta | None = 14 * DAY, page: int = 2000) -> int:
    """Run a full pruning scan and return the number of deleted events."""
    step = HistoryRecordPruner(records=Event, using="default", keep=keep, page=page)
    deleted = 0
    while (count := step.run_once()) or step.after:
        deleted += count
    return deleted


def test_event_retention_is_independent_of_job():
    unfinished, (done,) = new_job(), insert_finished_jobs("done", 2 * DAY)
    for job_id in (unfinished, done, 987654321):
        create_events(14 * DAY + timedelta(minutes=1), job_id=job_id)
    recent = [pk for job_id in (unfinished, done, 987654321) for pk in create_events(13 * DAY, job_id=job_id)]
    assert prune() == 1  # the job that is done; its events stay
    assert Event.objects.count() == 6
    assert prune_events() == 3
    assert remaining_event_ids() == recent


def test_retry_event_is_kept_until_its_job_has_finished():
    waiting, (done,) = new_job(), insert_finished_jobs("done", DAY)
    kept = create_events(20 * DAY, job_id=waiting)
    create_events(20 * DAY, job_id=done)
    Event.objects.update(kind="retried")
    create_events(15 * DAY, job_id=waiting)
    assert (prune_events(), remaining_event_ids()) == (2, kept)


def test_job_is_not_pruned_while_its_result_is_pending():
    insert_finished_jobs("done", 2 * DAY)
    Job.objects.update(result=JSONNull(), result_pending_until=Now() + DAY)
    assert prune() == 0
    Job.objects.update(result_pending_until=Now())
    assert prune() == 1


def test_events_are_kept_forever_if_retention_is_none():
    create_events(3000 * DAY)
    create_events(timedelta(0))
    assert prune_events(None) == 0
    assert prune_events(timedelta(0)) == 2


def test_each_run_prunes_at_most_one_page_of_events():
    old = create_events(20 * DAY, 25)
    recent = create_events(DAY, 30)
    step = HistoryRecordPruner(records=Event, using="default", keep=14 * DAY, page=10)
    assert step.run_once() == 10
    assert step.after == old[9]
    assert [step.run_once() for _ in range(3)] == [10, 5, 0]
    assert step.after == 0
    assert remaining_event_ids() == recent


def test_pruning_stops_at_first_batch_containing_a_recent_event():
    old = create_events(20 * DAY, 5)
    recent = create_events(DAY, 10)
    behind = create_events(20 * DAY, 5)  # Old events with higher IDs are left for a later scan.
    assert prune_events(page=10) == 5
    assert not set(remaining_event_ids()) & set(old)
    assert remaining_event_ids() == recent + behind


def test_locked_event_is_pruned_on_later_scan():
    ids = create_events(20 * DAY, 15)
    with connection.cursor() as cursor:
        cursor.execute("SET lock_timeout = '1s'")
    try:
        with session() as other:
            other.execute("SELECT id FROM django_pgqueue_event WHERE id = %s FOR UPDATE", [ids[3]])
            assert prune_events(page=10) == 14
            assert remaining_event_ids() == [ids[3]]
    finally:
        with connection.cursor() as cursor:
            cursor.execute("RESET lock_timeout")
    assert prune_events() == 1


def test_concurrent_pruners_delete_each_event_once():
    create_events(20 * DAY, 300)
    recent = create_events(DAY, 10)
    counts = run_concurrently(lambda: prune_events(page=20), lambda: prune_events(page=20))
    assert sum(counts) + prune_events(page=20) == 300
    assert remaining_event_ids() == recent


# Rows that cannot be deleted


@pytest.fixture
def upload():
    """Create a table with a Django-style foreign key to the job table."""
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


@pytest.mark.slow
def test_jobs_referenced_by_foreign_key_are_skipped_and_logged_once(upload, caplog):
    referenced, plain = insert_finished_jobs("done", 2 * DAY, 1500), insert_finished_jobs("done", 2 * DAY, 30)
    upload(referenced)
    step = build_job_pruner(DAY, DAY, page=1000)
    with CaptureQueriesContext(connection) as queries:
        assert step.run_once() == 30
    assert get_remaining_job_ids() == set(referenced) and not set(plain) & get_remaining_job_ids()
    assert len(queries) <= 15  # Independent of the number of referenced jobs.
    for _ in range(3):
        insert_finished_jobs("done", 2 * DAY, 5)
        with CaptureQueriesContext(connection) as queries:
            assert step.run_once() == 5
        assert len(queries) <= 10
    assert caplog.text.count('Jobs referenced by "shop_Up%load".job_id cannot be pruned') == 1
    assert "db_constraint=False" in caplog.text


@pytest.fixture
def delete_blocking_trigger():
    """Add triggers that prevent deleting jobs with priority 7 and events with generation 7."""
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


def test_job_protected_by_trigger_is_skipped_and_logged_once(delete_blocking_trigger, caplog):
    ids = insert_finished_jobs("done", 2 * DAY, 50)
    kept = {ids[0], ids[20], ids[21]}
    Job.objects.filter(pk__in=kept).update(priority=7)
    step = build_job_pruner(DAY, DAY)
    assert step.run_once() == 47
    assert get_remaining_job_ids() == kept
    assert step.run_once() == 0
    for job_id in kept:
        assert caplog.text.count(f"Job {job_id} cannot be pruned: database error (kept for") == 1


@pytest.mark.slow
def test_many_undeletable_jobs_do_not_starve_pruning(delete_blocking_trigger):
    """Each run isolates a limited number of failing rows, then continues after them."""
    kept = insert_finished_jobs("done", 2 * DAY, 500)
    Job.objects.update(priority=7)
    others = insert_finished_jobs("done", 2 * DAY, 100)
    step = build_job_pruner(DAY, DAY, page=250)
    runs = 0
    while set(others) & get_remaining_job_ids():
        with CaptureQueriesContext(connection) as queries:
            step.run_once()
        assert len(queries) < 1000
        runs += 1
    assert runs < 8
    assert get_remaining_job_ids() == set(kept)


def test_event_protected_by_trigger_is_skipped(delete_blocking_trigger):
    create_events(20 * DAY, 30)
    kept = remaining_event_ids()[10]
    Event.objects.filter(pk=kept).update(generation=7)
    assert prune_events() == 29
    assert remaining_event_ids() == [kept]
