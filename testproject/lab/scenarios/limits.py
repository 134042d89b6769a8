"""What holds jobs back, and the deaths of those who should let them go: a limit's places, a paused queue's jobs."""

from __future__ import annotations

from .. import invariants, points
from ..scenario import Scenarios
from ..stage import LEASE_SECONDS, Stage

scenarios = Scenarios("limits")

MOST_IN_HAND = """
    SELECT max(in_hand) FROM (
        SELECT sum((state IN ('ready', 'running'))::int - (was IN ('ready', 'running'))::int) OVER (ORDER BY n)
                   AS in_hand
        FROM lab_history
    ) AS counted
"""


@scenarios.add(
    "limit-killed-holder", "SIGKILL to the worker that has a limit's only place: it is free with the lease"
)
def killed_holder(stage: Stage) -> None:
    held, *others = stage.enqueue("plain", 3, at_once=1, gate="go")
    doomed = stage.worker("A")
    stage.until_reached(held)
    doomed.kill()
    stage.record.event("SIGKILL to worker-A, which has the limit's only place")
    stage.worker("B")
    stage.until_reached(held, 2)
    _check_blocked(stage, others)
    stage.open_gate("go")
    stage.until_all_ended()
    stage.stop_workers()
    _check_one_at_a_time(stage)
    invariants.check(stage)


@scenarios.add(
    "limit-crash-before-admission",
    "SIGKILL between a job's end and the next admission: another worker finds the free place",
)
def crash_before_admission(stage: Stage) -> None:
    proxy = stage.proxy()
    trap = proxy.set_trap(points.END, at="reply", isolate=True)
    first, *others = stage.enqueue("fenced", 3, at_once=1)
    doomed = stage.worker("A", via=proxy.target, wait=False)
    stage.until("the commit that ends the first job is through and its reply held", trap.caught.is_set)
    doomed.kill()
    stage.record.event("SIGKILL to worker-A, which has admitted nothing since")
    trap.drop()
    stage.until_state(first, "done", 1)
    _check_blocked(stage, others)
    stage.worker("B")
    stage.until_all_ended()
    stage.stop_workers()
    _check_one_at_a_time(stage)
    invariants.check(stage)


@scenarios.add(
    "paused-queue", "A paused queue: an expired lease and due jobs wait there, a job's own time runs out"
)
def paused_queue(stage: Stage) -> None:
    (lost,) = stage.enqueue("plain", gate="go")
    doomed = stage.worker("A")
    stage.until_reached(lost)
    stage.facts.run(
        "INSERT INTO django_pgqueue_queue (name, paused_at) VALUES ('default', statement_timestamp())"
    )
    doomed.kill()
    stage.record.event("SIGKILL to worker-A; the queue of its job is paused")
    (waiting,), (late,) = stage.enqueue("plain"), stage.enqueue("plain")
    stage.facts.run(
        "UPDATE django_pgqueue_job SET expires_at = statement_timestamp() + interval '1 second' WHERE id = %s",
        late,
    )
    stage.worker("B")
    stage.until_state(late, "cancelled", 0)
    stage.until_row(
        "the lease is over, and as long again",
        f"SELECT lease_until + interval '{LEASE_SECONDS} seconds' < clock_timestamp() FROM django_pgqueue_job"
        " WHERE id = %s",
        lost,
    )
    rows = stage.facts.run(
        "SELECT id, state, generation FROM django_pgqueue_job WHERE id <> %s ORDER BY id", late
    )
    stage.check("nobody took the others", rows == [[lost, "running", 1], [waiting, "ready", 0]], rows)
    stage.facts.run("UPDATE django_pgqueue_queue SET paused_at = NULL")
    stage.open_gate("go")
    stage.until_state(lost, "done", 2)
    stage.until_state(waiting, "done", 1)
    stage.stop_workers()
    invariants.check(stage)


def _check_blocked(stage: Stage, job_ids: list[int]) -> None:
    rows = stage.facts.run(
        "SELECT state, generation FROM django_pgqueue_job WHERE id = ANY (%s::bigint[])", job_ids
    )
    stage.check("the others are still blocked", rows == [["blocked", 0]] * len(job_ids), rows)


def _check_one_at_a_time(stage: Stage) -> None:
    stage.check_value("never was more than one of them ready or running", MOST_IN_HAND, 1)
