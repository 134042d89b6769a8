"""Recovery after a worker receives SIGKILL while it runs a job."""

import time

import pytest
from django.tasks import task_backends

from tests.integration.processes import tasks
from tests.support.harness import LEASE, ProcessHarness, Worker, is_alive

pytestmark = pytest.mark.compat

RECOVERED_WITHIN = LEASE + 5


def start_and_kill(harness: ProcessHarness, job: int, *flags: str, name: str | None = None) -> Worker:
    """Return a worker that was killed in the middle of the job."""
    worker = harness.worker(*flags, name=name, wait=False)
    harness.wait_note("started", job)
    worker.kill()
    return worker


@pytest.mark.slow
def test_job_is_reclaimed_after_killed_worker_row_is_deleted(harness: ProcessHarness) -> None:
    job = harness.enqueue("hold_first", "never")
    killed = harness.worker(wait=False)
    harness.wait_note("started", job)
    second = harness.worker()

    killed.kill()
    killed_at = time.monotonic()
    harness.sql("DELETE FROM django_pgqueue_worker")
    restarted = harness.wait_note("started", job, count=2)

    assert restarted["at"] - killed_at < RECOVERED_WITHIN
    assert harness.wait_state(job, "done")["worker_ids"] == [killed.id, second.id]
    harness.assert_job(job, state="done", generation=2, attempts=2)
    assert harness.failures(job) == [(1, "lease_expired", "")]
    assert not is_alive(killed.pid)
    assert [note["generation"] for note in harness.notes("ended", job)] == [2]
    harness.assert_consistent()


@pytest.mark.slow
def test_worker_restarted_under_same_name_does_not_renew_its_old_leases(harness: ProcessHarness) -> None:
    job = harness.enqueue("hold_first", "never")
    killed = start_and_kill(harness, job, name="same")
    replacement = harness.worker(name="same")

    assert harness.wait_state(job, "done", RECOVERED_WITHIN)["worker_ids"] == [killed.id, replacement.id]
    assert killed.id != replacement.id
    assert killed.id.startswith("same-") and replacement.id.startswith("same-")


@pytest.mark.slow
def test_jobs_of_killed_worker_do_not_reduce_concurrency_of_new_worker(harness: ProcessHarness) -> None:
    orphans = [harness.enqueue("hold_first", "never") for _ in range(2)]
    killed = harness.worker("--concurrency", "2", "--lease", "600", wait=False)
    for job in orphans:
        harness.wait_note("started", job)
    killed.kill()
    fresh = harness.enqueue("noop")

    harness.worker("--concurrency", "2")

    harness.wait_state(fresh, "done")
    harness.assert_jobs(orphans, state="running", generation=1, attempts=1)
    harness.sql("UPDATE django_pgqueue_job SET lease_until = now() WHERE state = 'running'")
    for job in orphans:
        harness.wait_state(job, "done", RECOVERED_WITHIN)
        harness.assert_job(job, state="done", generation=2, attempts=2)
    assert harness.count("django_pgqueue_job", "state = 'running'") == 0


@pytest.mark.slow
def test_job_is_recovered_after_reclaiming_worker_dies(harness: ProcessHarness) -> None:
    job = harness.enqueue("hold_first", "never")
    start_and_kill(harness, job)
    harness.wait(
        lambda: harness.count("django_pgqueue_job", "lease_until < now()") == 1, "the lease has expired"
    )
    code = """
import threading
from django.db import transaction
from django_pgqueue.jobs.reclaim import reclaim
with transaction.atomic():
    print(len(reclaim(worker="dies")), flush=True)
    time.sleep(60)
"""
    with harness.child("shell", "-v0", "-c", code) as recovering:
        assert recovering.stdout and recovering.stdout.readline() == b"1\n"

    harness.worker()
    harness.wait_state(job, "done", RECOVERED_WITHIN)
    harness.assert_job(job, state="done", generation=2, attempts=2)


@pytest.mark.parametrize("attempts", [1, pytest.param(3, marks=pytest.mark.nightly)])
@pytest.mark.threads
def test_job_that_kills_worker_fails_after_last_attempt(harness: ProcessHarness, attempts: int) -> None:
    unique = tasks.kill_own_process.using(unique_key="one", max_attempts=attempts)
    job = int(unique.enqueue().id)
    other = harness.enqueue("mark", priority=-1)

    for number in range(1, attempts + 1):
        worker = harness.worker("--concurrency", "1", wait=False)
        assert worker.wait() == -9
        assert len(harness.notes("started", job)) == number
        assert unique.enqueue().id == str(job)  # the key is held until the job has ended
    harness.worker("--concurrency", "1", "--queue-name", "default")

    harness.wait_state(other, "done")
    harness.wait_state(job, "failed", RECOVERED_WITHIN)
    harness.assert_job(job, state="failed", generation=attempts, attempts=attempts)
    assert harness.failures(job) == [(number, "lease_expired", "") for number in range(1, attempts + 1)]
    signal = harness.wait_note("job_failed", job)
    assert (signal["facts"]["generation"], signal["facts"]["kind"]) == (attempts, "lease_expired")
    result = task_backends["default"].get_result(str(job))
    assert result.status == "FAILED"
    assert len(result.errors) == attempts
    assert unique.using(queue_name="reports").enqueue().id != str(job)  # the key is free
    assert len(harness.notes("started", job)) == attempts
    assert len(harness.notes("job_failed", job)) == 1


@pytest.mark.slow
def test_job_of_killed_worker_keeps_its_unique_key_until_done(harness: ProcessHarness) -> None:
    unique = tasks.hold_first.using(unique_key="one")
    job = int(unique.enqueue("never").id)
    start_and_kill(harness, job)

    assert unique.enqueue("never").id == str(job)
    harness.worker("--queue-name", "default")
    harness.wait_state(job, "done", RECOVERED_WITHIN)
    assert unique.using(queue_name="reports").enqueue("never").id != str(job)
