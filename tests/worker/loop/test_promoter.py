"""When the worker loop checks for due and answered jobs. The clock is simulated."""

from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from django.db.models.functions import Now

from django_pgqueue.conf import Options
from django_pgqueue.jobs.outcomes import AttemptOutcome, OutcomeSaveResult
from django_pgqueue.maintenance import promote
from django_pgqueue.models import Job, LimitState
from django_pgqueue.worker.loop import idle_exit
from django_pgqueue.worker.loop import promoter as module
from django_pgqueue.worker.options import WorkerSettings
from django_pgqueue.worker.polling import LiveWorkerCounts
from tests.support.concurrency import session
from tests.support.jobs import claim_one, new_job, row
from tests.worker.batches import run_worker, succeed

pytestmark = pytest.mark.django_db(transaction=True)


class Simulation:
    """Runs a promoter once in each millisecond, and records the milliseconds at which it checks."""

    def __init__(self, monkeypatch, *, workers=1, listens=True):
        self.now, self.checks, self.limits = 0, [], Mock()
        promote = module.promote_and_look_ahead

        def check(**kwargs):
            self.checks.append(self.now)
            return promote(**kwargs)

        monkeypatch.setattr(module, "promote_and_look_ahead", check)
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: 100 + self.now / 1000))
        settings = WorkerSettings(using="default", options=Options())
        self.promoter = module.JobPromoter(settings, LiveWorkerCounts(workers), self.limits)
        self.promoter.may_rest = listens
        self.run(100)
        self.checks.clear()

    def run(self, milliseconds, notify_every=None):
        jobs = []
        for step in range(milliseconds):
            if notify_every and step % notify_every == 0:
                self.promoter.request_check()
            jobs += self.promoter.prepare_batch([])
            self.now += 1
        return jobs


def test_notification_is_checked_at_once_and_again_after_the_throttle(monkeypatch):
    simulation = Simulation(monkeypatch)
    job_id = new_job(state="scheduled", priority=3)
    new_job(state="scheduled", limit_key="key")
    assert simulation.run(1000, notify_every=1000) == [("default", (-3, job_id))]
    assert simulation.checks == pytest.approx([100, 150], abs=1)
    assert list(simulation.limits.request_unblock_check.call_args_list[1].args[0]) == ["key"]


@pytest.mark.parametrize("every", [1, 30, 51, 75])
def test_flood_causes_about_twenty_checks_a_second_and_the_last_covers_the_throttle(monkeypatch, every):
    simulation = Simulation(monkeypatch)
    simulation.run(1000, notify_every=every)
    assert len(simulation.checks) <= 21
    simulation.run(200)
    assert 50 <= simulation.checks[-1] - (100 + 999 // every * every) <= 102


def test_own_retry_is_checked_when_it_is_due(monkeypatch):
    simulation = Simulation(monkeypatch)
    new_job()
    outcome = AttemptOutcome.snoozed(claim_one(), timedelta(milliseconds=10))
    simulation.promoter.record_saved_outcomes([OutcomeSaveResult(outcome)])
    simulation.run(100)
    assert simulation.checks == pytest.approx([110], abs=1)


def test_next_check_is_when_the_next_job_is_due(monkeypatch):
    simulation = Simulation(monkeypatch)
    new_job(state="scheduled", run_after=Now() + timedelta(seconds=3))
    simulation.promoter.promote()
    assert 1 < simulation.promoter.seconds_until_wakeup <= 3


@pytest.mark.parametrize(
    ("workers", "listens", "seconds"), [(1, False, 1), (3, False, 3), (1000, False, 5), (1, True, 5)]
)
def test_polls_are_spread_over_the_fleet_and_rest_while_the_worker_listens(
    monkeypatch, workers, listens, seconds
):
    promoter = Simulation(monkeypatch, workers=workers, listens=listens).promoter
    promoter.promote()
    assert 0.79 * seconds <= promoter.seconds_until_wakeup <= seconds


@pytest.mark.parametrize("lock", ["SELECT FROM django_pgqueue_job FOR UPDATE", "LOCK django_pgqueue_answer"])
def test_lock_causes_neither_an_error_nor_a_busy_loop(monkeypatch, lock):
    simulation = Simulation(monkeypatch)
    job_id = new_job(state="scheduled")
    with session() as other, other.transaction():
        other.execute(lock)
        assert simulation.run(1500, notify_every=1500) == []
        assert 2 <= len(simulation.checks) < 15
    simulation.run(260)
    assert row(job_id).state == "ready"


def test_short_interval_also_shortens_the_rest():
    settings = WorkerSettings(using="default", options=Options(), interval=timedelta(seconds=0.1))
    promoter = module.JobPromoter(settings, LiveWorkerCounts(), Mock())
    promoter.may_rest = True
    promoter.promote()
    assert promoter.seconds_until_wakeup <= 0.5


def test_statement_timeout_does_not_keep_the_loop_from_claiming(monkeypatch, caplog):
    simulation = Simulation(monkeypatch)
    monkeypatch.setattr(promote, "PROMOTE", "SELECT pg_sleep(60), %(limit)s")
    monkeypatch.setattr(promote, "HURRY", "SELECT set_config('statement_timeout', '10', true)")
    assert simulation.run(200, notify_every=10) == []
    assert len(simulation.checks) == 1
    assert "Could not make scheduled jobs ready" in caplog.text


def test_batch_worker_promotes_all_due_jobs_although_the_first_become_blocked(monkeypatch):
    monkeypatch.setattr(promote, "BATCH_SIZE", 1)
    monkeypatch.setattr(idle_exit, "LOCKED_JOBS_WAIT_SECONDS", 0)
    LimitState.objects.create(key="full", concurrency=1, concurrency_override=0)
    for _ in range(4):
        new_job(state="scheduled", limit_key="full", limit_concurrency=1)
    result = succeed.enqueue()
    Job.objects.filter(pk=result.id).update(state="scheduled", run_after=Now())
    run_worker("--pool", "threads")
    assert row(int(result.id)).state == "done"
