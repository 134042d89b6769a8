"""Scenarios that kill a worker at exact points and check that another worker recovers its job."""

from datetime import timedelta

from .. import invariants, sql_markers
from ..context import ScenarioContext
from ..processes import Process
from ..scenario import Scenarios

scenarios = Scenarios("kills")

SINGLE_ATTEMPT_JOBS = 4000
KILLS = 6
SLOTS = 2


@scenarios.add("kill-after-claim", "SIGKILL after a claim commits, before the worker receives the reply")
def after_claim(lab: ScenarioContext) -> None:
    proxy = lab.proxy()
    trap = proxy.set_trap(sql_markers.CLAIM, at="reply")
    lab.enqueue("plain")
    victim = lab.worker("A", via=proxy.target, wait=False)
    lab.until("worker-A's claim is committed and its reply held", trap.caught.is_set)
    lab.check_value(
        "other connections see the job running", "SELECT state FROM django_pgqueue_job", "running"
    )
    _kill(lab, victim)
    trap.drop()
    _reclaim_on_new_worker(lab)
    _check_effects(lab, [["plain", 2]])
    _check_lost_attempt(lab)
    invariants.check(lab)


@scenarios.add(
    "kill-in-transaction", "SIGKILL in a transactional task: its writes are rolled back and retried"
)
def in_transaction(lab: ScenarioContext) -> None:
    lab.enqueue("transactional", gate="go")
    victim = lab.worker("A")
    lab.wait_for_checkpoint(1)
    _kill(lab, victim)
    _check_effects(lab, [])
    lab.open_gate("go")
    _reclaim_on_new_worker(lab)
    _check_effects(lab, [["transactional", 2]])
    invariants.check(lab)


@scenarios.add(
    "kill-single-attempts", "Workers are killed and paused during thousands of jobs: none starts twice"
)
def single_attempts(lab: ScenarioContext) -> None:
    env = {"PGQUEUE_LAB_STARTS": "1"}
    # A dead worker starts nothing, so only a delayed start can show that the start is fenced.
    _delay_start(lab, env)

    lab.enqueue("filler", SINGLE_ATTEMPT_JOBS, max_attempts=1, seconds=0)
    lost_reservations = 0
    for number in range(KILLS):
        victim = lab.worker(
            str(number), concurrency=SLOTS, pool=("threads", "processes")[number % 2], env=env
        )
        starts = lab.random.randrange(200, 400)
        lab.wait_for_query(
            f"{victim.name} has started {starts} jobs",
            "SELECT count(*) >= %s FROM lab_starts WHERE worker = %s",
            starts,
            victim.id,
        )
        _kill(lab, victim)
        lost_reservations += lab.observer.value(
            "SELECT count(*) FROM django_pgqueue_job WHERE state = 'running' AND attempts = 0"
            " AND worker_ids[cardinality(worker_ids)] = %s",
            victim.id,
        )
    lab.worker("last", concurrency=SLOTS, env=env)
    lab.wait_for_all_jobs(within=timedelta(minutes=2))
    lab.stop_workers()

    lab.check("the killed workers had reserved jobs", lost_reservations > 0, lost_reservations)
    lab.check_value("no job started twice", "SELECT count(*) - count(DISTINCT job_id) FROM lab_starts", 0)
    lab.check_value(
        "the delayed start was rejected",
        "SELECT count(*) FROM django_pgqueue_rejection WHERE action = 'start'",
        1,
    )
    lab.check_value(
        "only the jobs that failed have a failure",
        "SELECT count(*) FROM django_pgqueue_failure AS f JOIN django_pgqueue_job AS j ON j.id = f.job_id"
        " WHERE j.state <> 'failed'",
        0,
    )
    # A slot may also have moved on from a job whose row the loop had locked, and the loop saves those in a batch.
    failed = lab.observer.value("SELECT count(*) FROM django_pgqueue_job WHERE state <> 'done'")
    lab.check("each fault failed only a few jobs for each slot", failed <= 3 * SLOTS * (KILLS + 1), failed)
    lab.record.note(f"{failed} jobs failed, and {lost_reservations} reserved jobs ran on another worker.")
    invariants.check(lab)


def _delay_start(lab: ScenarioContext, env: dict[str, str]) -> None:
    """Hold back a paused worker's start until another worker has run the job."""
    # Few jobs keep the pause short. After STUCK_SECONDS, the worker would release the job without awaiting the reply.
    lab.enqueue("filler", 100, max_attempts=1, seconds=0)
    proxy = lab.proxy()
    trap = proxy.set_trap(sql_markers.START, at="before")
    stale = lab.worker("stale", via=proxy.target, env=env)
    lab.until("the start of a reserved job is intercepted", trap.caught.is_set)
    stale.freeze()
    lab.record.event(f"SIGSTOP to {stale.name}")

    lab.worker("successor", env=env)
    lab.wait_for_all_jobs()

    trap.forward()
    stale.thaw()
    lab.record.event(f"SIGCONT to {stale.name}, whose start now reaches the server")
    # The worker waits for its slot before it exits.
    lab.stop_workers()


def _kill(lab: ScenarioContext, process: Process) -> None:
    process.kill()
    lab.record.event(f"SIGKILL to {process.name}")


def _reclaim_on_new_worker(lab: ScenarioContext) -> None:
    lab.worker("B")
    lab.wait_for_state(1, "done", 2)
    lab.stop_workers()


def _check_effects(lab: ScenarioContext, expected: list[list[object]]) -> None:
    rows = lab.observer.run("SELECT kind, generation FROM lab_effects ORDER BY generation")
    lab.check(f"the effects, with their generations, are {expected}", rows == expected, rows)


def _check_lost_attempt(lab: ScenarioContext) -> None:
    rows = lab.observer.run("SELECT kind, generation FROM django_pgqueue_failure")
    lab.check("the lost attempt is on record", rows == [["lease_expired", 1]], rows)
