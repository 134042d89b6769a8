"""Scenarios with stalled processes: a job that holds the GIL, a paused worker and a paused pool child."""

from __future__ import annotations

import os
import signal
from datetime import timedelta

from .. import invariants
from ..chaos import ABORTED, get_child_pids
from ..context import LEASE_SECONDS, ScenarioContext
from ..scenario import Scenarios, Skip
from ..waiting import pause

scenarios = Scenarios("frozen")


@scenarios.add(
    "interpreter", "A job holds the GIL: its worker aborts with a traceback, and the job is reclaimed"
)
def job_holds_gil(stage: ScenarioContext) -> None:
    if not os.path.exists("/proc/self/stat"):
        raise Skip("the watchdog requires /proc")
    worker = stage.worker("A")
    (job,) = stage.enqueue("hog", seconds=120)
    stage.wait_for_checkpoint(job)
    stage.record.event("the job holds the GIL, so worker-A cannot renew leases or handle signals")
    code = worker.wait(30)
    stage.check("worker-A was aborted", code == ABORTED, code)
    for words in ("a job holds the GIL", "in hog"):
        stage.check(f"the worker's output contains {words!r}", words in worker.output)
    stage.worker("B")
    stage.wait_for_state(job, "done", 2)
    stage.stop_workers()
    invariants.check(stage)


@scenarios.add(
    "stopped-worker",
    "The watchdog does not mistake a worker paused by SIGSTOP for a GIL stall",
)
def stopped_worker(stage: ScenarioContext) -> None:
    worker = stage.worker("A", concurrency=2)
    stage.enqueue("outside", 2, gate="go")
    for job in (1, 2):
        stage.wait_for_checkpoint(job)
    for _ in range(2):
        worker.freeze()
        pause(3 * LEASE_SECONDS)
        worker.thaw()
        stage.record.event(f"worker-A was stopped for {3 * LEASE_SECONDS:g} s and has resumed")
        stage.wait_for_query(
            "worker-A renews its leases",
            "SELECT count(*) = 2 FROM django_pgqueue_job WHERE lease_until > clock_timestamp()",
        )
    stage.open_gate("go")
    for job in (1, 2):
        stage.wait_for_state(job, "done", 1)
    stage.stop_workers()
    invariants.check(stage)


@scenarios.add(
    "child-in-a-message",
    "A pool child is paused, then killed, while sending a result: the pool continues and the job is retried",
)
def child_killed_mid_message(stage: ScenarioContext) -> None:
    worker = stage.worker("A", concurrency=2, pool="processes", lease=60)
    (job,) = stage.enqueue("bulky", size=1_000_000, gate="return")
    stage.wait_for_checkpoint(job)
    (child,) = stage.observer.run_unrecorded(
        "SELECT pid FROM lab_marks WHERE job_id = %s AND point = 'body'", job
    )[0]
    stage.check("the job runs in a child process of the worker", child in get_child_pids(worker.pid), child)
    worker.freeze()
    stage.open_gate("return")
    stage.wait_for_checkpoint(job, point="returns")
    pause(0.5)  # Let the result fill the socket buffer while the paused worker is not reading.
    os.kill(child, signal.SIGSTOP)
    worker.thaw()
    stage.record.event("the child is paused while sending its result, and the worker resumes")
    others = stage.enqueue("plain", 20)
    stage.wait_for_query(
        "the other child runs new jobs",
        "SELECT count(*) = 20 FROM django_pgqueue_job WHERE id = ANY (%s) AND state = 'done'",
        others,
        within=timedelta(seconds=10),
    )
    os.kill(child, signal.SIGKILL)
    stage.record.event("the child is killed with its result partly sent")
    stage.wait_for_state(job, "done", 2)
    kinds = stage.observer.run("SELECT kind FROM django_pgqueue_failure WHERE job_id = %s", job)
    stage.check("the attempt is recorded as crashed", kinds == [["crashed"]], kinds)
    stage.stop_workers()
    invariants.check(stage)
