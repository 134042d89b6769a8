"""Half-open connections: the other side is gone without a word. On a server of the lab's own that listens on TCP."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

from .. import invariants, points
from ..processes import WorkerProcess
from ..scenario import Scenarios
from ..servers import Server
from ..stage import LEASE_SECONDS, ScenarioContext

scenarios = Scenarios("dark")

# DESIGN: what a host that is gone held is taken up again within its lease and this.
GRACE = timedelta(seconds=15)
LONG_LEASE = 120.0
# The worker's own sessions: loop, heartbeat, upkeep. And one for its only job.
SERVICES, SLOTS = 3, 1


@scenarios.add(
    "power-cut", "A worker's host is gone in the middle of a claim's commit, then of a job's own commit"
)
def power_cut(stage: ScenarioContext) -> None:
    with tcp_server(stage):
        proxy = stage.proxy()
        for letter, marker, task, count in (("A", points.CLAIM, "plain", 32), ("B", points.END, "fenced", 1)):
            trap = proxy.set_trap(marker, at="request")
            worker = stage.worker(letter, via=proxy.target, concurrency=count, listen=False, wait=False)
            stage.enqueue(task, count)
            what = "the claim" if marker == points.CLAIM else "the job's own completion"
            stage.until(f"the commit of {what} is on its way", trap.caught.is_set)
            proxy.blackhole()
            worker.kill()
            stage.record.event(f"the host of worker-{letter} is gone: no packet of it comes or is answered")
            gone_at = time.monotonic()
            survivor = stage.worker("C" if letter == "A" else "D", concurrency=4)
            limit = timedelta(seconds=LEASE_SECONDS) + GRACE
            stage.wait_for_all_jobs(within=limit + timedelta(seconds=10))
            elapsed = time.monotonic() - gone_at
            stage.check(
                f"what it held ended within its lease and {GRACE.seconds} s", elapsed < limit.total_seconds()
            )
            stage.record.measurement(f"seconds after the power cut in {what}", round(elapsed, 1))
            survivor.stop()
            survivor.wait()
        _finish(stage, 33)


@scenarios.add("dark-requests", "What a worker says is swallowed, on each of its connections: it goes on")
def dark_requests(stage: ScenarioContext) -> None:
    _blackhole_connections(stage, at="request")


@scenarios.add(
    "dark-replies", "What the server says is swallowed, on each connection of a worker: it goes on"
)
def dark_replies(stage: ScenarioContext) -> None:
    _blackhole_connections(stage, at="reply")


def _blackhole_connections(stage: ScenarioContext, *, at: str) -> None:
    """Discard traffic in one direction on all of a worker's connections while a job commits its completion."""
    with tcp_server(stage):
        proxy = stage.proxy()
        worker = stage.worker("A", via=proxy.target, concurrency=SLOTS, lease=LONG_LEASE)
        (warm,) = stage.enqueue("fenced")
        stage.wait_for_state(warm, "done", 1)
        stage.wait_for_query(
            "the heartbeat and maintenance threads have connected",
            "SELECT count(*) = 2 FROM pg_stat_activity WHERE application_name = ANY (%s)",
            [f"pgqueue {worker.id} {role}" for role in ("heartbeat", "maintenance")],
        )
        trap = proxy.set_trap(points.END, at=at)
        (job,) = stage.enqueue("fenced")
        stage.until("the commit of the job's own block is held", trap.caught.is_set)
        dark = proxy.blackhole(requests=at == "request", replies=at == "reply")
        trap.forward()
        stage.record.event(f"{dark} connections are dark: every {at} on them is swallowed")
        stage.check("each thread had its own", dark >= SERVICES + SLOTS - 1, dark)
        # Settled by the row: a commit that never came is an error of the attempt, one that did is its end.
        stage.wait_for_state(job, "done", 1 if at == "reply" else 2, within=timedelta(seconds=60))
        (later,) = stage.enqueue("plain")
        stage.wait_for_state(later, "done", 1, within=timedelta(seconds=60))
        stage.until(
            "the dark sessions are ended, and none is there twice",
            lambda: _count_connections(stage, worker) <= SERVICES + SLOTS,
            within=timedelta(seconds=30),
        )
        rejections = stage.observer.value("SELECT count(*) FROM django_pgqueue_rejection")
        stage.check("nothing was refused", rejections == 0, rejections)
        _finish(stage, 3)


def _count_connections(stage: ScenarioContext, worker: WorkerProcess) -> int:
    return int(
        stage.observer.value(
            "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE %s", f"pgqueue {worker.id}%"
        )
    )


def _finish(stage: ScenarioContext, jobs: int) -> None:
    stage.stop_workers()
    stage.check_value(
        "every job is done", "SELECT count(*) FROM django_pgqueue_job WHERE state = 'done'", jobs
    )
    invariants.check(stage)


@contextmanager
def tcp_server(stage: ScenarioContext) -> Iterator[Server]:
    """Run a server of this scenario's own, reached by TCP: only that has keepalives and acknowledgements."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    server = stage.require_server().sibling(f"far-{port}", tcp=port)
    try:
        server.start()
        stage.target = stage.create_database(server)
        yield server
    finally:
        server.close()
