"""What a worker does by itself besides running jobs."""

from __future__ import annotations

import threading

import psycopg
import pytest
from django.db import OperationalError
from django.db.models.functions import Now

from django_pgqueue.maintenance.promote import JobPromoter
from django_pgqueue.models import Event
from django_pgqueue.worker import maintenance
from django_pgqueue.worker.maintenance import MaintenanceRunner, StepTimer
from tests.support.rows import DAY, ended, left
from tests.support.stage import Stage
from tests.support.tools import InThread

pytestmark = pytest.mark.django_db(transaction=True)


def test_a_worker_prunes_by_itself(settings):
    ended("done", 2 * DAY, 3)
    for age in (15, 13):  # of the 14 days
        Event.objects.create(job_id=age, generation=1, kind="snoozed", created_at=Now() - age * DAY)
    from django_pgqueue.conf import Options
    from django_pgqueue.worker.main import Worker as RunningWorker
    from django_pgqueue.worker.options import WorkerSettings
    from testproject.lab.waiting import until
    from tests.support.tools import PATIENCE

    worker = RunningWorker(WorkerSettings(using="default", options=Options(), concurrency=1, listen=False))
    running = InThread(worker.run)
    try:
        until(lambda: not left() and Event.objects.count() == 1, "the worker has pruned", within=PATIENCE)
    finally:
        worker.stop()
    assert running.result() == 0
    assert Event.objects.get().job_id == 13


def test_a_due_job_that_somebody_has_locked_does_not_keep_upkeep_busy(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    turns: list[int] = []
    run_once = JobPromoter.run_once

    def counted(chore: JobPromoter) -> int:
        turns.append(run_once(chore))
        return turns[-1]

    monkeypatch.setattr(JobPromoter, "run_once", counted)
    job = stage.enqueue("noop", state="scheduled")
    chore = JobPromoter(using="default")
    turn = StepTimer(step=chore, every_seconds=60, get_next_delay=chore.get_next_delay)
    upkeep = MaintenanceRunner(using="default", name="pgqueue test maintenance", timers=[turn])
    with stage.connect() as somebody, somebody.transaction():
        somebody.execute("SELECT FROM django_pgqueue_job FOR UPDATE")
        running = InThread(upkeep.run)
        threading.Event().wait(1.5)
        assert 2 <= len(turns) < 20
    stage.wait_state(job, "ready", seconds=5)
    upkeep.stop()
    running.result()


@pytest.mark.parametrize(
    "becomes, turns",
    [
        ([0, 0], 1),
        ([psycopg.errors.LockNotAvailable(), psycopg.errors.LockNotAvailable(), 1, 0, 0], 4),
        ([psycopg.errors.AdminShutdown(), 0], 1),
    ],
    ids=["done", "locked", "outage"],
)
def test_what_is_due_at_the_end_waits_for_a_lock_and_not_for_a_server(
    becomes: list[int | psycopg.Error], turns: int
) -> None:
    class Chore:
        had = 0

        def run_once(self) -> int:
            result = becomes[self.had]
            self.had += 1
            if isinstance(result, int):
                return result
            raise OperationalError from result

    chore = Chore()
    turn = StepTimer(step=chore, every_seconds=60, run_at_shutdown=True)
    upkeep = MaintenanceRunner(using="default", name="pgqueue test maintenance", timers=[turn])
    upkeep.stop()
    InThread(upkeep.run).result()
    assert chore.had == turns


def test_a_lock_that_stays_holds_up_the_end_for_a_moment_only(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "FINAL_RUN_TIMEOUT_SECONDS", 0.3)

    class Locked:
        def run_once(self) -> int:
            raise OperationalError from psycopg.errors.LockNotAvailable()

    turn = StepTimer(step=Locked(), every_seconds=60, run_at_shutdown=True)
    upkeep = MaintenanceRunner(using="default", name="pgqueue test maintenance", timers=[turn])
    upkeep.stop()
    InThread(upkeep.run).result()
    assert turn.is_locked
