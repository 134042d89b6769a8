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
def job_holds_gil(lab: ScenarioContext) -> None:
    if not os.path.exists("/proc/self/stat"):
        raise Skip("the watchdog requires /proc")
    worker = lab.worker("A")
    (job,) = lab.enqueue("hog", seconds=120)
    lab.wait_for_checkpoint(job)
    lab.record.event("the job holds the GIL, so worker-A cannot renew leases or handle signals")
    code = worker.wait(30)
    lab.check("worker-A was aborted", code == ABORTED, code)
    for words in ("a job holds the GIL", "in hog"):
        lab.check(f"the worker's output contains {words!r}", words in worker.output)
    lab.worker("B")
    lab.wait_for_state(job, "done", 2)
    lab.stop_workers()
    invariants.check(lab)


@scenarios.add(
    "stopped-worker",
    "The watchdog does not mistake a worker paused by SIGSTOP for a GIL stall",
)
def stopped_worker(lab: ScenarioContext) -> None:
    worker = lab.worker("A", concurrency=2)
    lab.enqueue("outside", 2, gate="go")
    for job in (1, 2):
        lab.wait_for_checkpoint(job)
    for _ in range(2):
        worker.freeze()
        pause(3 * LEASE_SECONDS)
        worker.thaw()
        lab.record.event(f"worker-A was stopped for {3 * LEASE_SECONDS:g} s and has resumed")
        lab.wait_for_query(
            "worker-A renews its leases",
            "SELECT count(*) = 2 FROM django_pgqueue_job WHERE lease_until > clock_timestamp()",
        )
    lab.open_gate("go")
    for job in (1, 2):
        lab.wait_for_state(job, "done", 1)
    lab.stop_workers()
    invariants.check(lab)


@scenarios.add(
    "child-in-a-message",
    "A pool child is paused, then killed, while sending a result: the pool continues and the job is retried",
)
def child_killed_mid_message(lab: ScenarioContext) -> None:
    worker = lab.worker("A", concurrency=2, pool="processes", lease=60)
    (job,) = lab.enqueue("bulky", size=1_000_000, gate="return")
    lab.wait_for_checkpoint(job)
    (child,) = lab.observer.run_unrecorded(
        "SELECT pid FROM lab_marks WHERE job_id = %s AND point = 'body'", job
    )[0]
    lab.check("the job runs in a child process of the worker", child in get_child_pids(worker.pid), child)
    worker.freeze()
    lab.open_gate("return")
    lab.wait_for_checkpoint(job, point="returns")
    pause(0.5)  # Let the result fill the socket buffer while the paused worker is not reading.
    os.kill(child, signal.SIGSTOP)
    worker.thaw()
    lab.record.event("the child is paused while sending its result, and the worker resumes")
    others = lab.enqueue("plain", 20)
    lab.wait_for_query(
        "the other child runs new jobs",
        "SELECT count(*) = 20 FROM django_pgqueue_job WHERE id = ANY (%s) AND state = 'done'",
        others,
        within=timedelta(seconds=10),
    )
    os.kill(child, signal.SIGKILL)
    lab.record.event("the child is killed with its result partly sent")
    lab.wait_for_state(job, "done", 2)
    kinds = lab.observer.run("SELECT kind FROM django_pgqueue_failure WHERE job_id = %s", job)
    lab.check("the attempt is recorded as crashed", kinds == [["crashed"]], kinds)
    lab.stop_workers()
    invariants.check(lab)
