"""A scenario in which the server terminates the connections of busy workers."""

from datetime import timedelta

from .. import invariants
from ..context import ScenarioContext
from ..scenario import Scenarios
from ..waiting import pause

scenarios = Scenarios("sessions")

TERMINATE = (
    "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity"
    " WHERE datname = current_database() AND application_name LIKE %s"
)


@scenarios.add("terminate-all", "All connections of two busy workers are terminated repeatedly")
def terminate_all(lab: ScenarioContext) -> None:
    for task in ("plain", "fenced", "transactional"):
        lab.enqueue(task, 40, seconds=0.05)
    for letter in "AB":
        lab.worker(letter, concurrency=4)
    ended = 0
    for _ in range(8):
        ended += lab.observer.value(TERMINATE, "pgqueue worker-%")
        pause(0.2)
    lab.record.event("all worker connections were terminated eight times")
    lab.record.measurement("sessions ended", ended)
    lab.wait_for_all_jobs(within=timedelta(minutes=1))
    lab.stop_workers()
    lab.check_value("every job is done", "SELECT count(*) FROM django_pgqueue_job WHERE state = 'done'", 120)
    invariants.check(lab)
