"""Tests for `operations.overview()`."""

from contextlib import closing
from datetime import timedelta
from typing import Any

import pytest
from django.db import connection
from django.db.models.functions import Now

from django_pgqueue import operations
from django_pgqueue.db.connections import atomic_with_statement_timeout, atomic_without_jit
from django_pgqueue.db.sql import fetch_all
from django_pgqueue.models import Failure, Job, JobStats, Rejection, Schedule, Worker
from django_pgqueue.monitoring import workers
from django_pgqueue.monitoring.health import Severity
from django_pgqueue.monitoring.stats import BUCKET_COUNT
from django_pgqueue.monitoring.workers import WorkerHealth, get_dead_worker_timeout
from tests.monitoring.overview import add_job, add_worker, problem_kinds
from tests.support.task_stats import get_histogram_bucket_index

pytestmark = pytest.mark.django_db
SECOND, MINUTE = timedelta(seconds=1), timedelta(minutes=1)


def get_queue_overview(name: str) -> Any:
    (found,) = [queue for queue in operations.overview().queues if queue.name == name]
    return found


def test_empty_queue_has_no_problems() -> None:
    found = operations.overview()
    assert (found.problems, found.workers, found.failures) == ((), (), ())
    assert {queue.health for queue in found.queues} == {"idle"}


def test_age_of_oldest_due_job_does_not_depend_on_priority() -> None:
    add_job(ago=MINUTE / 2, priority=-5)
    add_job(ago=SECOND, priority=9)
    add_job(ago=10 * MINUTE, priority=-5)  # A higher ID but an earlier due time.
    assert MINUTE * 10 <= get_queue_overview("q").status.oldest_due_age < MINUTE * 11


def test_overdue_scheduled_job_counts_toward_oldest_due_age() -> None:
    add_job(ago=2 * MINUTE, state="scheduled")
    add_job(ago=-2 * MINUTE, state="scheduled")
    status = get_queue_overview("q").status
    assert (status.scheduled, status.overdue) == (2, 1)
    assert status.oldest_due_age > MINUTE


def test_absence_of_workers_is_reported_once_for_all_queues() -> None:
    for name in ("a", "b"):
        add_job(queue=name, ago=2 * MINUTE)
    (problem,) = operations.overview().problems
    assert (problem.kind, problem.severity) == ("no_worker", Severity.CRITICAL)
    assert "a, b" in problem.text


@pytest.mark.parametrize(("lease", "timeout"), [(10, 30), (30, 30), (600, 600)])
def test_worker_is_dead_after_the_longest_lease_but_at_least_the_default(
    settings: Any, monkeypatch: pytest.MonkeyPatch, lease: int, timeout: int
) -> None:
    monkeypatch.setattr(
        workers, "get_dead_worker_timeout", get_dead_worker_timeout
    )  # Undo the suite's override.
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": {"LEASE": lease * SECOND}}}
    for seconds, health in ((timeout, WorkerHealth.ALIVE), (timeout + 1, WorkerHealth.DEAD)):
        assert workers.classify_worker_health(unseen_for=seconds * SECOND, draining=False) == health


def test_advice_for_dead_worker_depends_on_whether_it_still_holds_jobs() -> None:
    add_worker()
    add_worker("gone", ago=MINUTE * 9)
    held = {"state": "running", "generation": 2, "attempts": 2, "lease_until": Now() + MINUTE}
    job = add_job(worker_ids=["w", "gone"], **held)
    (problem,) = operations.overview().problems
    assert problem.hint.startswith(
        "check the worker's log and host; its jobs will be reclaimed when their leases expire"
    )
    Job.objects.filter(pk=job.pk).update(worker_ids=["gone", "w"])
    (problem,) = operations.overview().problems
    assert problem.hint.startswith(
        "check the worker's log and host; no running jobs are assigned to this worker"
    )


def test_each_reported_problem_says_what_is_affected_and_what_to_do() -> None:
    add_worker(queues=["emails"])
    add_worker("gone", ago=MINUTE * 9)
    add_job(queue="reports", ago=2 * MINUTE)
    add_job(queue="emails", ago=2 * MINUTE)
    failed = add_job(state="failed")
    Failure.objects.bulk_create(
        Failure(job=failed, generation=1, kind="error", task="t", exception_class="builtins.ValueError")
        for _ in range(10)
    )
    JobStats.objects.create(
        minute=Now(), queue="emails", task="t", claimed=1, rejected=1, wait_histogram=[], run_histogram=[]
    )
    Schedule.objects.create(name="nightly", task="t", rule="0 3 * * *", enabled=False, error="no such task")
    found = operations.overview()
    assert [problem.kind for problem in found.problems] == [
        "unserved",
        "behind",
        "rejections",
        "failures",
        "dead_worker",
        "schedule_error",
    ]
    assert all(problem.hint and problem.subject for problem in found.problems)


@pytest.mark.parametrize(
    ("ages", "uptime", "expected"),
    [([0], 0, 60), ([0, 2], 0, 60), ([0, 20], 20, 12), ([0, 20], 0, 60), ([0, 20], 2, 30), ([0, 600], 0, 60)],
)
def test_throughput_counts_only_the_time_since_the_start(ages: list[int], uptime: int, expected: int) -> None:
    fields = {"host": "h", "pid": 1, "concurrency": 1}
    Worker.objects.create(id="alive", started_at=Now() - uptime * MINUTE, **fields)
    Worker.objects.create(id="dead", started_at=Now() - 60 * MINUTE, seen_at=Now() - 20 * MINUTE, **fields)
    for ago in ages:
        JobStats.objects.create(
            minute=Now() - ago * MINUTE, queue="q", task="t", done=60, wait_histogram=[], run_histogram=[]
        )
    assert get_queue_overview("q").five_minutes.per_minute == pytest.approx(expected, rel=0.2)


def test_throughput_is_reported_for_last_hour_and_last_five_minutes() -> None:
    Worker.objects.create(id="w", host="h", pid=1, concurrency=1, started_at=Now() - 70 * MINUTE)
    waits = [0] * BUCKET_COUNT
    waits[get_histogram_bucket_index(2.0)] = 60
    for ago in (0, 30, 70):
        JobStats.objects.create(
            minute=Now() - ago * MINUTE,
            queue="q",
            task="t",
            claimed=60,
            done=30,
            retried=10,
            wait_histogram=waits,
            run_histogram=[],
        )
    queue = get_queue_overview("q")
    assert (queue.hour.done, queue.five_minutes.done) == (60, 30)
    assert queue.five_minutes.per_minute == 6
    assert queue.hour.failure_rate == 0.25
    assert SECOND < queue.hour.wait_p50 < 2.5 * SECOND


def test_failures_are_grouped_by_task_and_exception() -> None:
    job = add_job(state="failed")
    for kind, name, count in (("error", "A", 3), ("error", "B", 1), ("timeout", "", 2)):
        for number in range(count):
            Failure.objects.create(
                job=job, generation=number, kind=kind, task="t", exception_class=name, message=str(number)
            )
    Failure.objects.create(
        job=job, generation=9, kind="error", task="t", exception_class="A", created_at=Now() - 61 * MINUTE
    )
    groups = operations.overview().failures
    assert [(group.kind, group.exception_class, group.count, group.message) for group in groups] == [
        ("error", "A", 3, "2"),
        ("timeout", "", 2, "1"),
        ("error", "B", 1, "0"),
    ]


def test_failures_are_not_reported_once_the_job_has_succeeded() -> None:
    add_worker()
    job = add_job(state="failed")
    for kind in ("error", "cancelled", "prerequisite"):
        Failure.objects.bulk_create(Failure(job=job, generation=1, kind=kind, task="t") for _ in range(10))
    assert problem_kinds() == ["failures"]
    Job.objects.update(state="done")
    assert problem_kinds() == []


@pytest.mark.parametrize("are_all_paused", [False, True])
def test_queue_list_is_reported_as_truncated_only_if_a_queue_is_omitted(
    monkeypatch: pytest.MonkeyPatch, are_all_paused: bool
) -> None:
    add_worker()
    if are_all_paused:
        operations.pause_queue("*")
    add_job(queue="a")
    count = len(operations.overview().queues)
    monkeypatch.setattr("django_pgqueue.monitoring.overview.MAX_LISTED_QUEUES", count)
    assert problem_kinds() == []
    add_job(queue="b")
    assert problem_kinds() == ["too_many_queues"]
    assert len(operations.overview().queues) == count


def test_failed_job_count_includes_each_currently_failed_job_once() -> None:
    jobs = [add_job(state="failed") for _ in range(2)]
    for job in jobs * 2:
        Failure.objects.create(job=job, generation=1, kind="error", created_at=Now() - 120 * MINUTE)
    assert get_queue_overview("q").status.failed == 2
    operations.retry(jobs[0].pk)
    assert get_queue_overview("q").status.failed == 1


def test_count_of_rejected_completions_excludes_rejected_lease_renewals() -> None:
    JobStats.objects.create(minute=Now(), queue="q", task="t", rejected=2)
    for action, minutes in (("complete", 61), ("complete", 0), ("renew", 0)):
        Rejection.objects.create(
            job_id=1, generation=1, action=action, verdict="superseded", created_at=Now() - minutes * MINUTE
        )
    found = operations.overview()
    assert found.rejected_completions == 1
    assert found.problems[0].text.startswith("Queue q: 2 attempts lost their lease")


@pytest.mark.parametrize("queues, label", [(["*"], "all queues except media"), (["mail", "media"], "mail")])
def test_worker_is_not_shown_as_serving_excluded_queue(
    admin_client: Any, queues: list[str], label: str
) -> None:
    add_worker(queues=queues, excluded=["media"])
    assert operations.overview().workers[0].queues_label == label
    assert f">{label}<" in admin_client.get("/admin/django_pgqueue/worker/").content.decode()


@pytest.mark.parametrize("jit", ["on", "off"])
def test_status_queries_restore_jit_setting_of_enclosing_transaction(jit: str) -> None:
    fetch_all("SELECT set_config('jit', %(jit)s, true)", {"jit": jit}, "default")
    for block in (atomic_without_jit("default"), atomic_with_statement_timeout("default", MINUTE)):
        with block:
            assert fetch_all("SHOW jit", None, "default") == [("off",)]
        assert fetch_all("SHOW jit", None, "default") == [(jit,)]


def test_overview_detects_role_that_cannot_see_all_connections() -> None:
    with connection.cursor() as cursor:
        cursor.execute("CREATE ROLE pgqueue_guest; GRANT ALL ON ALL TABLES IN SCHEMA public TO pgqueue_guest")
        assert operations.overview().snapshot.all_sessions_visible
        cursor.execute("SET LOCAL SESSION AUTHORIZATION pgqueue_guest")
        found = operations.overview().snapshot
        cursor.execute("RESET SESSION AUTHORIZATION")
    assert not found.all_sessions_visible


def test_overview_sees_the_login_roles_transactions_while_it_assumes_another_role() -> None:
    with connection.cursor() as cursor:
        cursor.execute("CREATE ROLE pgqueue_owner; GRANT ALL ON ALL TABLES IN SCHEMA public TO pgqueue_owner")
        with closing(connection.copy()) as other:
            other.cursor().execute("BEGIN; SELECT pg_current_xact_id()")
            cursor.execute("SET LOCAL ROLE pgqueue_owner")
            found = operations.overview().snapshot
        assert fetch_all("SELECT current_user", None, "default") == [("pgqueue_owner",)]
        cursor.execute("RESET ROLE")
    assert (found.holder, found.since is None) == ("session", False)
