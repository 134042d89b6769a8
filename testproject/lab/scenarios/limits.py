"""What holds jobs back, and the deaths of those who should let them go: a limit's places, a paused queue's jobs."""

from __future__ import annotations

from .. import invariants, points
from ..scenario import Scenarios
from ..stage import LEASE_SECONDS, ScenarioContext

scenarios = Scenarios("limits")

PEAK_ACTIVE_JOBS = """
    SELECT max(in_hand) FROM (
        SELECT sum((state IN ('ready', 'running'))::int - (was IN ('ready', 'running'))::int) OVER (ORDER BY n)
                   AS in_hand
        FROM lab_history
    ) AS counted
"""


@scenarios.add(
    "limit-killed-holder", "SIGKILL to the worker that has a limit's only place: it is free with the lease"
)
def killed_holder(stage: ScenarioContext) -> None:
    held, *others = stage.enqueue("plain", 3, concurrency_limit=1, gate="go")
    victim = stage.worker("A")
    stage.wait_for_checkpoint(held)
    victim.kill()
    stage.record.event("SIGKILL to worker-A, which has the limit's only place")
    stage.worker("B")
    stage.wait_for_checkpoint(held, 2)
    _check_blocked(stage, others)
    stage.open_gate("go")
    stage.wait_for_all_jobs()
    stage.stop_workers()
    _check_one_at_a_time(stage)
    invariants.check(stage)


@scenarios.add(
    "limit-crash-before-admission",
    "SIGKILL between a job's end and the next admission: another worker finds the free place",
)
def crash_before_unblock(stage: ScenarioContext) -> None:
    proxy = stage.proxy()
    trap = proxy.set_trap(points.END, at="reply", isolate=True)
    first, *others = stage.enqueue("fenced", 3, concurrency_limit=1)
    victim = stage.worker("A", via=proxy.target, wait=False)
    stage.until("the commit that ends the first job is through and its reply held", trap.caught.is_set)
    victim.kill()
    stage.record.event("SIGKILL to worker-A, which has admitted nothing since")
    trap.drop()
    stage.wait_for_state(first, "done", 1)
    _check_blocked(stage, others)
    stage.worker("B")
    stage.wait_for_all_jobs()
    stage.stop_workers()
    _check_one_at_a_time(stage)
    invariants.check(stage)


@scenarios.add(
    "paused-queue", "A paused queue: an expired lease and due jobs wait there, a job's own time runs out"
)
def paused_queue(stage: ScenarioContext) -> None:
    (lost,) = stage.enqueue("plain", gate="go")
    victim = stage.worker("A")
    stage.wait_for_checkpoint(lost)
    stage.observer.run(
        "INSERT INTO django_pgqueue_queue (name, paused_at) VALUES ('default', statement_timestamp())"
    )
    victim.kill()
    stage.record.event("SIGKILL to worker-A; the queue of its job is paused")
    (waiting,), (late,) = stage.enqueue("plain"), stage.enqueue("plain")
    stage.observer.run(
        "UPDATE django_pgqueue_job SET expires_at = statement_timestamp() + interval '1 second' WHERE id = %s",
        late,
    )
    stage.worker("B")
    stage.wait_for_state(late, "cancelled", 0)
    stage.wait_for_query(
        "the lease is over, and as long again",
        f"SELECT lease_until + interval '{LEASE_SECONDS} seconds' < clock_timestamp() FROM django_pgqueue_job"
        " WHERE id = %s",
        lost,
    )
    rows = stage.observer.run(
        "SELECT id, state, generation FROM django_pgqueue_job WHERE id <> %s ORDER BY id", late
    )
    stage.check("nobody took the others", rows == [[lost, "running", 1], [waiting, "ready", 0]], rows)
    stage.observer.run("UPDATE django_pgqueue_queue SET paused_at = NULL")
    stage.open_gate("go")
    stage.wait_for_state(lost, "done", 2)
    stage.wait_for_state(waiting, "done", 1)
    stage.stop_workers()
    invariants.check(stage)


def _check_blocked(stage: ScenarioContext, job_ids: list[int]) -> None:
    rows = stage.observer.run(
        "SELECT state, generation FROM django_pgqueue_job WHERE id = ANY (%s::bigint[])", job_ids
    )
    stage.check("the others are still blocked", rows == [["blocked", 0]] * len(job_ids), rows)


def _check_one_at_a_time(stage: ScenarioContext) -> None:
    stage.check_value("never was more than one of them ready or running", PEAK_ACTIVE_JOBS, 1)
