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
def terminate_all(stage: ScenarioContext) -> None:
    for task in ("plain", "fenced", "transactional"):
        stage.enqueue(task, 40, seconds=0.05)
    for letter in "AB":
        stage.worker(letter, concurrency=4)
    ended = 0
    for _ in range(8):
        ended += stage.observer.value(TERMINATE, "pgqueue worker-%")
        pause(0.2)
    stage.record.event("all worker connections were terminated eight times")
    stage.record.measurement("sessions ended", ended)
    stage.wait_for_all_jobs(within=timedelta(minutes=1))
    stage.stop_workers()
    stage.check_value(
        "every job is done", "SELECT count(*) FROM django_pgqueue_job WHERE state = 'done'", 120
    )
    invariants.check(stage)


@scenarios.add(
    "terminate-heartbeat", "The heartbeat connection is terminated repeatedly: the job keeps its lease"
)
def terminate_heartbeat(stage: ScenarioContext) -> None:
    if stage.place.pooled:
        raise Skip("the heartbeat has no dedicated backend behind a pooler")
    stage.enqueue("plain", gate="go")
    stage.worker("A", lease=2 * LEASE_SECONDS)
    stage.wait_for_checkpoint(1)
    stage.worker("B", lease=2 * LEASE_SECONDS)
    ends = stage.observer.value("SELECT lease_until + interval '4 seconds' FROM django_pgqueue_job")
    ended = 0
    while stage.observer.value("SELECT clock_timestamp() < %s", ends):
        ended += stage.observer.value(TERMINATE, "pgqueue worker-A%heartbeat")
        pause(0.7)
    stage.record.event("the heartbeat connection was terminated repeatedly for two lease periods")
    stage.record.measurement("sessions ended", ended)
    stage.check("at least one heartbeat connection was terminated", ended > 0, ended)
    stage.open_gate("go")
    stage.wait_for_state(1, "done", 1)
    stage.stop_workers()
    invariants.check(stage)


@scenarios.add("terminate-listener", "The LISTEN connection is terminated: new jobs still run")
def terminate_listener(stage: ScenarioContext) -> None:
    if stage.place.pooled:
        raise Skip("the worker loop has no dedicated backend behind a pooler")
    stage.worker("A")
    (first,) = stage.enqueue("plain")
    stage.wait_for_state(first, "done", 1)
    ended = stage.observer.value(TERMINATE, "pgqueue worker-A%loop")
    stage.record.event("pg_terminate_backend on the loop's connection")
    stage.check("the worker loop's connection was terminated", ended == 1, ended)
    (second,) = stage.enqueue("plain")
    stage.wait_for_state(second, "done", 1)
    stage.stop_workers()
    invariants.check(stage)


@scenarios.add("read-only", "The database is temporarily read-only during a job: the job is completed once")
def read_only(stage: ScenarioContext) -> None:
    jobs = [*stage.enqueue("outside", gate="go"), *stage.enqueue("plain")]
    worker = stage.worker("A", lease=60)
    stage.wait_for_checkpoint(jobs[0])
    try:
        _set_read_only(stage, "on")
        _run_read_write(stage, "INSERT INTO lab_gates VALUES ('go')")
        worker.wait_for_output("database is unavailable")
        stage.record.event("worker-A has tried to write the job's outcome")
        stage.check_value(
            "the job stays running while the database is read-only",
            f"SELECT state FROM django_pgqueue_job WHERE id = {jobs[0]}",
            "running",
        )
    finally:
        # A running worker could reconnect and start the second job just before all connections are terminated.
        worker.freeze()
        _set_read_only(stage, "off")
        worker.thaw()
    for job_id in jobs:
        stage.wait_for_state(job_id, "done", 1)
    stage.stop_workers()
    stage.check_value("no attempt was recorded as failed", "SELECT count(*) FROM django_pgqueue_failure", 0)
    invariants.check(stage)


def _set_read_only(stage: ScenarioContext, value: str) -> None:
    statement = f'ALTER DATABASE "{stage.target.name}" SET default_transaction_read_only = {value}'
    _run_read_write(stage, statement)
    # Terminate every backend, this one last, because a pooler could assign any of them to the worker.
    stage.observer.value(
        "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE datname = current_database()"
        " AND pid <> pg_backend_pid() AND backend_type = 'client backend'"
    )
    stage.observer.run_unrecorded("SELECT pg_terminate_backend(pg_backend_pid())")
    stage.observer.reconnect()
    stage.record.event("all connections are terminated so that the setting takes effect")


def _run_read_write(stage: ScenarioContext, statement: str) -> None:
    """Run a statement in a READ WRITE transaction. A SET would leak into a pooled connection."""
    stage.observer.run_unrecorded("BEGIN READ WRITE")
    stage.observer.run(statement)
    stage.observer.run_unrecorded("COMMIT")
