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


@scenarios.add("kill-in-body", "SIGKILL in the middle of a job's body: another worker runs it again")
def in_body(lab: ScenarioContext) -> None:
    lab.enqueue("plain", gate="go")
    victim = lab.worker("A")
    lab.wait_for_checkpoint(1)
    _kill(lab, victim)
    lab.open_gate("go")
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


@scenarios.add(
    "kill-before-completion", "SIGKILL with the completion sent but not committed: the attempt is lost"
)
def before_completion(lab: ScenarioContext) -> None:
    proxy = lab.proxy()
    for task, effects in (("plain", [["plain", 1], ["plain", 2]]), ("transactional", [["transactional", 2]])):
        (job_id,) = lab.enqueue(task)
        trap = proxy.set_trap(sql_markers.END, at="request")
        victim = lab.worker("A", via=proxy.target, wait=False)
        lab.until(f"the {task} job's completion is intercepted before it commits", trap.caught.is_set)
        lab.check_value(
            "other connections still see the job as running",
            f"SELECT state FROM django_pgqueue_job WHERE id = {job_id}",
            "running",
        )
        _kill(lab, victim)
        trap.drop()
        _reclaim_on_new_worker(lab, job_id)
        _check_effects(lab, effects, job_id)
    invariants.check(lab)


@scenarios.add("kill-after-completion", "SIGKILL after the completion commits: the job does not run again")
def after_completion(lab: ScenarioContext) -> None:
    proxy = lab.proxy()
    for task in ("plain", "transactional"):
        (job_id,) = lab.enqueue(task)
        trap = proxy.set_trap(sql_markers.END, at="reply")
        victim = lab.worker("A", via=proxy.target, wait=False)
        lab.until(f"the {task} job's completion is committed and its reply held", trap.caught.is_set)
        _kill(lab, victim)
        trap.drop()
        lab.wait_for_state(job_id, "done", 1)
        _check_effects(lab, [[task, 1]], job_id)
    (last,) = lab.enqueue("plain")
    lab.worker("B")
    lab.wait_for_state(last, "done", 1)
    lab.stop_workers()
    lab.check_value(
        "worker-B found nothing else to run",
        "SELECT count(*) FROM django_pgqueue_job WHERE generation > 1",
        0,
    )
    invariants.check(lab)


def _kill(lab: ScenarioContext, process: Process) -> None:
    process.kill()
    lab.record.event(f"SIGKILL to {process.name}")


def _reclaim_on_new_worker(lab: ScenarioContext, job_id: int = 1) -> None:
    lab.worker("B")
    lab.wait_for_state(job_id, "done", 2)
    lab.stop_workers()


def _check_effects(lab: ScenarioContext, expected: list[list[object]], job_id: int = 1) -> None:
    rows = lab.observer.run(
        f"SELECT kind, generation FROM lab_effects WHERE job_id = {job_id} ORDER BY generation"
    )
    lab.check(f"the effects, with their generations, are {expected}", rows == expected, rows)


def _check_lost_attempt(lab: ScenarioContext) -> None:
    rows = lab.observer.run("SELECT kind, generation FROM django_pgqueue_failure")
    lab.check("the lost attempt is on record", rows == [["lease_expired", 1]], rows)
