"""A scenario in which a lack of free slots delays reclaiming a job."""

from .. import invariants
from ..context import ScenarioContext
from ..scenario import Scenarios

scenarios = Scenarios("locks")


@scenarios.add(
    "full-registry", "With no free slots, an expired job fails if it is out of attempts and otherwise waits"
)
def full_registry(lab: ScenarioContext) -> None:
    orphan, exhausted = (
        lab.enqueue("plain", gate="go")[0],
        lab.enqueue("plain", gate="go", max_attempts=1)[0],
    )
    dying = lab.worker("A", concurrency=2)
    for job_id in (orphan, exhausted):
        lab.wait_for_checkpoint(job_id)
    # Worker A renews its leases until worker B is full, so B cannot reclaim a job however slowly it starts.
    long_jobs = lab.enqueue("plain", 2, gate="long")
    lab.worker("B", concurrency=2)
    for job_id in long_jobs:
        lab.wait_for_checkpoint(job_id)
    dying.kill()
    lab.record.event("SIGKILL to worker-A, which has two jobs")
    lab.wait_for_state(exhausted, "failed", 1)
    lab.wait_for_query(
        "two lease periods have passed since the last job started",
        "SELECT clock_timestamp() > max(started_at) + interval '4 seconds' FROM django_pgqueue_job",
    )
    lab.check_value(
        "the long jobs were renewed, not reclaimed",
        f"SELECT count(*) FROM django_pgqueue_job WHERE id IN {tuple(long_jobs)} AND generation = 1"
        " AND lease_until > clock_timestamp()",
        2,
    )
    lab.open_gate("go")
    lab.open_gate("long")
    lab.wait_for_all_jobs()
    lab.wait_for_state(orphan, "done", 2)
    lab.stop_workers()
    rows = lab.observer.run("SELECT job_id, kind FROM django_pgqueue_failure ORDER BY job_id")
    lab.check(
        "both lost attempts are on record",
        rows == [[orphan, "lease_expired"], [exhausted, "lease_expired"]],
        rows,
    )
    invariants.check(lab)
