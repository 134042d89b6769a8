"""What stands still without being dead: a worker whose job holds the interpreter, a child stopped in a message."""

from __future__ import annotations

import os
import signal
from datetime import timedelta

from .. import invariants
from ..chaos import ABORTED, get_child_pids
from ..scenario import Scenarios, Skip
from ..stage import LEASE_SECONDS, ScenarioContext
from ..waiting import pause

scenarios = Scenarios("frozen")


@scenarios.add(
    "interpreter", "A job holds the interpreter: its worker ends and says where, and the job runs elsewhere"
)
def job_holds_gil(stage: ScenarioContext) -> None:
    if not os.path.exists("/proc/self/stat"):
        raise Skip("a worker is watched by what /proc says of it, which this system has not")
    worker = stage.worker("A")
    (job,) = stage.enqueue("hog", seconds=120)
    stage.wait_for_checkpoint(job)
    stage.record.event("no other thread of worker-A can run: it renews nothing and hears no signal")
    code = worker.wait(30)
    stage.check("worker-A was aborted", code == ABORTED, code)
    for words in ("a job holds the GIL", "in hog"):
        stage.check(f"its last words have {words!r}", words in worker.output)
    stage.worker("B")
    stage.wait_for_state(job, "done", 2)
    stage.stop_workers()
    invariants.check(stage)


@scenarios.add(
    "stopped-worker",
    "A worker is stopped for many leases and goes on: no watcher takes it for one that holds up",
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
        stage.record.event(f"worker-A was stopped for {3 * LEASE_SECONDS:g} s, and goes on")
        stage.wait_for_query(
            "it renews its leases",
            "SELECT count(*) = 2 FROM django_pgqueue_job WHERE lease_until > clock_timestamp()",
        )
    stage.open_gate("go")
    for job in (1, 2):
        stage.wait_for_state(job, "done", 1)
    stage.stop_workers()
    invariants.check(stage)


@scenarios.add(
    "child-in-a-message",
    "A child process is stopped, then killed, in the middle of a large message: the pool goes on, and so does its job",
)
def child_killed_mid_message(stage: ScenarioContext) -> None:
    worker = stage.worker("A", concurrency=2, pool="processes", lease=60)
    (job,) = stage.enqueue("bulky", size=1_000_000, gate="return")
    stage.wait_for_checkpoint(job)
    (child,) = stage.observer.run_unrecorded("SELECT pid FROM lab_marks WHERE job_id = %s AND point = 'body'", job)[0]
    stage.check("it is a child of the worker", child in get_child_pids(worker.pid), child)
    worker.freeze()
    stage.open_gate("return")
    stage.wait_for_checkpoint(job, point="returns")
    pause(0.5)  # what it says fills the line, which nobody reads
    os.kill(child, signal.SIGSTOP)
    worker.thaw()
    stage.record.event("the child is stopped while it says what the job has returned; its worker goes on")
    others = stage.enqueue("plain", 20)
    stage.wait_for_query(
        "the other child runs the jobs that come",
        "SELECT count(*) = 20 FROM django_pgqueue_job WHERE id = ANY (%s) AND state = 'done'",
        others,
        within=timedelta(seconds=10),
    )
    os.kill(child, signal.SIGKILL)
    stage.record.event("the child is killed, its message half said")
    stage.wait_for_state(job, "done", 2)
    kinds = stage.observer.run("SELECT kind FROM django_pgqueue_failure WHERE job_id = %s", job)
    stage.check("its attempt has crashed", kinds == [["crashed"]], kinds)
    stage.stop_workers()
    invariants.check(stage)
