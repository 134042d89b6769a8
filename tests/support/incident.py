"""Sample data that simulates a production incident, for admin tests and screenshots.

The `reports` queue has no worker, and `emails` has a backlog. One `imports` worker has died, and the other
has no free slot to reclaim its jobs. In the last hour, 70 jobs failed with the same error and three with
other errors. One job ran twice.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from django.db import connection

from django_pgqueue.models import (
    Event,
    Failure,
    Job,
    JobStats,
    LimitState,
    Prerequisite,
    Queue,
    Rejection,
    Schedule,
    Worker,
)
from django_pgqueue.monitoring.stats import BUCKET_COUNT
from tests.support.task_stats import get_histogram_bucket_index

ALIVE, DRAINING, DEAD = "web-1:4021:9f3c", "web-2:3977:51d0", "night-3:1180:c2ee"
FULL = "night-2:1174:07ab"
UNSERVED, BEHIND, STUCK = "reports", "emails", "imports"
SYNC = "shop.tasks.sync_stock"
SAME_FAILURES = 70
ARGUMENTS = {"args": [4711], "kwargs": {"notify": True}}
TRACEBACK = """Traceback (most recent call last):
  File "/srv/shop/tasks.py", line 41, in sync_stock
    stock = warehouse.levels(product_id)
  File "/srv/shop/warehouse.py", line 18, in levels
    raise ConnectionRefusedError(111, "Connection refused")
ConnectionRefusedError: [Errno 111] Connection refused
"""
LOG = """09:30:01Z INFO shop.tasks: Reading the stock levels of product 17
09:30:02Z WARNING shop.warehouse: The primary server did not answer; trying the standby"""


def seconds(number: float) -> timedelta:
    return timedelta(seconds=number)


def minutes(number: float) -> timedelta:
    return timedelta(minutes=number)


@dataclass(frozen=True, slots=True, kw_only=True)
class Incident:
    """The time of the simulated incident and the IDs of its notable jobs."""

    at: datetime  # by the database's clock
    ran_twice: int  # the job whose stale completion was rejected
    one_of_the_failed: int
    scheduled: int


def create_incident() -> Incident:
    """Insert the sample data, with timestamps relative to the database clock."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT statement_timestamp()")
        (at,) = cursor.fetchone()
    _create_workers(at)
    twice = _create_reclaimed_job(at)
    failed = _create_failed_jobs(at)
    Job.objects.bulk_create(
        [
            *_build_ready_jobs(at),
            *_build_expired_lease_jobs(at),
            *_build_running_jobs(at),
            *_build_done_jobs(at),
        ]
    )
    (scheduled,) = Job.objects.bulk_create(
        [Job(task="shop.tasks.remind", state="scheduled", run_after=at + minutes(50), payload=ARGUMENTS)]
    )
    _create_operator_changes(at)
    _create_workflow(at)
    _create_stats(at)
    return Incident(at=at, ran_twice=twice, one_of_the_failed=failed, scheduled=scheduled.pk)


def _create_workers(at: datetime) -> None:
    for name, queues, running, seen in (
        (ALIVE, [BEHIND, "default"], 4, at - seconds(2)),
        (DRAINING, [BEHIND, "default"], 1, at - seconds(3)),
        (FULL, [STUCK], 4, at - seconds(1)),
        (DEAD, [STUCK, BEHIND], 3, at - minutes(25)),
    ):
        host, pid, _random = name.split(":")
        Worker.objects.create(
            id=name, host=host, pid=int(pid), queues=queues, concurrency=4, running=running,
            started_at=at - minutes(700), seen_at=seen, draining=name == DRAINING,
            prefetched=6 if name == ALIVE else 0, pool="processes" if name == FULL else "threads", version="0.1.0",
            memory_mb=930 if name == FULL else 142, child_memory_mb=468 if name == FULL else None,
            max_memory_mb=None if name == DRAINING else 500,
        )  # fmt: skip


def _build_claimed_job(at: datetime, lease_until: datetime | None, worker: str, **overrides: Any) -> Job:
    enqueued = at - seconds(4)
    defaults = {
        "state": "running",
        "payload": ARGUMENTS,
        "enqueued_at": enqueued,
        "run_after": enqueued,
        "started_at": at,
        "last_attempted_at": at,
        "generation": 1,
        "attempts": 1,
        "worker_ids": [worker],
    }
    return Job(lease_until=lease_until, **{**defaults, **overrides})


def _build_finished_job(at: datetime, duration: timedelta, **overrides: Any) -> Job:
    return _build_claimed_job(at - duration, None, ALIVE, **{"state": "done", "finished_at": at, **overrides})


def _build_ready_jobs(at: datetime) -> Iterator[Job]:
    """Yield 40 jobs for the queue without a worker and 300 for the queue with a backlog."""
    for task, queue, count, oldest in (
        ("shop.tasks.monthly_report", UNSERVED, 40, minutes(170)),
        ("shop.tasks.send_receipt", BEHIND, 300, minutes(18)),
    ):
        for number in range(count):
            since = at - oldest * (1 - number / count)
            yield Job(task=task, queue=queue, enqueued_at=since, run_after=since, payload=ARGUMENTS)


def _build_expired_lease_jobs(at: datetime) -> Iterator[Job]:
    for number in range(3):
        claimed = at - minutes(27 + number)
        yield _build_claimed_job(
            claimed, at - minutes(24.5), DEAD, task="shop.tasks.import_catalogue", queue=STUCK
        )


def _build_running_jobs(at: datetime) -> Iterator[Job]:
    for number in range(4):
        yield _build_claimed_job(
            at - minutes(70 + number), at + minutes(5), FULL, task="shop.tasks.import_catalogue", queue=STUCK
        )
    for number in range(5):
        worker = DRAINING if number == 4 else ALIVE
        yield _build_claimed_job(
            at - seconds(2 + number), at + minutes(5), worker, task="shop.tasks.send_receipt", queue=BEHIND
        )


def _build_done_jobs(at: datetime) -> Iterator[Job]:
    for number in range(120):
        yield _build_finished_job(
            at - seconds(29 * number + 5), seconds(2.4), task="shop.tasks.send_receipt", queue=BEHIND
        )


def _create_reclaimed_job(at: datetime) -> int:
    """Create a job that was reclaimed after its lease expired, and the first worker's rejected completion."""
    expired = second = at - minutes(40)
    first, late = expired - seconds(30), second + seconds(4)
    job = _build_finished_job(second + seconds(3), seconds(3), task="shop.tasks.charge_card", queue=BEHIND)
    job.generation, job.attempts, job.worker_ids = 2, 2, [DEAD, ALIVE]
    job.enqueued_at = job.run_after = first - seconds(6)
    job.started_at, job.result = first, {"charge": "ch_2048"}
    job.save(force_insert=True)
    Failure.objects.create(
        job=job, generation=1, task=job.task, kind="lease_expired", worker=DEAD, claimed_at=first, created_at=second,
        lease_expired_at=expired, message="The lease expired; the job was claimed again.",
    )  # fmt: skip
    Rejection.objects.create(
        job_id=job.pk, generation=1, current_generation=2, action="complete", verdict="superseded", worker=DEAD,
        claimed_at=first, seen_claimed_at=second, seen_state="done", created_at=late, late_by=late - second,
    )  # fmt: skip
    return job.pk


def _create_failed_jobs(at: datetime) -> int:
    """Create 70 jobs that failed with the same error and three others. Return the first job's ID."""
    reasons = [
        *[(SYNC, "ConnectionRefusedError", "[Errno 111] Connection refused")] * SAME_FAILURES,
        ("shop.tasks.resize_image", "OSError", "cannot identify image file"),
        ("shop.tasks.send_receipt", "smtplib.SMTPDataError", "(554, b'Transaction failed')"),
        ("shop.tasks.remind", "KeyError", "'email'"),
    ]
    jobs = [
        _build_finished_job(
            at - seconds(40 * number + 20),
            seconds(1),
            task=task,
            queue="default",
            state="failed",
            max_attempts=1,
        )
        for number, (task, _name, _message) in enumerate(reasons)
    ]
    Job.objects.bulk_create(jobs)
    Failure.objects.bulk_create(
        Failure(
            job=job, generation=1, task=job.task, kind="error", worker=ALIVE, claimed_at=job.last_attempted_at,
            created_at=job.finished_at, exception_class=name, message=message,
            traceback=TRACEBACK if job.task == SYNC else "", log=LOG if job.task == SYNC else "",
        )
        for job, (_task, name, message) in zip(jobs, reasons, strict=True)
    )  # fmt: skip
    return jobs[0].pk


def _get_failure_age(number: int) -> timedelta:
    """Return the age of the failure with this index, where 0 is the newest."""
    return seconds(40 * number + 20)


def _create_operator_changes(at: datetime) -> None:
    """Create a paused queue, a limit override, a schedule and a manually retried job."""
    Queue.objects.create(name="newsletter", paused_at=at - minutes(90), paused_by="ada")
    key = "shop.tasks.export tenant-7"
    LimitState.objects.create(
        key=key, concurrency=2, concurrency_override=1, set_by="ada", set_at=at - minutes(80)
    )
    Schedule.objects.create(
        name="nightly summary", task="testproject.shop.tasks.summarize_orders", rule="0 3 * * *",
        next_run_at=at + minutes(200), last_run_at=at - minutes(1240),
    )  # fmt: skip
    job = _build_finished_job(
        at - minutes(50), seconds(2), task="shop.tasks.export", limit_key=key, generation=2
    )
    job.save(force_insert=True)
    Event.objects.create(
        job_id=job.pk, generation=1, kind="retried", actor="ada", created_at=at - minutes(51)
    )


def _create_workflow(at: datetime) -> None:
    """Create a job and a blocked job that depends on it."""
    first = Job.objects.create(
        task="shop.tasks.collect", queue=UNSERVED, enqueued_at=at - minutes(60), has_dependents=True
    )
    last = Job.objects.create(
        task="shop.tasks.publish", queue=UNSERVED, state="blocked", awaits_prerequisites=True
    )
    Prerequisite.objects.create(job_id=last.pk, depends_on_id=first.pk, position=0)


def _create_stats(at: datetime) -> None:
    """Create a day of job statistics: every minute for the last hour, and every ten minutes before that."""
    current_minute = at.replace(second=0, microsecond=0)
    ages = [*range(61), *range(70, 1440, 10)]
    JobStats.objects.bulk_create(each for age in ages for each in _build_minute_stats(current_minute, age))


def _build_minute_stats(current_minute: datetime, age: int) -> Iterator[JobStats]:
    same = sum(_get_failure_age(number) // minutes(1) == age for number in range(SAME_FAILURES))
    waited, scale = max(1.0, (18 - age) * 60.0), 1 if age <= 60 else 10
    for queue, task, claimed, failed, waits, duration in (
        (BEHIND, "shop.tasks.send_receipt", (30 + age % 7) * scale, 0, waited, 2.4),
        ("default", SYNC, 2 * scale, same, 0.2, 0.6),
    ):
        yield JobStats(
            minute=current_minute - minutes(age),
            queue=queue,
            task=task,
            claimed=claimed,
            done=claimed - failed,
            failed=failed,
            wait_seconds=waits * claimed,
            run_seconds=duration * claimed,
            wait_max=waits,
            run_max=duration,
            wait_histogram=_build_single_bucket_histogram(get_histogram_bucket_index(waits), claimed),
            run_histogram=_build_single_bucket_histogram(get_histogram_bucket_index(duration), claimed),
            rejected=int(queue == BEHIND and age == 40),
        )


def _build_single_bucket_histogram(number: int, count: int) -> list[int]:
    return [count * (each == number) for each in range(BUCKET_COUNT)]
