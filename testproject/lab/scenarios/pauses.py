"""Scenarios that pause a worker, let another reclaim its job, and check that stale writes are rejected."""

from __future__ import annotations

from .. import invariants, sql_markers
from ..context import ScenarioContext
from ..processes import Process
from ..scenario import Scenarios

scenarios = Scenarios("pauses")


@scenarios.add(
    "pause-in-body", "A worker is paused during a task: its stale completion is rejected and recorded"
)
def in_body(stage: ScenarioContext) -> None:
    _paused_in_body(stage, "plain")
    _await_rejection(stage, "complete")
    rows = stage.observer.run("SELECT kind, generation FROM lab_effects ORDER BY generation")
    stage.check(
        "the unfenced effect happened twice, so it needs an idempotency key",
        rows == [["plain", 1], ["plain", 2]],
        rows,
    )
    _finish(stage)


@scenarios.add("pause-before-fence", "A worker is paused before fence(): its stale writes are rejected")
def before_fence(stage: ScenarioContext) -> None:
    _paused_in_body(stage, "fenced")
    _await_rejection(stage, "fence")
    rows = stage.observer.run("SELECT kind, generation FROM lab_effects ORDER BY n")
    stage.check("each effect happened once, by the owner", rows == [["fenced", 2], ["completing", 2]], rows)
    _finish(stage)


@scenarios.add(
    "pause-in-transaction", "A worker is paused in a transactional task: its row lock prevents a reclaim"
)
def in_transaction(stage: ScenarioContext) -> None:
    stage.enqueue("transactional", gate="go")
    paused = stage.worker("A")
    stage.wait_for_checkpoint(1)
    _freeze(stage, paused)
    stage.worker("B")
    stage.wait_for_query(
        "the lease has been expired for a full lease period",
        "SELECT lease_until + interval '2 seconds' < clock_timestamp() FROM django_pgqueue_job",
    )
    stage.check_value("the locked job was not reclaimed", "SELECT generation FROM django_pgqueue_job", 1)
    _thaw(stage, paused)
    stage.open_gate("go")
    stage.wait_for_state(1, "done", 1)
    rows = stage.observer.run("SELECT kind, generation FROM lab_effects")
    stage.check("the effect happened once", rows == [["transactional", 1]], rows)
    _finish(stage)


@scenarios.add("pause-after-claim", "A worker is paused after a claim commits: its stale writes are rejected")
def after_claim(stage: ScenarioContext) -> None:
    proxy = stage.proxy()
    trap = proxy.set_trap(sql_markers.CLAIM, at="reply")
    stage.enqueue("fenced")
    paused = stage.worker("A", via=proxy.target, wait=False)
    stage.until("worker-A's claim is committed and its reply held", trap.caught.is_set)
    _freeze(stage, paused)
    stage.worker("B")
    stage.wait_for_state(1, "done", 2)
    trap.forward()
    _thaw(stage, paused)
    # The first rejected write may be the fence, the lease renewal or the release of the unstarted job.
    _await_rejection(stage, "%")
    rows = stage.observer.run("SELECT kind, generation FROM lab_effects ORDER BY n")
    stage.check("each effect happened once, by the owner", rows == [["fenced", 2], ["completing", 2]], rows)
    _finish(stage)


@scenarios.add(
    "pause-before-completion",
    "A worker is paused and disconnected before its completion commits: the retry is rejected",
)
def before_completion(stage: ScenarioContext) -> None:
    proxy = stage.proxy()
    trap = proxy.set_trap(sql_markers.END, at="request")
    stage.enqueue("plain")
    paused = stage.worker("A", via=proxy.target, wait=False)
    stage.until("the completion is intercepted before it commits", trap.caught.is_set)
    _freeze(stage, paused)
    trap.drop()
    stage.record.event("the connection is closed: the server rolls the completion back")
    stage.worker("B")
    stage.wait_for_state(1, "done", 2)
    _thaw(stage, paused)
    _await_rejection(stage, "complete")
    _finish(stage)


@scenarios.add(
    "pause-after-completion", "A worker is paused after its completion commits: no write is rejected"
)
def after_completion(stage: ScenarioContext) -> None:
    proxy = stage.proxy()
    trap = proxy.set_trap(sql_markers.END, at="reply")
    stage.enqueue("plain")
    paused = stage.worker("A", via=proxy.target, wait=False)
    stage.until("the completion is committed and its reply held", trap.caught.is_set)
    _freeze(stage, paused)
    stage.wait_for_state(1, "done", 1)
    trap.forward()
    _thaw(stage, paused)
    _finish(stage)
    stage.check_value("no write was rejected", "SELECT count(*) FROM django_pgqueue_rejection", 0)


def _paused_in_body(stage: ScenarioContext, task: str) -> None:
    stage.enqueue(task, gate="go")
    paused = stage.worker("A")
    stage.wait_for_checkpoint(1)
    _freeze(stage, paused)
    stage.worker("B")
    stage.wait_for_checkpoint(1, 2)
    stage.open_gate("go")
    stage.wait_for_state(1, "done", 2)
    _thaw(stage, paused)


def _await_rejection(stage: ScenarioContext, action: str) -> None:
    stage.wait_for_query(
        f"worker-A's {action.replace('%', 'write')} by generation 1 is rejected as superseded by "
        f"generation 2, and recorded",
        "SELECT EXISTS (SELECT FROM django_pgqueue_rejection WHERE action LIKE %s AND verdict = 'superseded'"
        " AND generation = 1 AND current_generation = 2 AND worker LIKE 'worker-A-%%' AND late_by IS NOT NULL)",
        action,
    )


def _freeze(stage: ScenarioContext, process: Process) -> None:
    process.freeze()
    stage.record.event(f"SIGSTOP to {process.name}")


def _thaw(stage: ScenarioContext, process: Process) -> None:
    process.thaw()
    stage.record.event(f"SIGCONT to {process.name}")


def _finish(stage: ScenarioContext) -> None:
    stage.stop_workers()
    invariants.check(stage)
