"""Scenarios with clock skew and with PgBouncer in transaction mode."""

import subprocess
from datetime import timedelta

from .. import invariants
from ..context import LEASE_SECONDS, ScenarioContext
from ..pgbouncer import PgBouncer
from ..scenario import Scenarios
from ..target import Target

scenarios = Scenarios("surroundings")

CLOCK_SKEW = "10m"


@scenarios.add(
    "clocks", f"Worker clocks are skewed by {CLOCK_SKEW}: leases depend only on the database clock"
)
def clocks(lab: ScenarioContext) -> None:
    faketime = lab.require_program("faketime")
    lab.enqueue("outside", 2, gate="long")
    lab.enqueue("plain", 10)
    lab.worker("A", concurrency=4, env=_get_faketime_env(faketime, f"+{CLOCK_SKEW}"))
    lab.worker("B", concurrency=4, env=_get_faketime_env(faketime, f"-{CLOCK_SKEW}"))
    lab.record.event(f"worker-A's clock is {CLOCK_SKEW} ahead, worker-B's {CLOCK_SKEW} behind")
    for job_id in (1, 2):
        lab.wait_for_checkpoint(job_id)
    lab.wait_for_query(
        "the long jobs have outlasted their first lease twice",
        "SELECT clock_timestamp() > max(started_at) + %s * interval '1 second' FROM django_pgqueue_job WHERE id <= 2",
        3 * LEASE_SECONDS,
    )
    # The generation does not show this: it also increases after a worker releases a prefetched job.
    lab.check_value("nothing was reclaimed", "SELECT count(*) FROM django_pgqueue_failure", 0)
    lab.check_value("no write was rejected", "SELECT count(*) FROM django_pgqueue_rejection", 0)
    (orphan,) = lab.enqueue("outside", gate="orphan")
    lab.wait_for_checkpoint(orphan)
    lab.record.measurement("the wrong clock of", _owner(lab, orphan))
    for process in lab.processes:
        if _owner(lab, orphan) == process.name:
            process.kill()
        else:
            lab.record.names[process.name] = "the other worker"
    lab.record.event("SIGKILL to the worker that runs the newest job, so that the other worker reclaims it")
    lab.open_gate("orphan")
    lab.open_gate("long")
    lab.wait_for_all_jobs()
    lab.check_value(
        "the orphan was reclaimed once, when its lease had expired",
        f"SELECT generation FROM django_pgqueue_job WHERE id = {orphan}",
        2,
    )
    early = lab.observer.value(
        "SELECT count(*) FROM django_pgqueue_failure WHERE kind = 'lease_expired'"
        " AND created_at < substring(message from "
        "'expired at (.+?);')::timestamptz"
    )
    lab.check("no job was reclaimed before its lease expired on the database clock", early == 0, early)
    lab.stop_workers()
    invariants.check(lab)


@scenarios.add("pgbouncer", "A worker is killed behind PgBouncer in transaction mode: no job is lost")
def pgbouncer(lab: ScenarioContext) -> None:
    lab.require_program("pgbouncer")
    with PgBouncer(lab.target, mode="transaction", pool_size=4, log=lab.folder / "pgbouncer.log") as pooler:
        lab.record.event("pgbouncer started: pool_mode = transaction, 4 server connections")
        _kill_worker_behind_pooler(lab, pooler.target)


def _kill_worker_behind_pooler(lab: ScenarioContext, pooled: Target) -> None:
    for task in ("plain", "fenced", "transactional"):
        lab.enqueue(task, 40, seconds=0.02)
    victim = lab.worker("A", via=pooled, concurrency=4, listen=False)
    lab.wait_for_query(
        "some jobs are done", "SELECT count(*) >= 10 FROM django_pgqueue_job WHERE state = 'done'"
    )
    victim.kill()
    lab.record.event("SIGKILL to worker-A")
    survivor = lab.worker("B", via=pooled, concurrency=4, listen=False)
    lab.wait_for_all_jobs(within=timedelta(minutes=1))
    # The slots share the server's connections, so a statement that one of them prepared would fail their starts.
    lab.enqueue("reservable", 200, max_attempts=1)
    lab.wait_for_all_jobs(within=timedelta(minutes=1))
    lab.stop_workers()
    lab.check_value("every job is done", "SELECT count(*) FROM django_pgqueue_job WHERE state = 'done'", 320)
    lab.check_value(
        "some jobs were reserved", "SELECT bool_or(result = 'true') FROM django_pgqueue_job", True
    )
    lab.check("no start failed", "its start could not be saved" not in survivor.output)
    invariants.check(lab)


def _get_faketime_env(faketime: str, offset: str) -> dict[str, str]:
    """Return the faketime environment variables that offset the wall clock but not the monotonic clock."""
    shown = subprocess.run(
        [faketime, "-m", "-f", offset, "env"], capture_output=True, text=True, check=True
    ).stdout
    pairs = (line.partition("=") for line in shown.splitlines())
    env = {name: value for name, _, value in pairs if name in ("LD_PRELOAD", "FAKETIME")}
    return {**env, "FAKETIME_DONT_FAKE_MONOTONIC": "1", "DONT_FAKE_MONOTONIC": "1"}


def _owner(lab: ScenarioContext, job_id: int) -> str:
    worker = str(lab.observer.value("SELECT worker_ids[1] FROM django_pgqueue_job WHERE id = %s", job_id))
    return worker.rpartition("-")[0]
