"""Tests for how the workers of a fleet share the polling."""

import threading
import time
from datetime import timedelta
from types import SimpleNamespace

import pytest
from django.db import connection, transaction
from django.db.models.functions import Now
from django.test.utils import CaptureQueriesContext

from django_pgqueue import operations
from django_pgqueue.conf import Options
from django_pgqueue.db.notify import THROTTLE_SECONDS
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.models import Worker
from django_pgqueue.worker.attempt.loader import UnimportableTaskTracker
from django_pgqueue.worker.heartbeat import Heartbeat
from django_pgqueue.worker.leases import LeaseRegistry
from django_pgqueue.worker.loop.claimer import JobClaimer
from django_pgqueue.worker.loop.planning import ClaimAction, ClaimSnapshot, plan_claim
from django_pgqueue.worker.options import WorkerSettings
from django_pgqueue.worker.polling import MAX_PAUSE_SECONDS, LiveWorkerCounts
from tests.integration.processes.tasks import noop
from tests.support.harness import ProcessHarness
from tests.support.jobs import claim_one, new_job, new_jobs
from tests.worker.latency import QUICK_SECONDS, enqueue_noop, measure_pickup_seconds, wait_for_idle_workers

pytestmark = pytest.mark.django_db(transaction=True)

SLOTS = 4


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Freeze the clock that times the pauses. Tests advance `clock.now`."""
    clock = SimpleNamespace(now=1000.0)
    monkeypatch.setattr("django_pgqueue.worker.polling.time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr("django_pgqueue.policies.queues.SLOW_LOOKUP_SECONDS", 60.0)
    return clock


def make_idle_claimer(peers: int = 15, **settings: object) -> JobClaimer:
    """Return the claimer of a worker whose last poll found no jobs."""
    claimer = JobClaimer(
        WorkerSettings(using="default", options=Options(), **settings),
        LeaseRegistry(threading.Event()),
        UnimportableTaskTracker(),
        LiveWorkerCounts(workers=peers + 1, peers=peers),
    )
    assert claim(claimer) == []
    return claimer


def claim(claimer: JobClaimer, notified: str | None = None) -> list[int]:
    """Try to claim jobs, optionally after a notification about a queue, and return their IDs."""
    if notified is not None:
        claimer.handle_new_jobs(notified)
    plan = plan_claim(ClaimSnapshot(slots=SLOTS, free_slots=SLOTS, is_pausing=claimer.pause_seconds > 0))
    claimer.record_plan(plan)
    if plan.action is not ClaimAction.CLAIM:
        return []
    with transaction.atomic():
        return [lease.job_id for lease in claimer.claim(plan)]


def count_statements(claimer: JobClaimer, notified: str | None = None) -> int:
    with CaptureQueriesContext(connection) as queries:
        claim(claimer, notified)
    return sum(query["sql"] not in ("BEGIN", "COMMIT") for query in queries)


@pytest.mark.parametrize("queues", [None, ["default"]])
def test_worker_that_loses_a_race_ignores_notifications_for_less_than_a_second(clock, queues) -> None:
    claimer = make_idle_claimer(queues=queues)
    assert count_statements(claimer, "default") == 1
    job_id = new_job()
    assert [count_statements(claimer, "default") for _ in range(5)] == [0] * 5
    delay = claimer.seconds_until_wakeup
    assert 0 < delay < 1
    clock.now += delay + 0.001
    assert claim(claimer) == [job_id]


def test_worker_takes_the_longest_pause_after_an_empty_poll_but_reacts_to_notifications(clock) -> None:
    claimer = make_idle_claimer()
    assert count_statements(claimer) == 0
    assert claimer.seconds_until_wakeup == pytest.approx(MAX_PAUSE_SECONDS)
    job_id = new_job()
    assert claim(claimer, "default") == [job_id]


def test_winner_polls_again_after_the_throttle_period(clock) -> None:
    claimer = make_idle_claimer()
    first_id = new_job()
    assert claim(claimer, "default") == [first_id]
    unannounced_id = new_job()
    assert count_statements(claimer) == 0
    assert claimer.seconds_until_wakeup == pytest.approx(THROTTLE_SECONDS)
    clock.now += THROTTLE_SECONDS
    assert claim(claimer) == [unannounced_id]


def test_winner_keeps_reacting_to_notifications_about_any_queue(clock) -> None:
    claimer = make_idle_claimer()
    for queue in ("default", "reports", "default"):
        job_id = new_job(queue=queue)
        assert claim(claimer, queue) == [job_id]
        assert claim(claimer, queue) == []


def test_loser_still_reacts_to_notifications_about_other_queues(clock) -> None:
    claimer = make_idle_claimer()
    assert claim(claimer, "default") == []
    job_id = new_job(queue="reports")
    assert claim(claimer, "reports") == [job_id]


def test_notification_about_a_paused_queue_starts_no_race(clock) -> None:
    operations.pause_queue("reports")
    assert count_statements(make_idle_claimer(), "reports") == 0


def test_end_of_pause_wakes_the_worker_only_if_it_has_deferred_a_claim(clock) -> None:
    claimer = make_idle_claimer()
    assert claimer.seconds_until_wakeup is None
    claim(claimer)
    assert claimer.seconds_until_wakeup == claimer.seconds_until_wakeup == pytest.approx(MAX_PAUSE_SECONDS)
    claimer.record_plan(plan_claim(ClaimSnapshot(slots=SLOTS, free_slots=0, is_pausing=True)))
    assert claimer.seconds_until_wakeup is None


def test_worker_without_peers_never_pauses(clock) -> None:
    claimer = make_idle_claimer(peers=0)
    assert claim(claimer, "default") == []
    job_id = new_job()
    assert claim(claimer) == [job_id]


def test_pause_does_not_exceed_the_poll_interval(clock) -> None:
    claimer = make_idle_claimer(interval=timedelta(milliseconds=20))
    job_id = new_job()
    clock.now += 0.021
    assert claim(claimer) == [job_id]


@pytest.mark.parametrize("reason", ["backlog", "released job", "database error"])
def test_pause_ends_early_if_the_worker_has_reason_to_expect_jobs(clock, reason) -> None:
    claimer = make_idle_claimer()
    assert claim(claimer, "default") == []
    new_job()
    lease, job_id = claim_one(), new_job()
    assert claim(claimer) == []
    if reason == "backlog":
        claimer.handle_new_jobs("default", is_backlog=True)
    elif reason == "released job":
        claimer.record_finished_attempts([AttemptOutcome.released(lease)])
    else:
        claimer.record_database_error()
    assert claim(claimer) == [job_id]


@pytest.mark.parametrize(("jobs", "expected"), [(SLOTS - 1, []), (3 * SLOTS, ["default"])])
def test_idle_worker_announces_a_backlog_once_if_it_fills_its_slots(
    clock, monkeypatch, jobs, expected
) -> None:
    announced = []
    monkeypatch.setattr(
        "django_pgqueue.worker.loop.claimer.notify_workers_of_backlog",
        lambda queue, using: announced.append(queue),
    )
    claimer = make_idle_claimer()
    new_jobs(jobs)
    for _ in range(3):
        claim(claimer, "default")
    assert announced == expected


def test_heartbeat_counts_live_workers_and_those_that_serve_the_same_queues() -> None:
    row = {
        "host": "h",
        "pid": 1,
        "queues": ["a", "b"],
        "excluded": [],
        "concurrency": 1,
        "running": 0,
        "prefetched": 0,
        "pool": "threads",
        "version": "1.0",
        **dict.fromkeys(("memory_mb", "child_memory_mb", "max_memory_mb")),
        "draining": False,
    }
    for worker_id, changes in {
        "peer": {"queues": ["b", "a"]},
        "other queues": {"queues": ["a"]},
        "draining": {"draining": True},
        "dead": {"seen_at": Now() - timedelta(minutes=5)},
    }.items():
        Worker.objects.create(id=worker_id, **{**row, **changes})
    fleet = LiveWorkerCounts()
    heartbeat = Heartbeat(
        using="default",
        name="test",
        interval_seconds=1,
        get_jobs=list,
        get_worker_row=lambda: {"id": "own", **row},
        fleet=fleet,
    )
    for _ in range(2):  # The first heartbeat inserts the row, and the second updates it.
        heartbeat._send_heartbeat()
        assert fleet == LiveWorkerCounts(workers=3, peers=1)


@pytest.mark.slow
def test_fleet_starts_both_of_two_jobs_enqueued_10_ms_apart(harness: ProcessHarness) -> None:
    """The jobs are in the same queue, where the second notification is dropped, and then in different queues."""
    # Rows without a process make the two real workers behave as they would in a large fleet.
    Worker.objects.bulk_create(
        Worker(id=f"peer-{number}", host="h", pid=1, queues=["*"], concurrency=1) for number in range(14)
    )
    workers = [
        harness.worker("--interval", "600", "--lease", "120", wait=False, faults="rare-polls")
        for _ in range(2)
    ]
    harness.wait_until_registered(*workers)
    for second_queue in ("default", "reports"):
        wait_for_idle_workers(harness)
        first_id = enqueue_noop()
        time.sleep(0.01)
        second_id = int(noop.using(queue_name=second_queue).enqueue().id)
        for job_id in (first_id, second_id):
            assert measure_pickup_seconds(harness, job_id) < QUICK_SECONDS


@pytest.mark.nightly
def test_worker_with_a_long_poll_interval_still_scans_for_expired_leases(harness: ProcessHarness) -> None:
    harness.worker("--interval", "600", "--lease", "120", "--no-listen")
    # By now, the delay between polls has grown to 20 seconds.
    harness.assert_remains_true(lambda: not harness.states(), 22, "the worker is idle")
    job_id = harness.enqueue("noop", state="running", generation=1, lease_until="2020-01-01")
    harness.wait_state(job_id, "done", seconds=10)
