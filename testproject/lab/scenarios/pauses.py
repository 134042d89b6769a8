"""Scenarios that pause a worker, let another reclaim its job, and check that stale writes are rejected."""

from .. import invariants, sql_markers
from ..context import ScenarioContext
from ..processes import Process
from ..scenario import Scenarios

scenarios = Scenarios("pauses")


@scenarios.add(
    "pause-in-body", "A worker is paused during a task: its stale completion is rejected and recorded"
)
def in_body(lab: ScenarioContext) -> None:
    _paused_in_body(lab, "plain")
    _await_rejection(lab, "complete")
    rows = lab.observer.run("SELECT kind, generation FROM lab_effects ORDER BY generation")
    lab.check(
        "the unfenced effect happened twice, so it needs an idempotency key",
        rows == [["plain", 1], ["plain", 2]],
        rows,
    )
    _finish(lab)


@scenarios.add("pause-before-fence", "A worker is paused before fence(): its stale writes are rejected")
def before_fence(lab: ScenarioContext) -> None:
    _paused_in_body(lab, "fenced")
    _await_rejection(lab, "fence")
    rows = lab.observer.run("SELECT kind, generation FROM lab_effects ORDER BY n")
    lab.check("each effect happened once, by the owner", rows == [["fenced", 2], ["completing", 2]], rows)
    _finish(lab)


@scenarios.add(
    "pause-in-transaction", "A worker is paused in a transactional task: another worker ends the transaction"
)
def in_transaction(lab: ScenarioContext) -> None:
    lab.enqueue("transactional", gate="go")
    paused = lab.worker("A")
    lab.wait_for_checkpoint(1)
    _freeze(lab, paused)
    lab.worker("B")
    lab.wait_for_checkpoint(1, 2)
    lab.check_value(
        "the job's history has the rollback", "SELECT kind FROM django_pgqueue_event", "rolled_back"
    )
    lab.open_gate("go")
    lab.wait_for_state(1, "done", 2)
    _thaw(lab, paused)
    _await_rejection(lab, "%")
    rows = lab.observer.run("SELECT kind, generation FROM lab_effects")
    lab.check("the effect happened once, by the owner", rows == [["transactional", 2]], rows)
    _finish(lab)


@scenarios.add("pause-after-claim", "A worker is paused after a claim commits: its stale writes are rejected")
def after_claim(lab: ScenarioContext) -> None:
    proxy = lab.proxy()
    trap = proxy.set_trap(sql_markers.CLAIM, at="reply")
    lab.enqueue("fenced")
    paused = lab.worker("A", via=proxy.target, wait=False)
    lab.until("worker-A's claim is committed and its reply held", trap.caught.is_set)
    _freeze(lab, paused)
    lab.worker("B")
    lab.wait_for_state(1, "done", 2)
    trap.forward()
    _thaw(lab, paused)
    # The first rejected write may be the fence, the lease renewal or the release of the unstarted job.
    _await_rejection(lab, "%")
    rows = lab.observer.run("SELECT kind, generation FROM lab_effects ORDER BY n")
    lab.check("each effect happened once, by the owner", rows == [["fenced", 2], ["completing", 2]], rows)
    _finish(lab)


@scenarios.add(
    "pause-after-completion", "A worker is paused after its completion commits: no write is rejected"
)
def after_completion(lab: ScenarioContext) -> None:
    proxy = lab.proxy()
    trap = proxy.set_trap(sql_markers.END, at="reply")
    lab.enqueue("plain")
    paused = lab.worker("A", via=proxy.target, wait=False)
    lab.until("the completion is committed and its reply held", trap.caught.is_set)
    _freeze(lab, paused)
    lab.wait_for_state(1, "done", 1)
    trap.forward()
    _thaw(lab, paused)
    _finish(lab)
    lab.check_value("no write was rejected", "SELECT count(*) FROM django_pgqueue_rejection", 0)


def _paused_in_body(lab: ScenarioContext, task: str) -> None:
    lab.enqueue(task, gate="go")
    paused = lab.worker("A")
    lab.wait_for_checkpoint(1)
    _freeze(lab, paused)
    lab.worker("B")
    lab.wait_for_checkpoint(1, 2)
    lab.open_gate("go")
    lab.wait_for_state(1, "done", 2)
    _thaw(lab, paused)


def _await_rejection(lab: ScenarioContext, action: str) -> None:
    lab.wait_for_query(
        f"worker-A's {action.replace('%', 'write')} by generation 1 is rejected as superseded by "
        f"generation 2, and recorded",
        "SELECT EXISTS (SELECT FROM django_pgqueue_rejection WHERE action LIKE %s AND verdict = 'superseded'"
        " AND generation = 1 AND current_generation = 2 AND worker LIKE 'worker-A-%%' AND late_by IS NOT NULL)",
        action,
    )


def _freeze(lab: ScenarioContext, process: Process) -> None:
    process.freeze()
    lab.record.event(f"SIGSTOP to {process.name}")


def _thaw(lab: ScenarioContext, process: Process) -> None:
    process.thaw()
    lab.record.event(f"SIGCONT to {process.name}")


def _finish(lab: ScenarioContext) -> None:
    lab.stop_workers()
    invariants.check(lab)
