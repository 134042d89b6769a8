"""Recovery after a worker receives SIGKILL while it runs a job."""

import time

import pytest

from django_pgqueue.compat import task_backends
from tests.integration.processes import tasks
from tests.support.stage import LEASE, ProcessHarness, Worker, is_alive

pytestmark = pytest.mark.compat

RECOVERED_WITHIN = LEASE + 5


def start_and_kill(stage: ProcessHarness, job: int, *flags: str, name: str | None = None) -> Worker:
    """Return a worker that was killed in the middle of the job."""
    worker = stage.worker(*flags, name=name, wait=False)
    stage.wait_note("started", job)
    worker.kill()
    return worker


@pytest.mark.slow
def test_job_is_reclaimed_after_killed_worker_row_is_deleted(stage: ProcessHarness) -> None:
    job = stage.enqueue("hold_first", "never")
    killed = stage.worker(wait=False)
    stage.wait_note("started", job)
    second = stage.worker()

    killed.kill()
    killed_at = time.monotonic()
    stage.sql("DELETE FROM django_pgqueue_worker")
    restarted = stage.wait_note("started", job, count=2)

    assert restarted["at"] - killed_at < RECOVERED_WITHIN
    assert stage.wait_state(job, "done")["worker_ids"] == [killed.id, second.id]
    assert stage.brief(job) == ("done", 2, 2)
    assert stage.failures(job) == [(1, "lease_expired", "")]
    assert not is_alive(killed.pid)


@pytest.mark.slow
def test_restart_with_same_worker_id_does_not_renew_orphaned_lease(stage: ProcessHarness) -> None:
    job = stage.enqueue("hold_first", "never")
    killed = start_and_kill(stage, job, name="same")
    replacement = stage.worker(name="same")

    assert stage.wait_state(job, "done", RECOVERED_WITHIN)["worker_ids"] == [killed.id, replacement.id]
    assert killed.id != replacement.id
    assert killed.id.startswith("same-") and replacement.id.startswith("same-")


@pytest.mark.slow
def test_orphaned_jobs_do_not_occupy_slots_of_new_worker(stage: ProcessHarness) -> None:
    orphans = [stage.enqueue("hold_first", "never") for _ in range(2)]
    killed = stage.worker("--concurrency", "2", wait=False)
    for job in orphans:
        stage.wait_note("started", job)
    killed.kill()
    fresh = stage.enqueue("noop")

    stage.worker("--concurrency", "2")

    stage.wait_state(fresh, "done", seconds=LEASE)  # The orphaned jobs do not delay it.
    for job in orphans:
        stage.wait_state(job, "done", RECOVERED_WITHIN)
        assert stage.brief(job) == ("done", 2, 2)
    assert stage.count("django_pgqueue_job", "state = 'running'") == 0


@pytest.mark.slow
def test_job_is_recovered_after_reclaiming_worker_dies(stage: ProcessHarness) -> None:
    job = stage.enqueue("hold_first", "never")
    start_and_kill(stage, job)
    stage.wait(lambda: stage.count("django_pgqueue_job", "lease_until < now()") == 1, "the lease has expired")
    code = """
import threading
from django.db import transaction
from django_pgqueue.jobs.claim import reclaim
with transaction.atomic():
    print(len(reclaim(worker="dies")), flush=True)
    threading.Event().wait(60)
"""
    with stage.child("shell", "-v0", "-c", code) as recovering:
        assert recovering.stdout and recovering.stdout.readline() == b"1\n"

    stage.worker()
    stage.wait_state(job, "done", RECOVERED_WITHIN)
    assert stage.brief(job) == ("done", 2, 2)


@pytest.mark.parametrize("attempts", [1, pytest.param(3, marks=pytest.mark.nightly)])
def test_job_that_kills_worker_fails_after_last_attempt(stage: ProcessHarness, attempts: int) -> None:
    unique = tasks.kill_own_process.using(unique_key="one", max_attempts=attempts)
    job = int(unique.enqueue().id)
    other = stage.enqueue("mark", priority=-1)

    for number in range(1, attempts + 1):
        worker = stage.worker("--concurrency", "1", wait=False)
        assert worker.wait() == -9
        assert len(stage.notes("started", job)) == number
        assert unique.enqueue().id == str(job)  # the key is held until the job has ended
    stage.worker("--concurrency", "1", "--queue-name", "default")

    stage.wait_state(other, "done")
    stage.wait_state(job, "failed", RECOVERED_WITHIN)
    assert stage.brief(job) == ("failed", attempts, attempts)
    assert stage.failures(job) == [(number, "lease_expired", "") for number in range(1, attempts + 1)]
    signal = stage.wait_note("job_failed", job)
    assert (signal["facts"]["generation"], signal["facts"]["kind"]) == (attempts, "lease_expired")
    result = task_backends["default"].get_result(str(job))
    assert result.status == "FAILED"
    assert len(result.errors) == attempts
    assert unique.using(queue_name="reports").enqueue().id != str(job)  # the key is free
    assert len(stage.notes("started", job)) == attempts
    assert len(stage.notes("job_failed", job)) == 1


def test_orphaned_job_keeps_unique_key_until_done(stage: ProcessHarness) -> None:
    unique = tasks.hold_first.using(unique_key="one")
    job = int(unique.enqueue("never").id)
    start_and_kill(stage, job)

    assert unique.enqueue("never").id == str(job)
    stage.worker("--queue-name", "default")
    stage.wait_state(job, "done", RECOVERED_WITHIN)
    assert unique.using(queue_name="reports").enqueue("never").id != str(job)
