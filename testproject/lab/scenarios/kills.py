"""Scenarios that kill a worker at exact points and check that another worker recovers its job."""

from __future__ import annotations

from .. import invariants, sql_markers
from ..context import ScenarioContext
from ..processes import Process
from ..scenario import Scenarios

scenarios = Scenarios("kills")


@scenarios.add("kill-after-claim", "SIGKILL after a claim commits, before the worker receives the reply")
def after_claim(lab: ScenarioContext) -> None:
    proxy = lab.proxy()
    trap = proxy.set_trap(sql_markers.CLAIM, at="reply")
    lab.enqueue("plain")
    victim = lab.worker("A", via=proxy.target, wait=False)
    lab.until("worker-A's claim is committed and its reply held", trap.caught.is_set)
    lab.check_value(
        "other connections see the job running", "SELECT state FROM django_pgqueue_job", "running"
    )
    _kill(lab, victim)
    trap.drop()
    _reclaim_on_new_worker(lab)
    _check_effects(lab, [["plain", 2]])
    _check_lost_attempt(lab)
    invariants.check(lab)


@scenarios.add(
    "kill-in-transaction", "SIGKILL in a transactional task: its writes are rolled back and retried"
)
def in_transaction(lab: ScenarioContext) -> None:
    lab.enqueue("transactional", gate="go")
    victim = lab.worker("A")
    lab.wait_for_checkpoint(1)
    _kill(lab, victim)
    _check_effects(lab, [])
    lab.open_gate("go")
    _reclaim_on_new_worker(lab)
    _check_effects(lab, [["transactional", 2]])
    invariants.check(lab)


def _kill(lab: ScenarioContext, process: Process) -> None:
    process.kill()
    lab.record.event(f"SIGKILL to {process.name}")


def _reclaim_on_new_worker(lab: ScenarioContext) -> None:
    lab.worker("B")
    lab.wait_for_state(1, "done", 2)
    lab.stop_workers()


def _check_effects(lab: ScenarioContext, expected: list[list[object]]) -> None:
    rows = lab.observer.run("SELECT kind, generation FROM lab_effects ORDER BY generation")
    lab.check(f"the effects, with their generations, are {expected}", rows == expected, rows)


def _check_lost_attempt(lab: ScenarioContext) -> None:
    rows = lab.observer.run("SELECT kind, generation FROM django_pgqueue_failure")
    lab.check("the lost attempt is on record", rows == [["lease_expired", 1]], rows)
