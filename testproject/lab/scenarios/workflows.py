"""Scenarios that kill a worker at each commit that advances a workflow or a schedule."""

from __future__ import annotations

import json

from django_pgqueue.jobs.enqueue import EnqueueRequest
from django_pgqueue.policies.workflows import WorkflowStage, enqueue_workflow

from .. import invariants, sql_markers
from ..context import TASKS, ScenarioContext
from ..scenario import Scenarios
from ..target import ALIAS

scenarios = Scenarios("flows")

SCHEDULE = f"""
    INSERT INTO django_pgqueue_schedule (name, task, rule, next_run_at)
    VALUES ('nightly', '{TASKS}.transactional', 'every day', statement_timestamp()) RETURNING id
"""
JOBS_OF_OCCURRENCES = "SELECT count(*) FROM django_pgqueue_job WHERE headers ? 'scheduled_for'"
HAS_DONE = "SELECT count(*) = %s FROM django_pgqueue_job WHERE state = 'done'"
WAITS = "SELECT next_run_at > clock_timestamp() FROM django_pgqueue_schedule"


@scenarios.add(
    "flow-killed-at-end",
    "SIGKILL before and after a workflow step's completion commits: each step has one effect",
)
def killed_at_end(stage: ScenarioContext) -> None:
    proxy = stage.proxy()
    first, second, third = _enqueue(
        stage, [_step("transactional")], [_step("transactional")], [_step("fenced")]
    )
    for letter, at, state in (("A", "request", "running"), ("B", "reply", "done")):
        trap = proxy.set_trap(sql_markers.END, at=at, isolate=True)
        victim = stage.worker(letter, via=proxy.target, wait=False)
        stage.until(f"the first step's completion is intercepted at the commit's {at}", trap.caught.is_set)
        stage.check_value(
            f"other connections see the step as {state}",
            f"SELECT state FROM django_pgqueue_job WHERE id = {first}",
            state,
        )
        victim.kill()
        stage.record.event(f"SIGKILL to {victim.name}")
        trap.drop()
        _check_waiting(stage, [second, third])
    _finish_on_new_worker(stage, "C")
    _check_effects(stage, [[first, "transactional", 2], [second, "transactional", 1], *_fenced(third)])


@scenarios.add(
    "flow-killed-after-release",
    "SIGKILL after one commit completes a step and claims the next: the next step is reclaimed",
)
def killed_after_release(stage: ScenarioContext) -> None:
    proxy = stage.proxy()
    first, second = _enqueue(stage, [_step("plain")], [_step("plain")])
    trap = proxy.set_trap(sql_markers.END, at="reply")
    victim = stage.worker("A", via=proxy.target, wait=False)
    stage.until("the first step's completion is committed and the reply held", trap.caught.is_set)
    rows = stage.observer.run("SELECT state, generation FROM django_pgqueue_job ORDER BY id")
    stage.check(
        "one commit completed the first step and claimed the next",
        rows == [["done", 1], ["running", 1]],
        rows,
    )
    victim.kill()
    stage.record.event("SIGKILL to worker-A before it receives the reply")
    trap.drop()
    _finish_on_new_worker(stage, "B")
    _check_effects(stage, [[first, "plain", 1], [second, "plain", 2]])


@scenarios.add(
    "flow-two-ends",
    "Two workers complete a job's prerequisites concurrently and one is killed: the job runs once",
)
def concurrent_completions(stage: ScenarioContext) -> None:
    proxy = stage.proxy()
    one, other, last = _enqueue(
        stage, [_step("plain", gate="one"), _step("plain", gate="other")], [_step("plain")]
    )
    victim = stage.worker("A", via=proxy.target)
    stage.wait_for_checkpoint(one)
    stage.worker("B")
    stage.wait_for_checkpoint(other)
    trap = proxy.set_trap(sql_markers.END, at="request")
    stage.open_gate("one")
    stage.until("worker-A's commit is held before the server", trap.caught.is_set)
    stage.open_gate("other")
    stage.wait_for_state(other, "done", 1)
    _check_waiting(stage, [last])
    victim.kill()
    stage.record.event("SIGKILL to worker-A, whose commit is in flight")
    trap.forward()
    stage.wait_for_state(one, "done", 1)
    stage.wait_for_all_jobs()
    stage.stop_workers()
    _check_effects(stage, [[one, "plain", 1], [other, "plain", 1], [last, "plain", 1]])


@scenarios.add(
    "flow-killed-after-failure",
    "SIGKILL after a step fails permanently: another worker cancels dependents unless they allow failure",
)
def killed_after_failure(stage: ScenarioContext) -> None:
    proxy = stage.proxy()
    failed, cancelled, cleaned = _enqueue(
        stage, [_step("flaky", max_attempts=1)], [_step("plain")], [_step("plain")], allow_failure=True
    )
    trap = proxy.set_trap(sql_markers.END, at="reply", isolate=True)
    victim = stage.worker("A", via=proxy.target, wait=False)
    stage.until("the failure is committed and the reply held", trap.caught.is_set)
    victim.kill()
    stage.record.event("SIGKILL to worker-A, which has cancelled nothing")
    trap.drop()
    stage.wait_for_state(failed, "failed", 1)
    _check_waiting(stage, [cancelled, cleaned])
    _finish_on_new_worker(stage, "B")
    stage.wait_for_state(cancelled, "cancelled", 0)
    _check_effects(stage, [[cleaned, "plain", 1]])


@scenarios.add(
    "schedule-killed-in-occurrence",
    "SIGKILL before or after the scheduler's commit: each occurrence gets exactly one job",
)
def killed_in_occurrence(stage: ScenarioContext) -> None:
    proxy = stage.proxy()
    for number, at, (victim_letter, letter) in ((1, "request", "AB"), (2, "reply", "CD")):
        trap = proxy.set_trap(sql_markers.ADVANCE, at=at)
        victim = stage.worker(victim_letter, via=proxy.target)
        stage.observer.run(
            SCHEDULE if number == 1 else "UPDATE django_pgqueue_schedule SET next_run_at = now()"
        )
        stage.until(f"enqueueing the occurrence is intercepted at the commit's {at}", trap.caught.is_set)
        stage.worker(letter)
        seen = 0 if at == "request" else 2
        stage.check_value(f"other connections see {seen} periodic jobs", JOBS_OF_OCCURRENCES, seen)
        victim.kill()
        stage.record.event(f"SIGKILL to {victim.name}")
        trap.drop()
        stage.wait_for_query("the occurrence's job is done", HAS_DONE, number)
        stage.wait_for_query("the schedule has advanced to the next occurrence", WAITS)
        stage.stop_workers()
    rows = stage.observer.run("SELECT kind, count(*) FROM lab_effects GROUP BY kind")
    stage.check("two occurrences had one effect each", rows == [["transactional", 2]], rows)
    invariants.check(stage)


def _step(task: str, *, max_attempts: int = 1000, **kwargs: object) -> EnqueueRequest:
    payload = json.dumps({"args": [], "kwargs": kwargs})
    return EnqueueRequest(f"{TASKS}.{task}", payload, "default", 0, max_attempts, "default")


def _enqueue(stage: ScenarioContext, *links: list[EnqueueRequest], allow_failure: bool = False) -> list[int]:
    """Enqueue a workflow. With `allow_failure`, the last stage runs even if the previous stage fails."""
    flow = [
        WorkflowStage(link, allow_failure and number == len(links)) for number, link in enumerate(links, 1)
    ]
    ids = enqueue_workflow(flow, using=ALIAS)
    stage.record.call(f"enqueue a workflow of {' → '.join(str(len(link)) for link in links)} jobs", ids)
    return ids


def _check_waiting(stage: ScenarioContext, job_ids: list[int]) -> None:
    rows = stage.observer.run(
        "SELECT state, generation FROM django_pgqueue_job WHERE id = ANY (%s::bigint[])", job_ids
    )
    stage.check("the dependent jobs are still blocked", rows == [["blocked", 0]] * len(job_ids), rows)


def _finish_on_new_worker(stage: ScenarioContext, letter: str) -> None:
    stage.worker(letter)
    stage.wait_for_all_jobs()
    stage.stop_workers()


def _fenced(job_id: int) -> list[list[object]]:
    return [[job_id, "fenced", 1], [job_id, "completing", 1]]


def _check_effects(stage: ScenarioContext, expected: list[list[object]]) -> None:
    rows = stage.observer.run("SELECT job_id, kind, generation FROM lab_effects ORDER BY job_id, n")
    stage.check("the effects were written by the expected jobs and generations", rows == expected, rows)
    invariants.check(stage)
