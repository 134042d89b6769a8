"""Scenarios that kill workers while jobs wait for a concurrency limit or a paused queue."""

from __future__ import annotations

from .. import invariants, sql_markers
from ..context import LEASE_SECONDS, ScenarioContext
from ..scenario import Scenarios

scenarios = Scenarios("limits")

PEAK_ACTIVE_JOBS = """
    SELECT max(active) FROM (
        SELECT sum((state IN ('ready', 'running'))::int - (was IN ('ready', 'running'))::int) OVER (ORDER BY n)
                   AS active
        FROM lab_history
    ) AS counted
"""


@scenarios.add(
    "limit-killed-holder", "SIGKILL under a concurrency limit of 1: the job is reclaimed before others start"
)
def killed_holder(stage: ScenarioContext) -> None:
    held, *others = stage.enqueue("plain", 3, concurrency_limit=1, gate="go")
    victim = stage.worker("A")
    stage.wait_for_checkpoint(held)
    victim.kill()
    stage.record.event("SIGKILL to worker-A, which runs the limit's only active job")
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
    "SIGKILL between completing a job and unblocking the next: another worker unblocks it",
)
def crash_before_unblock(stage: ScenarioContext) -> None:
    proxy = stage.proxy()
    trap = proxy.set_trap(sql_markers.END, at="reply", isolate=True)
    first, *others = stage.enqueue("fenced", 3, concurrency_limit=1)
    victim = stage.worker("A", via=proxy.target, wait=False)
    stage.until("the first job's completion is committed and its reply held", trap.caught.is_set)
    victim.kill()
    stage.record.event("SIGKILL to worker-A before it unblocks the next job")
    trap.drop()
    stage.wait_for_state(first, "done", 1)
    _check_blocked(stage, others)
    stage.worker("B")
    stage.wait_for_all_jobs()
    stage.stop_workers()
    _check_one_at_a_time(stage)
    invariants.check(stage)


@scenarios.add(
    "paused-queue", "In a paused queue, jobs are not claimed or reclaimed, but expires_at still applies"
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
        "the lease has been expired for a full lease period",
        f"SELECT lease_until + interval '{LEASE_SECONDS} seconds' < clock_timestamp() FROM django_pgqueue_job"
        " WHERE id = %s",
        lost,
    )
    rows = stage.observer.run(
        "SELECT id, state, generation FROM django_pgqueue_job WHERE id <> %s ORDER BY id", late
    )
    stage.check(
        "no worker claimed the other jobs", rows == [[lost, "running", 1], [waiting, "ready", 0]], rows
    )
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
    stage.check("the other jobs are still blocked", rows == [["blocked", 0]] * len(job_ids), rows)


def _check_one_at_a_time(stage: ScenarioContext) -> None:
    stage.check_value("at most one job was ready or running at any time", PEAK_ACTIVE_JOBS, 1)
