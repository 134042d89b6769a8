"""A scenario in which a network partition separates a worker from the server."""

from datetime import timedelta

from .. import invariants
from ..context import ScenarioContext
from ..scenario import Scenarios

scenarios = Scenarios("network")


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
    lab.stop_workers()
    invariants.check(lab)
