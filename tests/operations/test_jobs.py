"""Tests for single-job and bulk operations."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import psycopg
import pytest
from django.db import connection, transaction
from django.db.models import QuerySet, Window
from django.db.models.functions import RowNumber
from django.utils import timezone

import django_pgqueue
from django_pgqueue import chain, operations
from django_pgqueue.constants import MAX_ACTOR, Verdict
from django_pgqueue.jobs import claim, reclaim
from django_pgqueue.jobs.claim import ClaimSize
from django_pgqueue.models import Event, Job, Schedule
from django_pgqueue.operations import selection, transitions
from django_pgqueue.testing import run_jobs
from testproject import consumer
from tests.support.concurrency import session
from tests.support.jobs import claim_one, expire, new_job, new_jobs, row
from tests.testing.tasks import fail_permanently
from tests.worker.batches import succeed

pytestmark = pytest.mark.django_db(transaction=True)

HOUR = timedelta(hours=1)


def test_operations_is_exported_by_package() -> None:
    assert django_pgqueue.operations is operations
    assert "operations" in dir(django_pgqueue)


def test_job_can_be_passed_as_id_string_result_or_instance() -> None:
    result = succeed.enqueue()
    for name in (int(result.id), result.id, result, row(int(result.id))):
        reply = operations.cancel(name, by="anna")
        assert (str(reply), reply.state) in {
            ("cancelled", "cancelled"),
            ("the job has already finished as cancelled", "cancelled"),
        }
    assert Event.objects.get().actor == "anna"


def test_job_read_from_replica_is_updated_in_queue_database() -> None:
    job = row(new_job())
    job._state.db = "replica"
    assert str(operations.cancel(job)) == "cancelled"


def test_retrying_unknown_job_id_reports_that_job_does_not_exist() -> None:
    for name in (987654321, "987654321"):
        reply = operations.retry(name)
        assert (bool(reply), str(reply), reply.state) == (False, "the job no longer exists", "")
    with pytest.raises(TypeError, match="job ID, TaskResult or Job instance, got None"):
        operations.retry(None)  # type: ignore[arg-type]


def test_long_actor_name_is_truncated() -> None:
    operations.cancel(new_job(), by="x" * (MAX_ACTOR + 5))
    assert Event.objects.get().actor == "x" * MAX_ACTOR


def test_reschedule_changes_due_time_of_waiting_job() -> None:
    job_id = new_job()
    assert operations.reschedule(job_id, run_after=HOUR).message == "scheduled"
    assert HOUR - timedelta(minutes=5) < row(job_id).run_after - timezone.now() <= HOUR
    at = datetime(2200, 1, 1, tzinfo=UTC)
    assert operations.reschedule(job_id, at, by="anna").state == "scheduled"
    assert row(job_id).run_after == at
    event = Event.objects.latest("pk")
    assert (event.kind, event.actor, event.note[:13]) == ("rescheduled", "anna", "to 2200-01-01")
    assert operations.reschedule(job_id, datetime(2000, 1, 1, tzinfo=UTC)).message == "ready"
    claim_one()
    assert operations.reschedule(job_id, HOUR).message == "the job is running"


@pytest.mark.parametrize(
    ("time", "error"),
    [
        (-HOUR, ValueError),
        (timedelta(days=10**8), ValueError),
        (datetime.max.replace(tzinfo=UTC) - timedelta(days=1), None),
        ("tomorrow", TypeError),
        (5, TypeError),
    ],
)
def test_reschedule_validates_run_after(time: object, error: type[Exception] | None) -> None:
    job_id = new_job()
    if error is None:
        assert operations.reschedule(job_id, time)  # type: ignore[arg-type]
        return
    with pytest.raises(error, match="run_after must be"):
        operations.reschedule(job_id, time)  # type: ignore[arg-type]


def test_revoking_lease_requeues_job_and_rejects_completion_by_old_worker() -> None:
    job_id = new_job(max_attempts=3)
    lease = claim_one("A")
    reply = operations.revoke_lease(job_id, generation=lease.generation, by="anna")
    assert (bool(reply), reply.message) == (True, "ready")
    job = row(job_id)
    assert (job.state, job.generation, job.attempts, job.lease_until) == ("ready", 1, 1, None)
    event = Event.objects.get()
    assert (event.kind, event.generation, event.actor, event.note) == ("lease_revoked", 1, "anna", "from A")
    assert consumer.complete(lease) == Verdict.NOT_RUNNING
    assert consumer.renew([lease]).lost
    assert claim_one("B").attempt == 2
    assert consumer.complete(lease) == Verdict.SUPERSEDED


def test_revoke_lease_applies_only_to_the_current_claim() -> None:
    job_id = new_job()
    claim_one("A")
    expire(job_id)
    (newer,) = reclaim.reclaim(worker="B")
    reply = operations.revoke_lease(job_id, generation=1)
    assert (bool(reply), reply.message) == (False, "the job has been claimed again")
    assert consumer.complete(newer) == Verdict.ACCEPTED
    assert operations.revoke_lease(job_id, generation=2).message == "the job has already finished as done"


def test_revoking_lease_of_last_attempt_requires_cancelling_the_job_first() -> None:
    """A job with no attempts left cannot be claimed by another worker."""
    job_id = new_job(max_attempts=1)
    claim_one()
    reply = operations.revoke_lease(job_id, generation=1)
    assert (bool(reply), reply.message) == (False, "the job is in its last attempt; cancel it instead")
    assert operations.cancel(job_id).message == "cancellation requested"
    assert operations.revoke_lease(job_id, generation=1).message == "cancelled"
    job = row(job_id)
    assert job.finished_at >= job.cancel_requested_at


def test_move_changes_queue_and_priority_and_records_event() -> None:
    job_id = new_job(priority=1)
    assert operations.move(job_id, queue="receipts", priority=5, by="anna").message == "ready"
    assert operations.move(job_id, priority=-100).changed
    assert operations.move(job_id, queue="receipts").changed
    job = row(job_id)
    assert (job.queue, job.priority, job.state) == ("receipts", -100, "ready")
    events = Event.objects.order_by("pk").values_list("kind", "actor", "note")
    assert list(events) == [
        ("changed", "anna", "queue default -> receipts, priority 1 -> 5"),
        ("changed", "", "priority 5 -> -100"),
        ("changed", "", "no change"),
    ]
    assert claim_one(queues=["receipts"]).job_id == job_id
    assert operations.move(job_id, priority=0).message == "the job is running"


def test_move_preserves_state_limit_and_unique_key() -> None:
    blocked = new_job(state="blocked", limit_key="tenant-42", limit_concurrency=1)
    later = new_job(state="scheduled", run_after=timezone.now() + HOUR, unique_key="k")
    changes = operations.move(Job.objects.all(), queue="receipts", priority=7)
    assert changes.outcomes == {"blocked": 1, "scheduled": 1}
    assert (row(blocked).limit_key, row(later).unique_key) == ("tenant-42", "k")
    assert set(Job.objects.values_list("queue", "priority")) == {("receipts", 7)}


def test_move_notifies_workers(database_url: str) -> None:
    job_id = new_job()
    with psycopg.connect(database_url, autocommit=True) as listener:
        listener.execute("LISTEN django_pgqueue_ready")
        operations.move(job_id, queue="receipts")
        (notification,) = listener.notifies(timeout=60, stop_after=1)
    assert notification.channel == "django_pgqueue_ready"


@pytest.mark.parametrize(
    ("params", "error", "message"),
    [
        ({}, TypeError, "Specify a queue, a priority, or both"),
        ({"priority": 101}, ValueError, "priority must be between -100 and 100, not 101"),
        ({"priority": "5"}, TypeError, "priority must be an integer, not '5'"),
        ({"priority": True}, TypeError, "priority must be an integer, not True"),
        ({"queue": ""}, TypeError, "non-empty str"),
        ({"queue": "*"}, ValueError, "Specify a single queue"),
        ({"queue": "mail*"}, ValueError, "no wildcards"),
    ],
)
def test_move_validates_queue_and_priority(
    params: dict[str, object], error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        operations.move(new_job(), **params)  # type: ignore[arg-type]


def test_move_to_unconfigured_queue_raises(settings: Any) -> None:
    tasks = {alias: {**params, "QUEUES": ["default", "emails"]} for alias, params in settings.TASKS.items()}
    settings.TASKS = tasks
    job_id = new_job()
    with pytest.raises(
        ValueError,
        match="Queue 'emials' is not listed under QUEUES in the TASKS setting. Choices are: default, emails",
    ):
        operations.move(job_id, queue="emials")
    assert operations.move(job_id, queue="emails").changed


def test_cancellation_is_marked_as_forced_only_for_running_jobs() -> None:
    waiting, running = new_job(), new_job(priority=5)
    lease = claim_one()
    assert lease.job_id == running
    operations.cancel(running)
    assert row(running).cancel_forced is None
    operations.cancel(running, force=True)
    operations.cancel(running)
    operations.cancel(waiting, force=True)
    assert (row(running).cancel_forced, row(waiting).cancel_forced) == (True, None)
    assert list(Event.objects.order_by("pk").values_list("note", flat=True)) == [
        "", "by force", "", "cancelled immediately",
    ]  # fmt: skip
    consumer.release(lease)
    operations.retry(running)
    assert row(running).cancel_forced is None


def test_lock_timeout_is_reported_without_breaking_caller_transaction(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("django_pgqueue.operations.batching.LOCK_WAIT", timedelta(milliseconds=50))
    job_id = new_job()
    with session() as other, transaction.atomic():
        other.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [job_id])
        assert operations.cancel(job_id).message == "the job's row is locked; try again"
        with connection.cursor() as cursor:  # The caller's transaction is usable and keeps its lock_timeout.
            cursor.execute("SHOW lock_timeout")
            assert cursor.fetchone() == ("0",)
        assert operations.cancel(new_job()).changed
        with connection.cursor() as cursor:
            cursor.execute("SHOW lock_timeout")
            assert cursor.fetchone() == ("0",)
    assert operations.cancel(job_id).changed


def test_bulk_operation_counts_changed_and_skipped_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transitions, "BATCH_SIZE", 4)
    monkeypatch.setattr(selection, "FETCH_SIZE", 7)
    new_jobs(3, queue="held")
    held = claim.claim(worker="A", size=ClaimSize(limit=3))
    consumer.complete(held[0])
    new_jobs(20)
    new_jobs(2, task="other")
    changes = operations.cancel(Job.objects.exclude(task="other"), by="anna")
    assert (changes.changed, changes.skipped) == (22, {"has already finished as done": 1})
    assert changes.outcomes == {"cancelled": 20, "cancellation requested": 2}
    assert str(changes) == (
        "22 jobs changed (20 cancelled, 2 cancellation requested); 1 skipped: has already finished as done"
    )
    assert Event.objects.filter(actor="anna").count() == 22
    assert Job.objects.ready().count() == 2
    assert str(operations.run_now(Job.objects.none())) == "0 jobs changed; no jobs were selected"


def test_every_operation_accepts_queryset() -> None:
    new_jobs(2, max_attempts=2)
    jobs = Job.objects.all()
    assert operations.reschedule(jobs, run_after=HOUR).outcomes == {"scheduled": 2}
    assert operations.run_now(jobs).outcomes == {"ready": 2}
    assert operations.move(jobs, priority=5).outcomes == {"ready": 2}
    claim.claim(worker="A", size=ClaimSize(limit=2))
    assert operations.revoke_lease(jobs).outcomes == {"ready": 2}
    assert operations.cancel(jobs).outcomes == {"cancelled": 2}
    assert operations.retry(jobs).outcomes == {"ready": 2}
    assert operations.retry(jobs).skipped == {"is ready": 2}
    assert operations.delete(jobs).outcomes == {"deleted": 2}


def test_bulk_operation_evaluates_sliced_queryset_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Cancelled jobs drop out of the queryset, so evaluating the slice again would select other jobs."""
    monkeypatch.setattr(transitions, "BATCH_SIZE", 2)
    ids = new_jobs(6)
    assert operations.cancel(Job.objects.ready().order_by("-pk")[:4]).changed == 4
    assert set(Job.objects.ready().values_list("pk", flat=True)) == set(ids[:2])


@pytest.mark.parametrize(
    ("jobs", "count"),
    [
        (lambda: Job.objects.filter(pk__in=Job.objects.ready().order_by("pk")[:4].values("pk")), 4),
        (lambda: Job.objects.annotate(place=Window(RowNumber(), order_by="pk")).filter(place__lte=4), 4),
        (lambda: Job.objects.filter(pk__in=Job.objects.ready().values("pk")), 9),
        (lambda: Job.objects.reverse(), 9),
    ],
    ids=["slice-inside", "window", "subquery", "reversed"],
)
def test_bulk_operation_selects_its_jobs_before_changing_any(
    jobs: Callable[[], QuerySet[Job]], count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transitions, "BATCH_SIZE", 2)
    monkeypatch.setattr(selection, "FETCH_SIZE", 2)
    ids = new_jobs(9)
    assert operations.cancel(jobs()).changed == count
    assert set(Job.objects.ready().values_list("pk", flat=True)) == set(ids[count:])


@pytest.mark.parametrize(
    ("operation", "options", "columns"),
    [
        (operations.cancel, {}, {}),
        (operations.delete, {}, {}),
        (operations.move, {"priority": 5}, {}),
        (operations.reschedule, {"run_after": HOUR}, {}),
        (operations.retry, {}, {"state": "failed"}),
        (operations.run_now, {}, {"state": "scheduled"}),
        (
            operations.revoke_lease,
            {},
            {"state": "running", "generation": 3, "lease_until": timezone.now()},
        ),
    ],
)
def test_bulk_operation_accepts_list_and_reports_unknown_ids(
    operation: Any, options: Any, columns: Any
) -> None:
    first, second, third, unselected = new_jobs(4, **columns)
    assert operation([], **options).changed == 0
    summary = operation([row(third), str(second), first, first, unselected + 1000, "x"], **options)
    assert (summary.changed, summary.skipped) == (
        3,
        {"no longer exists": 1, "the ID 'x' is invalid: a job ID is a positive 64-bit integer": 1},
    )


def test_bulk_operation_accepts_results_of_bulk_enqueue() -> None:
    results = succeed.enqueue_many([(), ()])
    assert operations.cancel(results).changed == 2
    assert operations.retry(results.ids, using="default").changed == 2


def test_bulk_operation_accepts_job_ids_from_nullable_column_of_another_model() -> None:
    Schedule.objects.create(name="with job", last_job_id=succeed.enqueue().id)
    Schedule.objects.create(name="without job")
    assert operations.cancel(Schedule.objects.values_list("last_job_id", flat=True)).changed == 1


@pytest.mark.parametrize("operation", [operations.cancel, operations.delete])
def test_value_that_is_not_a_job_is_rejected_before_any_change(operation: Any) -> None:
    job_id = new_job(id=1)
    operations.move(job_id, priority=1)  # Creates an event.
    for wrong in (True, 1.0, b"\x01", bytearray([1]), Job.objects, Event.objects.get(), Event.objects.all()):
        with pytest.raises(TypeError, match="Expected a job ID, .* or a queryset of jobs"):
            operation(wrong)
    for items in ([job_id, True], [job_id, None], [[job_id]], Event.objects.values_list("job_id")):
        with pytest.raises(TypeError, match="Expected a job ID, TaskResult or Job instance, got"):
            operation(items)
    assert row(job_id).state == "ready"


@pytest.mark.parametrize("operation", [operations.cancel, operations.delete])
def test_string_is_one_id_and_not_an_iterable_of_digits(operation: Any) -> None:
    for job_id in (1, 2, 12):
        new_job(id=job_id)
    assert operation("12").changed == 1
    assert set(Job.objects.ready().values_list("pk", flat=True)) == {1, 2}


@pytest.mark.parametrize(
    "select",
    [
        pytest.param(lambda job_id: job_id, id="id"),
        pytest.param(lambda job_id: (each for each in [job_id, str(job_id), row(job_id)]), id="generator"),
        pytest.param(lambda job_id: Job.objects.values_list("pk", flat=True)[:1], id="sliced-ids"),
        pytest.param(lambda job_id: Job.objects.values("task", "id"), id="values"),
    ],
)
def test_result_has_the_same_counts_however_the_job_is_given(select: Any) -> None:
    job_id = new_job()
    results = [each(select(job_id)) for each in (operations.retry, operations.cancel, operations.delete)]
    assert {type(result) for result in results} == {operations.OperationResult}
    assert [(bool(result), result.changed, result.outcomes, result.skipped) for result in results] == [
        (False, 0, {}, {"is ready": 1}),
        (True, 1, {"cancelled": 1}, {}),
        (True, 1, {"deleted": 1}, {}),
    ]


def test_result_for_several_jobs_is_false_only_if_none_changed() -> None:
    results = [operations.cancel(jobs) for jobs in ([], [0], [0, new_job()])]
    assert [(bool(result), result.message) for result in results] == [
        (False, "0 jobs changed; no jobs were selected"),
        (False, "0 jobs changed; 1 skipped: no longer exists"),
        (True, "1 job changed (1 cancelled); 1 skipped: no longer exists"),
    ]


def test_all_batches_roll_back_with_the_callers_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transitions, "BATCH_SIZE", 2)
    new_jobs(3)
    with transaction.atomic():
        assert operations.cancel(Job.objects.all()).changed == 3
        transaction.set_rollback(True)
    assert (Job.objects.ready().count(), Event.objects.count()) == (3, 0)


def test_revoke_lease_requires_generation_for_one_job_and_refuses_it_for_several() -> None:
    job_id = new_job(max_attempts=3)
    claim_one()
    for job in (job_id, str(job_id), row(job_id)):
        with pytest.raises(TypeError, match="generation is required for a single job"):
            operations.revoke_lease(job)
    for jobs in ([job_id], Job.objects.all()):
        with pytest.raises(TypeError, match="generation=1 applies to a single job"):
            operations.revoke_lease(jobs, generation=1)
    assert row(job_id).state == "running"


def test_revoking_several_leases_skips_job_that_is_claimed_again(monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = new_jobs(2, max_attempts=3)
    claim.claim(worker="A", size=ClaimSize(limit=2))

    def reclaim_after_reading(*args: Any, **kwargs: Any) -> selection.JobSelection:
        jobs = read_queryset(*args, **kwargs)
        expire(second)
        reclaim.reclaim(worker="B")
        return jobs

    read_queryset = selection.read_queryset
    monkeypatch.setattr(selection, "read_queryset", reclaim_after_reading)
    assert operations.revoke_lease(Job.objects.all()).skipped == {"has been claimed again": 1}
    assert (row(first).state, row(second).state) == ("ready", "running")


def test_revoking_leases_of_instances_skips_job_that_was_claimed_again_since_it_was_read() -> None:
    first, second = new_jobs(2, max_attempts=3)
    claim.claim(worker="A", size=ClaimSize(limit=2))
    jobs = list(Job.objects.all())
    expire(second)
    reclaim.reclaim(worker="B")
    assert operations.revoke_lease(iter(jobs)).skipped == {"has been claimed again": 1}
    assert (row(first).state, row(second).state) == ("ready", "running")


def test_delete_skips_running_locked_and_referenced_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_pgqueue.operations.batching.LOCK_WAIT", timedelta(milliseconds=10))
    ready, running, held = new_job(), new_job(priority=9), new_job()
    claim_one()
    assert str(operations.delete(ready, by="anna")) == "deleted"
    assert str(operations.delete(ready)) == "the job no longer exists"
    assert (
        str(operations.delete(running))
        == "the job is running: cancel it, and delete it after it has finished"
    )
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [held])
        assert str(operations.delete(held)) == "the job's row is locked; try again"
    with connection.cursor() as cursor:
        cursor.execute(
            "CREATE TABLE upload (job_id bigint REFERENCES django_pgqueue_job DEFERRABLE INITIALLY DEFERRED);"
            f"INSERT INTO upload VALUES ({held})"
        )
    try:
        free = new_job()
        changes = operations.delete(Job.objects.filter(pk__in=[held, free]))
        assert (changes.changed, dict(changes.skipped)) == (
            1,
            {"a foreign key protects the job from deletion": 1},
        )
    finally:
        with connection.cursor() as cursor:
            cursor.execute("DROP TABLE upload")


@pytest.mark.parametrize("unique_key", [None, "key"])
@pytest.mark.parametrize("select", [int, str, row, lambda pk: [pk], lambda pk: Job.objects.all()])
def test_retry_repeats_done_job_only_with_include_done(
    select: Callable[[int], Any], unique_key: str | None
) -> None:
    job_id = int(succeed.using(unique_key=unique_key).enqueue().id)
    run_jobs()
    assert operations.retry(select(job_id)).skipped == {"is done; only include_done=True repeats it": 1}
    assert Job.objects.get().state == "done"
    assert operations.retry(select(job_id), include_done=True).outcomes == {"ready": 1}


def test_retrying_workflow_results_does_not_repeat_successful_step() -> None:
    results = chain(succeed.s(), fail_permanently.s(), succeed.s()).enqueue()
    run_jobs(until_idle=True)
    assert operations.retry(results).changed == 2
    assert [row(job_id).state for job_id in results.ids] == ["done", "ready", "blocked"]
