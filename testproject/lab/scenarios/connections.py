"""Scenarios in which the server terminates a worker's connections or becomes read-only."""

from __future__ import annotations

from datetime import timedelta

from .. import invariants
from ..context import LEASE_SECONDS, ScenarioContext
from ..scenario import Scenarios, Skip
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


@scenarios.add(
    "terminate-heartbeat", "The heartbeat connection is terminated repeatedly: the job keeps its lease"
)
def terminate_heartbeat(lab: ScenarioContext) -> None:
    if lab.place.pooled:
        raise Skip("the heartbeat has no dedicated backend behind a pooler")
    lab.enqueue("plain", gate="go")
    lab.worker("A", lease=2 * LEASE_SECONDS)
    lab.wait_for_checkpoint(1)
    lab.worker("B", lease=2 * LEASE_SECONDS)
    ends = lab.observer.value("SELECT lease_until + interval '4 seconds' FROM django_pgqueue_job")
    ended = 0
    while lab.observer.value("SELECT clock_timestamp() < %s", ends):
        ended += lab.observer.value(TERMINATE, "pgqueue worker-A%heartbeat")
        pause(0.7)
    lab.record.event("the heartbeat connection was terminated repeatedly for two lease periods")
    lab.record.measurement("sessions ended", ended)
    lab.check("at least one heartbeat connection was terminated", ended > 0, ended)
    lab.open_gate("go")
    lab.wait_for_state(1, "done", 1)
    lab.stop_workers()
    invariants.check(lab)


@scenarios.add("terminate-listener", "The LISTEN connection is terminated: new jobs still run")
def terminate_listener(lab: ScenarioContext) -> None:
    if lab.place.pooled:
        raise Skip("the worker loop has no dedicated backend behind a pooler")
    lab.worker("A")
    (first,) = lab.enqueue("plain")
    lab.wait_for_state(first, "done", 1)
    ended = lab.observer.value(TERMINATE, "pgqueue worker-A%loop")
    lab.record.event("pg_terminate_backend on the loop's connection")
    lab.check("the worker loop's connection was terminated", ended == 1, ended)
    (second,) = lab.enqueue("plain")
    lab.wait_for_state(second, "done", 1)
    lab.stop_workers()
    invariants.check(lab)


@scenarios.add("read-only", "The database is temporarily read-only during a job: the job is completed once")
def read_only(lab: ScenarioContext) -> None:
    jobs = [*lab.enqueue("outside", gate="go"), *lab.enqueue("plain")]
    worker = lab.worker("A", lease=60)
    lab.wait_for_checkpoint(jobs[0])
    try:
        _set_read_only(lab, "on")
        _run_read_write(lab, "INSERT INTO lab_gates VALUES ('go')")
        worker.wait_for_output("database is unavailable")
        lab.record.event("worker-A has tried to write the job's outcome")
        lab.check_value(
            "the job stays running while the database is read-only",
            f"SELECT state FROM django_pgqueue_job WHERE id = {jobs[0]}",
            "running",
        )
    finally:
        # A running worker could reconnect and start the second job just before all connections are terminated.
        worker.freeze()
        _set_read_only(lab, "off")
        worker.thaw()
    for job_id in jobs:
        lab.wait_for_state(job_id, "done", 1)
    lab.stop_workers()
    lab.check_value("no attempt was recorded as failed", "SELECT count(*) FROM django_pgqueue_failure", 0)
    invariants.check(lab)


def _set_read_only(lab: ScenarioContext, value: str) -> None:
    statement = f'ALTER DATABASE "{lab.target.name}" SET default_transaction_read_only = {value}'
    _run_read_write(lab, statement)
    # Terminate every backend, this one last, because a pooler could assign any of them to the worker.
    lab.observer.value(
        "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE datname = current_database()"
        " AND pid <> pg_backend_pid() AND backend_type = 'client backend'"
    )
    lab.observer.run_unrecorded("SELECT pg_terminate_backend(pg_backend_pid())")
    lab.observer.reconnect()
    lab.record.event("all connections are terminated so that the setting takes effect")


def _run_read_write(lab: ScenarioContext, statement: str) -> None:
    """Run a statement in a READ WRITE transaction. A SET would leak into a pooled connection."""
    lab.observer.run_unrecorded("BEGIN READ WRITE")
    lab.observer.run(statement)
    lab.observer.run_unrecorded("COMMIT")
