"""The soak test: random faults under a constant backlog. Run by `.ci/nightly` and by `--only soak`.

Each round injects one fault per second, lets the workers recover, and then kills one worker while nothing else is
wrong. Recovery from that controlled crash is timed with no allowances. Recovery during the random faults is timed by
`measure_reclaim_delay()`, which leaves out the injected outages.
"""

import json
import os
import time
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from django_pgqueue.jobs.reclaim import GRACE_AFTER_OUTAGE_SECONDS

from .. import invariants
from ..chaos import ABORTED, CONCURRENCY, CONNECTION_ERRORS, MAX_CONNECTIONS, FaultInjector
from ..context import LEASE_SECONDS, TASKS, ScenarioContext
from ..scenario import Scenarios
from ..servers import Server
from ..waiting import pause, until
from .half_open import tcp_server

scenarios = Scenarios("soak")

# Task, share of the jobs, arguments.
MIX: tuple[tuple[str, int, dict[str, Any]], ...] = (
    ("plain", 25, {}),
    ("fenced", 30, {}),
    ("transactional", 30, {}),
    ("mail", 10, {"fail_first": True}),
    ("flaky", 5, {"failures": 2}),
    ("bulky", 3, {}),
)
MANY_ATTEMPTS = 1000
# Each of these maps a value to its share of the jobs.
DURATIONS = {0.0: 35, 0.01: 35, 0.2: 27, 1.0: 3}
PRIORITIES = {-10: 20, 0: 50, 10: 20, 100: 10}
ATTEMPT_LIMITS = {1: 10, 2: 10, 5: 20, MANY_ATTEMPTS: 60}
# The backlog's jobs are short enough to be prefetched. They have the lowest priority, so they starve no other job.
BACKLOG_SIZE = 500
BACKLOG_JOB_SECONDS = 0.03
SINGLE_ATTEMPT_BURST = 100
ROUND_SECONDS = 60
# A job must be reclaimed within this time after its lease expires.
RECOVERY_SECONDS = 5.0
# The documented bound while the database or the worker is slow, as they are during the random faults.
SLOW_RECOVERY_SECONDS = 15.0
TICK_SECONDS = 0.1
DRAINS_WITHIN = timedelta(minutes=3)

# Checks that the queue's tables explain every repeated execution. Each query returns the violations.
STARTS = {
    "no claim was started twice": "SELECT job_id FROM lab_starts GROUP BY job_id, generation HAVING count(*) > 1",
    "no job with max_attempts=1 was started twice": """
        SELECT s.job_id FROM lab_starts AS s JOIN django_pgqueue_job AS j ON j.id = s.job_id
        WHERE j.max_attempts = 1 GROUP BY s.job_id HAVING count(*) > 1""",
    "every start but the last of a job is explained by a failure, an event or a rejection of its generation": """
        SELECT DISTINCT s.job_id FROM lab_starts AS s
        WHERE EXISTS (SELECT FROM lab_starts AS later WHERE later.job_id = s.job_id AND later.generation > s.generation)
          AND NOT EXISTS (SELECT FROM django_pgqueue_failure AS f
                          WHERE f.job_id = s.job_id AND f.generation = s.generation)
          AND NOT EXISTS (SELECT FROM django_pgqueue_event AS e
                          WHERE e.job_id = s.job_id AND e.generation = s.generation)
          AND NOT EXISTS (SELECT FROM django_pgqueue_rejection AS r
                          WHERE r.job_id = s.job_id AND r.generation = s.generation)""",
}

ENQUEUE = """
    INSERT INTO django_pgqueue_job (task, payload, priority, max_attempts)
    SELECT * FROM jsonb_to_recordset(%s::jsonb) AS new (task text, payload jsonb, priority int, max_attempts int)
"""

NOW = "SELECT date_part('epoch', clock_timestamp())"

# Expired jobs that no worker can reclaim, because a stopped or disconnected worker still holds the row lock.
LOCKED_EXPIRED_JOBS = """
    SELECT id, generation, date_part('epoch', clock_timestamp()) FROM django_pgqueue_job
    WHERE state = 'running' AND lease_until < statement_timestamp() AND id NOT IN (
        SELECT id FROM django_pgqueue_job
        WHERE state = 'running' AND lease_until < statement_timestamp() FOR SHARE SKIP LOCKED)
"""

# A stopped worker can commit a claim after its lease has expired. Until then, no other session sees the lease.
VISIBLE_EXPIRED_JOBS = """
    SELECT id, generation, date_part('epoch', statement_timestamp()) FROM django_pgqueue_job
    WHERE state = 'running' AND lease_until < statement_timestamp()
"""

# The fields of LostLease, in order.
LOST_LEASES = """
    SELECT f.job_id, f.generation, f.worker, date_part('epoch', f.claimed_at), date_part('epoch', h.was_lease_until),
           date_part('epoch', h.at), h.state = 'failed',
           h.state <> 'failed' AND row_number() OVER (PARTITION BY f.job_id ORDER BY f.generation) >= 2
    FROM django_pgqueue_failure AS f
    JOIN lab_history AS h ON h.job_id = f.job_id AND h.was_generation = f.generation AND h.was = 'running'
    WHERE f.kind = 'lease_expired'
"""

READY_CLAIM_TIMES = """
    SELECT worker, array_agg(date_part('epoch', at) ORDER BY at) FROM lab_history
    WHERE was = 'ready' AND state = 'running' GROUP BY worker
"""

RECENTLY_CLAIMING_WORKERS = """
    SELECT DISTINCT worker FROM (SELECT * FROM lab_history ORDER BY n DESC LIMIT 2000) AS recent
    WHERE state = 'running' AND at > clock_timestamp() - interval '1 second'
"""

ONLY_BACKLOG_IS_READY = f"""
    SELECT count(*) = 0 FROM django_pgqueue_job WHERE state = 'ready' AND task <> '{TASKS}.filler'
"""

READY_SINGLE_ATTEMPTS = "SELECT count(*) FROM django_pgqueue_job WHERE state = 'ready' AND max_attempts = 1"

HELD_JOBS = """
    SELECT count(*) FROM django_pgqueue_job
    WHERE state = 'running' AND worker_ids[cardinality(worker_ids)] = %s AND max_attempts <= %s
"""

UNEXPLAINED_OUTCOMES = f"""
    SELECT id FROM django_pgqueue_job AS j
    WHERE state <> 'done' AND NOT (
        state = 'failed' AND max_attempts < {MANY_ATTEMPTS}
        AND max_attempts = (SELECT count(*) FROM django_pgqueue_failure WHERE job_id = j.id))
"""


@dataclass(frozen=True, slots=True)
class LostLease:
    """An expired lease whose job was reclaimed or failed. Times are epoch seconds on the database clock."""

    job_id: int
    generation: int
    worker: str
    claimed_at: float
    expired_at: float
    recovered_at: float
    is_failed: bool = False
    is_isolated: bool = False  # The job has lost two leases, so the recovery bound does not apply.


@scenarios.add(
    "soak",
    "One random worker, network or server fault per second, for several minutes",
    by_default=False,
)
def soak(lab: ScenarioContext) -> None:
    with ExitStack() as stack:
        server = None
        if lab.place.server is not None:
            server = stack.enter_context(tcp_server(lab))
        _soak(lab, server)


def _soak(lab: ScenarioContext, server: Server | None) -> None:
    seconds = float(os.environ.get("PGQUEUE_SOAK_SECONDS", "600"))
    jobs = int(os.environ.get("PGQUEUE_SOAK_JOBS", "20000"))
    lab.record.event("PGQUEUE_SOAK_SECONDS and PGQUEUE_SOAK_JOBS set the duration and the number of jobs")
    chaos = FaultInjector(lab, server)
    run = SoakRun(lab, chaos)
    began = time.monotonic()
    rounds = max(round(seconds / ROUND_SECONDS), 2)
    for number in range(rounds):
        run.inject_faults(seconds / rounds, jobs // rounds)
        run.wait_for_healthy_workers()
        run.crash_worker(single_attempts=number % 2 == 1)
        lab.record.note(
            f"{time.monotonic() - began:6.0f} s: round {number + 1} of {rounds}, {run.enqueued} jobs enqueued,"
            f" {chaos.fault_counts.total()} faults"
        )
    lab.wait_for_all_jobs(within=DRAINS_WITHIN, on_poll=chaos.clear_faults)
    lab.record.measurement("seconds", round(time.monotonic() - began, 1))
    lab.record.measurement("faults", dict(chaos.fault_counts))
    lab.record.measurement("blackholed job connections that the lab closed", chaos.closed_job_connections)
    chaos.stop()
    run.check_recovery()
    _check_results(lab, run.enqueued, chaos)
    invariants.check(lab)


class SoakRun:
    """Drives the load and the faults, and collects the observations that the recovery checks need."""

    def __init__(self, lab: ScenarioContext, chaos: FaultInjector) -> None:
        self._stage = lab
        self._chaos = chaos
        self._clock_offset: float = lab.observer.value(NOW) - time.monotonic()
        self._last_locked_at: dict[tuple[int, int], float] = {}  # By job ID and generation.
        self._first_seen_at: dict[tuple[int, int], float] = {}  # Likewise.
        self._crashed_at: dict[str, float] = {}  # By worker ID.
        self.enqueued = 0

    def inject_faults(self, seconds: float, jobs: int) -> None:
        """Inject one fault per second for `seconds`, and enqueue `jobs` random jobs at an even rate."""
        began = time.monotonic()
        enqueued = faults = 0
        while (elapsed := time.monotonic() - began) < seconds or enqueued < jobs:
            due = min(jobs, int(jobs * elapsed / (seconds * 0.95)) + 1)
            enqueued += self._enqueue([self._build_random_job() for _ in range(due - enqueued)])
            if elapsed >= faults + 1:
                faults += 1
                self._chaos.inject_fault()
            self._chaos.clear_faults()
            self._tick()

    def wait_for_healthy_workers(self) -> None:
        """End all faults, and wait until every worker runs the backlog and is past its grace period after an outage."""
        unhealthy_at = time.monotonic()

        def are_healthy() -> bool:
            nonlocal unhealthy_at
            self._chaos.clear_faults(force=True)
            claiming = {worker for (worker,) in self._stage.observer.raw.execute(RECENTLY_CLAIMING_WORKERS)}
            all_claim = all(
                seat.process.is_ready and seat.process.id in claiming for seat in self._chaos.workers
            )
            if not (all_claim and self._stage.observer.value(ONLY_BACKLOG_IS_READY)):
                unhealthy_at = time.monotonic()
            return time.monotonic() - unhealthy_at > GRACE_AFTER_OUTAGE_SECONDS

        self._wait_until(are_healthy, "every worker claims jobs again after the faults")

    def crash_worker(self, *, single_attempts: bool) -> None:
        """Kill a busy worker, and wait for the other workers to recover its jobs before starting an idle replacement.

        Args:
            single_attempts: Kill the worker during a burst of jobs with max_attempts=1, which it may reserve.
        """
        facts = self._stage.observer
        seat = self._stage.random.choice(self._chaos.workers)
        worker = seat.process.id
        if single_attempts:
            job = _build_job("filler", {"seconds": 0.2}, priority=max(PRIORITIES), max_attempts=1)
            self._enqueue([job] * SINGLE_ATTEMPT_BURST)
            # Choose the worst moment, if there is one: the worker holds more of these jobs than it has slots.
            until(
                lambda: (
                    facts.value(HELD_JOBS, worker, 1) > CONCURRENCY
                    or facts.value(READY_SINGLE_ATTEMPTS) <= SINGLE_ATTEMPT_BURST / 2
                ),
                "half of the jobs with one attempt have been claimed",
            )
        self._wait_until(
            lambda: facts.value(HELD_JOBS, worker, MANY_ATTEMPTS), "the worker to be killed holds jobs"
        )
        seat.process.kill()
        self._crashed_at[worker] = facts.value(NOW)
        deadline = time.monotonic() + 2 * (LEASE_SECONDS + RECOVERY_SECONDS)
        while facts.value(HELD_JOBS, worker, MANY_ATTEMPTS) and time.monotonic() < deadline:
            self._tick()
        self._chaos.replace_worker(seat)

    def check_recovery(self) -> None:
        """Assert the recovery bound, and that no crash failed more than one job per slot."""
        lab = self._stage
        lost = [LostLease(*row) for row in lab.observer.raw.execute(LOST_LEASES)]
        bounded = [lease for lease in lost if not lease.is_isolated]
        lab.record.measurement("lost leases", len(lost))
        lab.record.measurement("lost leases of isolated jobs", len(lost) - len(bounded))
        self._check_controlled_crashes(bounded)
        self._check_reclaim_delays([lease for lease in bounded if not lease.is_failed])
        failures = count_failures_per_crash(lost)
        lab.record.measurement("most jobs failed by one crash", max(failures.values(), default=0))
        excessive = {worker: count for worker, count in failures.items() if count > CONCURRENCY}
        lab.check("no crash failed more than one job per slot", not excessive, excessive)

    def _check_controlled_crashes(self, leases: Sequence[LostLease]) -> None:
        durations: dict[str, float] = {}
        for lease in leases:
            crashed_at = self._crashed_at.get(lease.worker)
            if crashed_at is not None and lease.expired_at > crashed_at:
                seconds = round(lease.recovered_at - crashed_at, 2)
                durations[lease.worker] = max(durations.get(lease.worker, 0.0), seconds)
        self._stage.record.measurement(
            "seconds to recover from each controlled crash", sorted(durations.values())
        )
        self._stage.check(
            f"the jobs of each controlled crash were recovered within the lease + {RECOVERY_SECONDS:g} s",
            durations and max(durations.values()) <= LEASE_SECONDS + RECOVERY_SECONDS,
            durations,
        )

    def _check_reclaim_delays(self, leases: Sequence[LostLease]) -> None:
        lab = self._stage
        claim_times = dict(lab.observer.raw.execute(READY_CLAIM_TIMES).fetchall())
        fault_times = {
            worker: [at + self._clock_offset for at in self._chaos.fault_times[worker.rpartition("-")[0]]]
            for worker in claim_times
        }
        delays = {}
        for lease in leases:
            key = lease.job_id, lease.generation
            locked_at, seen_at = self._last_locked_at.get(key, 0.0), self._first_seen_at.get(key, 0.0)
            delay = measure_reclaim_delay(lease, claim_times, fault_times, locked_at, seen_at)
            delays[lease.job_id] = round(delay, 2)
        longest = max((lease.recovered_at - lease.expired_at for lease in leases), default=0.0)
        lab.record.measurement("most seconds from expiry to reclaim, including outages", round(longest, 2))
        lab.record.measurement(
            "most seconds that a healthy worker skipped an expired job", max(delays.values(), default=0)
        )
        late = [(job_id, delay) for job_id, delay in delays.items() if delay > SLOW_RECOVERY_SECONDS]
        lab.check(
            f"no healthy worker claimed ready jobs for over {SLOW_RECOVERY_SECONDS:g} s while an expired job waited",
            not late,
            {"count": len(late), "ids and seconds": late[:20]},
        )

    def _wait_until(self, condition: Callable[[], object], description: str) -> None:
        until(condition, description, within=DRAINS_WITHIN, every=timedelta(0), on_poll=self._tick)

    def _tick(self) -> None:
        """Refill the backlog, sample connections, expired leases and row locks, and wait for one tick."""
        facts = self._stage.observer
        with suppress(*CONNECTION_ERRORS):
            ready = facts.value("SELECT count(*) FROM django_pgqueue_job WHERE state = 'ready'")
            job = _build_job(
                "filler", {"seconds": BACKLOG_JOB_SECONDS}, priority=min(PRIORITIES), max_attempts=5
            )
            self._enqueue([job] * (BACKLOG_SIZE - ready))
            self._chaos.count_connections()
            for job_id, generation, now in facts.raw.execute(LOCKED_EXPIRED_JOBS):
                self._last_locked_at[job_id, generation] = now
            for job_id, generation, now in facts.raw.execute(VISIBLE_EXPIRED_JOBS):
                self._first_seen_at.setdefault((job_id, generation), now)
        pause(TICK_SECONDS)

    def _build_random_job(self) -> dict[str, Any]:
        random = self._stage.random

        def choose(shares: Mapping[Any, int]) -> Any:
            return random.choices(list(shares), list(shares.values()))[0]

        ((task, _, kwargs),) = random.choices(MIX, [share for _, share, _ in MIX])
        if task in ("plain", "fenced", "transactional"):
            kwargs = {**kwargs, "seconds": choose(DURATIONS)}
        return _build_job(task, kwargs, priority=choose(PRIORITIES), max_attempts=choose(ATTEMPT_LIMITS))

    def _enqueue(self, jobs: Sequence[dict[str, Any]]) -> int:
        """Insert the jobs, and return how many of them the server confirmed."""
        if not jobs:
            return 0
        try:
            self._stage.observer.raw.execute(ENQUEUE, [json.dumps(jobs)])
        except CONNECTION_ERRORS:
            self._stage.observer.reconnect()
            return 0
        self.enqueued += len(jobs)
        return len(jobs)


def measure_reclaim_delay(
    lease: LostLease,
    claim_times: Mapping[str, Sequence[float]],
    fault_times: Mapping[str, Sequence[float]],
    last_locked_at: float = 0.0,
    first_seen_at: float = 0.0,
) -> float:
    """Measure for how long a healthy worker kept claiming ready jobs instead of reclaiming an expired job.

    A claim proves that the worker could reach the database and that its slots were becoming free. A fault restarts the
    measurement for the affected worker only, because that worker then gives owners a grace period to renew. The
    lease's owner is ignored, because a worker never reclaims a job that it still holds.

    Args:
        lease: The expired lease.
        claim_times: The sorted times at which each worker claimed a ready job.
        fault_times: The sorted times at which a fault began or ended for each worker.
        last_locked_at: When the job's row was last seen locked.
        first_seen_at: When another session first saw the expired lease, whose claim may have committed late.

    Returns:
        The longest time in seconds between two such claims by one worker with no fault between them.
    """
    reclaimable_at = max(lease.expired_at, last_locked_at, first_seen_at)
    longest = 0.0
    for worker, times in claim_times.items():
        if worker == lease.worker:
            continue
        first_claims: dict[int, float] = {}  # By the number of earlier faults.
        for at in times[bisect_left(times, reclaimable_at) : bisect_right(times, lease.recovered_at)]:
            first = first_claims.setdefault(bisect_right(fault_times.get(worker, ()), at), at)
            longest = max(longest, at - first)
    return longest


def count_failures_per_crash(leases: Sequence[LostLease]) -> dict[str, int]:
    """Return, for each worker, the largest number of jobs that failed because it lost their leases together.

    A stopped or disconnected worker can lose its leases more than once, so only overlapping leases are added up.
    """
    by_worker = defaultdict(list)
    for lease in leases:
        if lease.is_failed:
            by_worker[lease.worker].append(lease)
    return {
        worker: max(
            sum(other.claimed_at <= lease.claimed_at < other.expired_at for other in failed)
            for lease in failed
        )
        for worker, failed in by_worker.items()
    }


def _build_job(task: str, kwargs: dict[str, Any], *, priority: int, max_attempts: int) -> dict[str, Any]:
    payload = {"args": [], "kwargs": kwargs}
    return {"task": f"{TASKS}.{task}", "payload": payload, "priority": priority, "max_attempts": max_attempts}


def _check_results(lab: ScenarioContext, enqueued: int, chaos: FaultInjector) -> None:
    facts = lab.observer
    job_count = facts.value("SELECT count(*) FROM django_pgqueue_job")
    lab.check("no successfully enqueued job was lost", job_count >= enqueued, [job_count, enqueued])
    not_done = [job_id for (job_id,) in facts.raw.execute(UNEXPLAINED_OUTCOMES)]
    lab.check(
        "every job is done, or reached a low attempt limit with a recorded failure for each attempt",
        not not_done,
        {"ids": not_done[:20], "count": len(not_done)},
    )
    lab.check(
        "every stopped worker exited with status 0, unless it was aborted for a GIL stall",
        set(chaos.exit_codes) <= {0, ABORTED} and chaos.exit_codes[ABORTED] <= chaos.fault_counts["hog"],
        dict(chaos.exit_codes),
    )
    lab.check(
        f"no worker exceeded {MAX_CONNECTIONS} connections for longer than the dead connection timeout",
        not chaos.connection_violations,
        chaos.connection_violations,
    )
    lab.record.measurement("most sessions of one worker", chaos.peak_connections)
    for text, statement in STARTS.items():
        found = [row[0] for row in facts.raw.execute(statement).fetchall()]
        lab.check(text, not found, {"ids": found[:20], "count": len(found)})
    figures = {
        "starts": "SELECT count(*) FROM lab_starts",
        "jobs started more than once": "SELECT count(*) FROM (SELECT FROM lab_starts GROUP BY job_id"
        " HAVING count(*) > 1) AS s",
        "jobs": "SELECT count(*) FROM django_pgqueue_job",
        "failed jobs": "SELECT count(*) FROM django_pgqueue_job WHERE state = 'failed'",
        "claims": "SELECT sum(generation)::bigint FROM django_pgqueue_job",
        "most claims of one job": "SELECT max(generation) FROM django_pgqueue_job",
        "duplicate outcomes": "SELECT count(*) FROM (SELECT FROM lab_history WHERE was = 'running'"
        " AND state <> 'running' GROUP BY job_id, generation HAVING count(*) > 1) AS d",
        "transactional effects": "SELECT count(*) FROM lab_effects WHERE kind IN ('transactional', 'completing')",
        "double transactional effects": "SELECT count(*) FROM (SELECT FROM lab_effects"
        " WHERE kind IN ('transactional', 'completing') GROUP BY job_id HAVING count(*) > 1) AS d",
        "unfenced effects that happened more than once": "SELECT count(*) FROM (SELECT FROM lab_effects"
        " WHERE kind = 'plain' GROUP BY job_id HAVING count(*) > 1) AS d",
        "mails": "SELECT count(*) FROM lab_mails",
        "requests to the mail service": "SELECT sum(sent)::bigint FROM lab_mails",
        "refused writes": "SELECT jsonb_object_agg(what, n) FROM"
        " (SELECT action || ' ' || verdict AS what, count(*) AS n FROM django_pgqueue_rejection GROUP BY 1) AS r",
        "failed attempts": "SELECT jsonb_object_agg(kind, n) FROM (SELECT kind, count(*) AS n"
        " FROM django_pgqueue_failure GROUP BY 1) AS f",
    }
    for name, statement in figures.items():
        lab.record.measurement(name, facts.value(statement))
