"""Scenarios that kill or stop workers while jobs wait for a concurrency limit or a paused queue."""

from functools import partial

from .. import invariants, sql_markers
from ..context import LEASE_SECONDS, ScenarioContext
from ..scenario import Scenarios

scenarios = Scenarios("limits")

DEPLOYS = 4
PEAK_ACTIVE_JOBS = """
    SELECT max(active) FROM (
        SELECT sum((state IN ('ready', 'running'))::int - (was IN ('ready', 'running'))::int) OVER (ORDER BY n)
                   AS active
        FROM lab_history
    ) AS counted
"""


@scenarios.add(
    "limit-crash-before-admission",
    "SIGKILL between completing a job and unblocking the next: another worker unblocks it",
)
def crash_before_unblock(lab: ScenarioContext) -> None:
    proxy = lab.proxy()
    trap = proxy.set_trap(sql_markers.END, at="reply", isolate=True)
    first, *others = lab.enqueue("fenced", 3, concurrency_limit=1)
    victim = lab.worker("A", via=proxy.target, wait=False)
    lab.until("the first job's completion is committed and its reply held", trap.caught.is_set)
    victim.kill()
    lab.record.event("SIGKILL to worker-A before it unblocks the next job")
    trap.drop()
    lab.wait_for_state(first, "done", 1)
    _check_blocked(lab, others)
    lab.worker("B")
    lab.wait_for_all_jobs()
    lab.stop_workers()
    _check_one_at_a_time(lab)
    invariants.check(lab)


@scenarios.add(
    "paused-queue", "In a paused queue, jobs are not claimed or reclaimed, but expires_at still applies"
)
def paused_queue(lab: ScenarioContext) -> None:
    (lost,) = lab.enqueue("plain", gate="go")
    victim = lab.worker("A")
    lab.wait_for_checkpoint(lost)
    lab.observer.run(
        "INSERT INTO django_pgqueue_queue (name, paused_at) VALUES ('default', statement_timestamp())"
    )
    victim.kill()
    lab.record.event("SIGKILL to worker-A; the queue of its job is paused")
    (waiting,), (late,) = lab.enqueue("plain"), lab.enqueue("plain")
    lab.observer.run(
        "UPDATE django_pgqueue_job SET expires_at = statement_timestamp() + interval '1 second' WHERE id = %s",
        late,
    )
    lab.worker("B")
    lab.wait_for_state(late, "cancelled", 0)
    lab.wait_for_query(
        "the lease has been expired for a full lease period",
        f"SELECT lease_until + interval '{LEASE_SECONDS} seconds' < clock_timestamp() FROM django_pgqueue_job"
        " WHERE id = %s",
        lost,
    )
    rows = lab.observer.run(
        "SELECT id, state, generation FROM django_pgqueue_job WHERE id <> %s ORDER BY id", late
    )
    lab.check("no worker claimed the other jobs", rows == [[lost, "running", 1], [waiting, "ready", 0]], rows)
    lab.observer.run("UPDATE django_pgqueue_queue SET paused_at = NULL")
    lab.open_gate("go")
    lab.wait_for_state(lost, "done", 2)
    lab.wait_for_state(waiting, "done", 1)
    lab.stop_workers()
    invariants.check(lab)


@scenarios.add(
    "rolling-deploy", "Workers are replaced during a job with a limit of one: two runs never overlap"
)
def rolling_deploy(lab: ScenarioContext) -> None:
    start_worker = partial(lab.worker, pool="processes", concurrency=2, more=["--shutdown-timeout", "0.2"])
    lab.enqueue("tidy", 2, concurrency_limit=1, gate="go")
    old = start_worker("0")
    for deploy in range(1, DEPLOYS + 1):
        lab.wait_for_query(f"{old.name} is running a job", "SELECT count(*) = %s FROM lab_marks", deploy)
        new = start_worker(str(deploy))
        old.stop()
        lab.record.event(f"SIGTERM to {old.name}")
        lab.check(f"{old.name} stopped gracefully", old.wait(30) == 0, old.returncode)
        old = new
    lab.open_gate("go")
    lab.wait_for_all_jobs()
    lab.stop_workers()

    steps = [kind for (kind,) in lab.observer.run("SELECT kind FROM lab_effects ORDER BY n")]
    lab.check("each run ended before the next started", steps == ["started", "ended"] * (DEPLOYS + 2), steps)
    lab.check_value("the deploys used no attempt", "SELECT max(attempts) FROM django_pgqueue_job", 1)
    invariants.check(lab)


def _check_blocked(lab: ScenarioContext, job_ids: list[int]) -> None:
    rows = lab.observer.run(
        "SELECT state, generation FROM django_pgqueue_job WHERE id = ANY (%s::bigint[])", job_ids
    )
    lab.check("the other jobs are still blocked", rows == [["blocked", 0]] * len(job_ids), rows)


def _check_one_at_a_time(lab: ScenarioContext) -> None:
    lab.check_value("at most one job was ready or running at any time", PEAK_ACTIVE_JOBS, 1)
