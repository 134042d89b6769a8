"""Scenarios that kill a worker at exact points and check that another worker recovers its job."""

from __future__ import annotations

from .. import invariants, sql_markers
from ..context import ScenarioContext
from ..processes import Process
from ..scenario import Scenarios

scenarios = Scenarios("kills")


@scenarios.add("kill-after-claim", "SIGKILL after a claim commits, before the worker receives the reply")
def after_claim(stage: ScenarioContext) -> None:
    proxy = stage.proxy()
    trap = proxy.set_trap(sql_markers.CLAIM, at="reply")
    stage.enqueue("plain")
    victim = stage.worker("A", via=proxy.target, wait=False)
    stage.until("worker-A's claim is committed and its reply held", trap.caught.is_set)
    stage.check_value(
        "other connections see the job running", "SELECT state FROM django_pgqueue_job", "running"
    )
    _kill(stage, victim)
    trap.drop()
    _reclaim_on_new_worker(stage)
    _check_effects(stage, [["plain", 2]])
    _check_lost_attempt(stage)
    invariants.check(stage)


@scenarios.add("kill-in-body", "SIGKILL in the middle of a job's body: another worker runs it again")
def in_body(stage: ScenarioContext) -> None:
    stage.enqueue("plain", gate="go")
    victim = stage.worker("A")
    stage.wait_for_checkpoint(1)
    _kill(stage, victim)
    stage.open_gate("go")
    _reclaim_on_new_worker(stage)
    _check_effects(stage, [["plain", 2]])
    _check_lost_attempt(stage)
    invariants.check(stage)


@scenarios.add(
    "kill-in-transaction", "SIGKILL in a transactional task: its writes are rolled back and retried"
)
def in_transaction(stage: ScenarioContext) -> None:
    stage.enqueue("transactional", gate="go")
    victim = stage.worker("A")
    stage.wait_for_checkpoint(1)
    _kill(stage, victim)
    _check_effects(stage, [])
    stage.open_gate("go")
    _reclaim_on_new_worker(stage)
    _check_effects(stage, [["transactional", 2]])
    invariants.check(stage)


@scenarios.add(
    "kill-before-completion", "SIGKILL with the completion sent but not committed: the attempt is lost"
)
def before_completion(stage: ScenarioContext) -> None:
    proxy = stage.proxy()
    for task, effects in (("plain", [["plain", 1], ["plain", 2]]), ("transactional", [["transactional", 2]])):
        (job_id,) = stage.enqueue(task)
        trap = proxy.set_trap(sql_markers.END, at="request")
        victim = stage.worker("A", via=proxy.target, wait=False)
        stage.until(f"the {task} job's completion is intercepted before it commits", trap.caught.is_set)
        stage.check_value(
            "other connections still see the job as running",
            f"SELECT state FROM django_pgqueue_job WHERE id = {job_id}",
            "running",
        )
        _kill(stage, victim)
        trap.drop()
        _reclaim_on_new_worker(stage, job_id)
        _check_effects(stage, effects, job_id)
    invariants.check(stage)


@scenarios.add("kill-after-completion", "SIGKILL after the completion commits: the job does not run again")
def after_completion(stage: ScenarioContext) -> None:
    proxy = stage.proxy()
    for task in ("plain", "transactional"):
        (job_id,) = stage.enqueue(task)
        trap = proxy.set_trap(sql_markers.END, at="reply")
        victim = stage.worker("A", via=proxy.target, wait=False)
        stage.until(f"the {task} job's completion is committed and its reply held", trap.caught.is_set)
        _kill(stage, victim)
        trap.drop()
        stage.wait_for_state(job_id, "done", 1)
        _check_effects(stage, [[task, 1]], job_id)
    (last,) = stage.enqueue("plain")
    stage.worker("B")
    stage.wait_for_state(last, "done", 1)
    stage.stop_workers()
    stage.check_value(
        "worker-B found nothing else to run",
        "SELECT count(*) FROM django_pgqueue_job WHERE generation > 1",
        0,
    )
    invariants.check(stage)


def _kill(stage: ScenarioContext, process: Process) -> None:
    process.kill()
    stage.record.event(f"SIGKILL to {process.name}")


def _reclaim_on_new_worker(stage: ScenarioContext, job_id: int = 1) -> None:
    stage.worker("B")
    stage.wait_for_state(job_id, "done", 2)
    stage.stop_workers()


def _check_effects(stage: ScenarioContext, expected: list[list[object]], job_id: int = 1) -> None:
    rows = stage.observer.run(
        f"SELECT kind, generation FROM lab_effects WHERE job_id = {job_id} ORDER BY generation"
    )
    stage.check(f"the effects, with their generations, are {expected}", rows == expected, rows)


def _check_lost_attempt(stage: ScenarioContext) -> None:
    rows = stage.observer.run("SELECT kind, generation FROM django_pgqueue_failure")
    stage.check("the lost attempt is on record", rows == [["lease_expired", 1]], rows)
