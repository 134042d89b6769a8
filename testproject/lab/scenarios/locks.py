"""Scenarios in which a row lock or a lack of free slots delays reclaiming a job."""

from __future__ import annotations

from .. import invariants
from ..context import ScenarioContext
from ..scenario import Scenarios

scenarios = Scenarios("locks")


@scenarios.add("row-lock", "A running job is not lost or reclaimed while another connection locks its row")
def row_lock(stage: ScenarioContext) -> None:
    stage.enqueue("plain", gate="go")
    stage.worker("A")
    stage.wait_for_checkpoint(1)
    stage.worker("B")
    locker = stage.session("locker")
    locker.run("BEGIN")
    locker.run("SELECT id FROM django_pgqueue_job WHERE id = 1 FOR UPDATE")
    stage.wait_for_query(
        "the lease has been expired for a full lease period",
        "SELECT lease_until + interval '2 seconds' < clock_timestamp() FROM django_pgqueue_job",
    )
    stage.check_value("the job was not reclaimed", "SELECT generation FROM django_pgqueue_job", 1)
    stage.check_value("no renewal was rejected", "SELECT count(*) FROM django_pgqueue_rejection", 0)
    stage.open_gate("go")
    (other,) = stage.enqueue("plain")
    stage.wait_for_state(other, "done", 1)
    stage.record.event("other jobs still run while the row is locked")
    locker.run("COMMIT")
    stage.wait_for_state(1, "done")
    stage.record.measurement(
        "generation that ended it",
        stage.observer.value("SELECT generation FROM django_pgqueue_job WHERE id = 1"),
    )
    stage.stop_workers()
    invariants.check(stage)


@scenarios.add(
    "full-registry", "With no free slots, an expired job fails if it is out of attempts and otherwise waits"
)
def full_registry(stage: ScenarioContext) -> None:
    orphan, exhausted = (
        stage.enqueue("plain", gate="go")[0],
        stage.enqueue("plain", gate="go", max_attempts=1)[0],
    )
    dying = stage.worker("A", concurrency=2)
    for job_id in (orphan, exhausted):
        stage.wait_for_checkpoint(job_id)
    # Worker A renews its leases until worker B is full, so B cannot reclaim a job however slowly it starts.
    long_jobs = stage.enqueue("plain", 2, gate="long")
    stage.worker("B", concurrency=2)
    for job_id in long_jobs:
        stage.wait_for_checkpoint(job_id)
    dying.kill()
    stage.record.event("SIGKILL to worker-A, which has two jobs")
    stage.wait_for_state(exhausted, "failed", 1)
    stage.wait_for_query(
        "two lease periods have passed since the last job started",
        "SELECT clock_timestamp() > max(started_at) + interval '4 seconds' FROM django_pgqueue_job",
    )
    stage.check_value(
        "the long jobs were renewed, not reclaimed",
        f"SELECT count(*) FROM django_pgqueue_job WHERE id IN {tuple(long_jobs)} AND generation = 1"
        " AND lease_until > clock_timestamp()",
        2,
    )
    stage.open_gate("go")
    stage.open_gate("long")
    stage.wait_for_all_jobs()
    stage.wait_for_state(orphan, "done", 2)
    stage.stop_workers()
    rows = stage.observer.run("SELECT job_id, kind FROM django_pgqueue_failure ORDER BY job_id")
    stage.check(
        "both lost attempts are on record",
        rows == [[orphan, "lease_expired"], [exhausted, "lease_expired"]],
        rows,
    )
    invariants.check(stage)
