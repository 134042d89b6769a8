"""Network fault scenarios, in which a worker resolves an uncertain commit by reading the job's row."""

from __future__ import annotations

from datetime import timedelta

from .. import invariants, sql_markers
from ..context import ScenarioContext
from ..scenario import Scenarios

scenarios = Scenarios("network")

# Long enough that no scenario can pass by waiting for the lease to expire.
LONG_LEASE = 120.0


@scenarios.add(
    "lost-claim-reply", "A claim's reply is lost: the worker recovers the job before the lease expires"
)
def lost_claim_reply(lab: ScenarioContext) -> None:
    _cut_one_commit(lab, sql_markers.CLAIM, at="reply", task="plain")
    lab.wait_for_state(1, "done", 2)
    rows = lab.observer.run("SELECT was, state, generation FROM lab_history WHERE job_id = 1 ORDER BY n")
    lab.check(
        "the claim was released by its own generation, then claimed again",
        rows
        == [
            ["ready", "running", 1],
            ["running", "ready", 1],
            ["ready", "running", 2],
            ["running", "done", 2],
        ],
        rows,
    )
    lab.check_value("the released claim did not use an attempt", "SELECT attempts FROM django_pgqueue_job", 1)
    _finish(lab)


@scenarios.add("lost-claim", "The connection closes before a claim commits: the claim is rolled back")
def lost_claim(lab: ScenarioContext) -> None:
    _cut_one_commit(lab, sql_markers.CLAIM, at="request", task="plain")
    lab.wait_for_state(1, "done", 1)
    _finish(lab)


@scenarios.add(
    "lost-completion-reply", "A completion's reply is lost: the job is done and does not run again"
)
def lost_completion_reply(lab: ScenarioContext) -> None:
    for task in ("plain", "fenced", "transactional"):
        job_id = _cut_one_commit(lab, sql_markers.END, at="reply", task=task)
        lab.wait_for_state(job_id, "done", 1)
    _finish(lab)
    lab.check_value("no job ran twice", "SELECT max(generation) FROM django_pgqueue_job", 1)


@scenarios.add("lost-completion", "The connection closes before a completion commits: the worker retries")
def lost_completion(lab: ScenarioContext) -> None:
    _cut_one_commit(lab, sql_markers.END, at="request", task="plain")
    lab.wait_for_state(1, "done", 1)
    job_id = _cut_one_commit(lab, sql_markers.END, at="request", task="transactional")
    lab.wait_for_state(job_id, "done", 2)
    rows = lab.observer.run("SELECT kind, generation FROM lab_effects ORDER BY n")
    lab.check(
        "a transactional body that was rolled back ran again, and its effect is there once",
        rows == [["plain", 1], ["transactional", 2]],
        rows,
    )
    _finish(lab)


@scenarios.add("partition", "A job is reclaimed during a network partition: the stale completion is rejected")
def partition(lab: ScenarioContext) -> None:
    proxy = lab.proxy()
    lab.enqueue("plain", gate="go")
    lab.worker("A", via=proxy.target)
    lab.wait_for_checkpoint(1)
    proxy.freeze()
    lab.record.event("traffic is blocked between worker-A and the server; its connections stay open")
    lab.worker("B")
    lab.wait_for_checkpoint(1, 2)
    lab.open_gate("go")
    lab.wait_for_state(1, "done", 2)
    proxy.thaw()
    lab.record.event("the network partition ends")
    lab.wait_for_query(
        "worker-A's completion is rejected as superseded and recorded",
        "SELECT EXISTS (SELECT FROM django_pgqueue_rejection WHERE action = 'complete' AND verdict = 'superseded'"
        " AND worker LIKE 'worker-A-%%')",
        within=timedelta(seconds=40),
    )
    _finish(lab)


@scenarios.add(
    "refused", "The server refuses connections while a job runs: the worker waits, and completes it"
)
def refused(lab: ScenarioContext) -> None:
    proxy = lab.proxy()
    lab.enqueue("outside", gate="go")
    worker = lab.worker("A", via=proxy.target, lease=LONG_LEASE)
    lab.wait_for_checkpoint(1)
    proxy.refusing = True
    proxy.cut()
    lab.record.event("every connection is reset, and new ones are refused")
    lab.open_gate("go")
    worker.wait_for_output("database is unavailable")
    proxy.refusing = False
    lab.record.event("connections are accepted again")
    lab.wait_for_state(1, "done", 1)
    lab.check_value("the job's result was saved", "SELECT result::text FROM django_pgqueue_job", '"finished"')
    _finish(lab)


def _cut_one_commit(lab: ScenarioContext, marker: str, *, at: str, task: str) -> int:
    (job_id,) = lab.enqueue(task)
    proxy = lab.proxy()
    trap = proxy.set_trap(marker, at=at)
    worker = lab.worker("A", via=proxy.target, lease=LONG_LEASE, wait=False)
    where = "before the server has seen it" if at == "request" else "after the server has committed it"
    lab.until(f"a commit of the {task} job is held {where}", trap.caught.is_set)
    trap.drop()
    lab.record.event("the intercepted connection is closed")
    lab.wait_for_state(job_id, "done")
    worker.stop()
    code = worker.wait()
    lab.check("worker-A stopped gracefully", code == 0, code)
    return job_id


def _finish(lab: ScenarioContext) -> None:
    lab.stop_workers()
    invariants.check(lab)
