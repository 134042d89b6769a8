"""Scenarios with half-open TCP connections, where the peer disappears without closing them."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

from .. import invariants, sql_markers
from ..context import ScenarioContext
from ..processes import WorkerProcess
from ..scenario import Scenarios
from ..servers import Server

scenarios = Scenarios("half-open")

LONG_LEASE = 120.0
# The worker has loop, heartbeat and maintenance connections, plus one for its single slot.
SERVICES, SLOTS = 3, 1


@scenarios.add("dropped-requests", "A worker recovers when its requests are dropped on all connections")
def dark_requests(lab: ScenarioContext) -> None:
    _blackhole_connections(lab, at="request")


@scenarios.add(
    "dropped-replies", "A worker recovers when the server's replies are dropped on all connections"
)
def dark_replies(lab: ScenarioContext) -> None:
    _blackhole_connections(lab, at="reply")


def _blackhole_connections(lab: ScenarioContext, *, at: str) -> None:
    """Discard traffic in one direction on all of a worker's connections while a job commits its completion."""
    with tcp_server(lab):
        proxy = lab.proxy()
        worker = lab.worker("A", via=proxy.target, concurrency=SLOTS, lease=LONG_LEASE)
        (warm,) = lab.enqueue("fenced")
        lab.wait_for_state(warm, "done", 1)
        lab.wait_for_query(
            "the heartbeat and maintenance threads have connected",
            "SELECT count(*) = 2 FROM pg_stat_activity WHERE application_name = ANY (%s)",
            [f"pgqueue {worker.id} {role} *" for role in ("heartbeat", "maintenance")],
        )
        trap = proxy.set_trap(sql_markers.END, at=at)
        (job,) = lab.enqueue("fenced")
        lab.until("the commit of the job's complete() block is intercepted", trap.caught.is_set)
        affected = proxy.blackhole(requests=at == "request", replies=at == "reply")
        trap.forward()
        lab.record.event(f"every {at} is now dropped on {affected} connections")
        lab.check("each thread had its own connection", affected >= SERVICES + SLOTS - 1, affected)
        # The worker reads the row to resolve the uncertain commit. If the commit was lost, the job is
        # retried.
        lab.wait_for_state(job, "done", 1 if at == "reply" else 2, within=timedelta(seconds=60))
        (later,) = lab.enqueue("plain")
        lab.wait_for_state(later, "done", 1, within=timedelta(seconds=60))
        lab.until(
            "the half-open connections are closed",
            lambda: _count_connections(lab, worker) <= SERVICES + SLOTS,
            within=timedelta(seconds=30),
        )
        rejections = lab.observer.value("SELECT count(*) FROM django_pgqueue_rejection")
        lab.check("no write was rejected", rejections == 0, rejections)
        _finish(lab, 3)


def _count_connections(lab: ScenarioContext, worker: WorkerProcess) -> int:
    return int(
        lab.observer.value(
            "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE %s", f"pgqueue {worker.id}%"
        )
    )


def _finish(lab: ScenarioContext, jobs: int) -> None:
    lab.stop_workers()
    lab.check_value("every job is done", "SELECT count(*) FROM django_pgqueue_job WHERE state = 'done'", jobs)
    invariants.check(lab)


@contextmanager
def tcp_server(lab: ScenarioContext) -> Iterator[Server]:
    """Run a separate server over TCP, because Unix sockets have no keepalives or acknowledgements."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    server = lab.require_server().sibling(f"far-{port}", tcp=port)
    try:
        server.start()
        lab.target = lab.create_database(server)
        yield server
    finally:
        server.close()
