"""Each of the queue's invariants detects its violations, and accepts valid states."""

from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import pytest
from django.db import connection
from django.db.models.functions import Now

from django_pgqueue import operations
from django_pgqueue.constants import ORDERED, RETRY_DELAY
from django_pgqueue.jobs import claim
from django_pgqueue.jobs.claim import ClaimSize
from django_pgqueue.maintenance import expire as maintenance_expire
from django_pgqueue.models import (
    Effect,
    Event,
    Failure,
    Job,
    LimitState,
    Prerequisite,
    Rejection,
    Schedule,
    Worker,
)
from testproject import consumer
from testproject.lab.queue_invariants import INVARIANTS, find_violations
from tests.support.jobs import claim_one, expire, expire_and_reclaim, new_job, new_jobs

pytestmark = pytest.mark.django_db
LONG_AGO = Now() - timedelta(minutes=10)

NAMES = [invariant.name for invariant in INVARIANTS]
CONSTRAINTS = (
    "pgqueue_job_lease",
    "pgqueue_job_attempts_left",
    "pgqueue_job_counters",
    "pgqueue_job_state",
    "pgqueue_job_blocked_reason",
)


@pytest.fixture
def without_constraints() -> Iterator[None]:
    """Drop the database constraints until the test's transaction is rolled back."""
    with connection.cursor() as cursor:
        for name in CONSTRAINTS:
            cursor.execute(f"ALTER TABLE django_pgqueue_job DROP CONSTRAINT {name}")
        cursor.execute("DROP INDEX pgqueue_job_unique_key")
        for table in ("failure", "effect"):
            cursor.execute(
                "SELECT conname FROM pg_constraint WHERE conrelid = %s::regclass AND contype = 'f'",
                [f"django_pgqueue_{table}"],
            )
            for (name,) in cursor.fetchall():
                cursor.execute(f'ALTER TABLE django_pgqueue_{table} DROP CONSTRAINT "{name}"')
    yield


def sql(statement: str, *values: Any) -> int:
    with connection.cursor() as cursor:
        cursor.execute(statement, values)
        return cursor.rowcount


def update_job(job_id: int, what: str) -> int:
    assert sql(f"UPDATE django_pgqueue_job SET {what} WHERE id = %s", job_id) == 1
    return job_id


def create_running_job() -> int:
    new_job()
    return claim_one().job_id


def create_done_job() -> int:
    new_job()
    lease = claim_one()
    consumer.complete(lease)
    return lease.job_id


def add_failure(job_id: int, generation: int = 1, kind: str = "error") -> int:
    Failure.objects.create(job_id=job_id, generation=generation, kind=kind)
    return job_id


def add_effect(job_id: int, generation: int = 1) -> int:
    Effect.objects.create(job_id=job_id, generation=generation, key="mail")
    return job_id


def add_event(job_id: int, generation: int, what: str = "released") -> int:
    Event.objects.create(job_id=job_id, generation=generation, kind=what)
    return job_id


def add_rejection(job_id: int, **columns: Any) -> int:
    Rejection.objects.create(job_id=job_id, **{"action": "complete", "verdict": "superseded", **columns})
    return job_id


def create_duplicate_unique_jobs() -> tuple[int, ...]:
    return new_job(unique_key="k"), new_job(unique_key="k", state="scheduled")


def create_active_limited_jobs(concurrency: int = 1, **rule: Any) -> int:
    LimitState.objects.create(key="k", **{"concurrency": concurrency, **rule})
    new_job(limit_key="k")
    return new_job(limit_key="k")


def create_old_blocked_job(**rule: Any) -> int:
    """Create a worker and a job blocked for ten minutes, and return the job ID. `rule` sets the LimitState
    fields.
    """
    if rule:
        LimitState.objects.create(key="k", **{"rule_changed_at": LONG_AGO, "refilled_at": LONG_AGO, **rule})
    create_old_worker()
    return new_job(state="blocked", limit_key="k", enqueued_at=LONG_AGO, run_after=LONG_AGO)


def create_old_worker() -> None:
    Worker.objects.create(id="w", host="here", pid=1, concurrency=1, started_at=LONG_AGO)


def create_old_finished_job(state: str) -> int:
    return update_job(create_done_job(), f"state = '{state}', finished_at = now() - interval '10 minutes'")


def create_dependent(*needs: int, allow_failure: bool | None = None, **columns: Any) -> int:
    """Create a worker and a job blocked on the given prerequisites for ten minutes, and return the job ID."""
    create_old_worker()
    old = {"enqueued_at": LONG_AGO, "run_after": LONG_AGO}
    job_id = new_job(**{"state": "blocked", "awaits_prerequisites": True, **old, **columns})
    for position, need in enumerate(needs):
        Prerequisite.objects.create(
            job_id=job_id, depends_on_id=need, position=position, allow_failure=allow_failure
        )
    return job_id


def create_periodic_job(occurrence: str, task: str = "shop.tasks.nothing") -> int:
    return new_job(task=task, headers={"schedule": "nightly", "scheduled_for": occurrence})


def create_duplicate_periodic_jobs() -> tuple[int, ...]:
    Schedule.objects.create(name="nightly", task="shop.tasks.nothing", rule="0 3 * * *")
    create_periodic_job("2026-12-22T03:00:00+00:00")
    return create_periodic_job("2026-12-23T03:00:00+00:00"), create_periodic_job("2026-12-23T03:00:00+00:00")


# One or more ways to violate each invariant. Each callable returns the job IDs that the invariant must report.
VIOLATIONS: list[tuple[str, Callable[[], int | tuple[int, ...]]]] = [
    ("running-has-lease", lambda: update_job(create_running_job(), "lease_until = NULL")),
    ("running-has-lease", lambda: update_job(new_job(), "lease_until = clock_timestamp()")),
    ("generation-counts-claims", lambda: update_job(create_running_job(), "generation = 5, attempts = 1")),
    ("generation-counts-claims", lambda: update_job(create_running_job(), "worker_ids = '{}'")),
    ("attempts-within-generation", lambda: update_job(create_running_job(), "attempts = 2")),
    ("waiting-has-attempts-left", lambda: update_job(new_job(max_attempts=1), "attempts = 1")),
    (
        "waiting-has-attempts-left",
        lambda: update_job(new_job(state="scheduled", max_attempts=1), "attempts = 1"),
    ),
    ("finished-was-claimed", lambda: update_job(new_job(), "state = 'done', finished_at = now()")),
    ("finished-was-claimed", lambda: update_job(create_done_job(), "started_at = NULL")),
    ("finished-has-timestamp", lambda: update_job(create_done_job(), "finished_at = NULL")),
    ("finished-has-timestamp", lambda: update_job(new_job(), "finished_at = now()")),
    (
        "expired-is-recovered",
        lambda: update_job(create_running_job(), "lease_until = now() - interval '61 minutes'"),
    ),
    ("past-expiry-is-cancelled", lambda: update_job(new_job(), "expires_at = now() - interval '61 minutes'")),
    ("blocked-has-reason", lambda: update_job(new_job(), "state = 'blocked'")),
    ("within-limit", create_active_limited_jobs),
    ("within-limit", lambda: create_active_limited_jobs(5, concurrency_override=1, set_at=LONG_AGO)),
    ("within-limit", lambda: create_active_limited_jobs(ORDERED)),
    ("no-stalled-limit", create_old_blocked_job),
    ("no-stalled-limit", lambda: create_old_blocked_job(concurrency=1)),
    ("no-stalled-limit", lambda: create_old_blocked_job(rate=0.005, burst=1.0)),
    (
        "no-stalled-workflow",
        lambda: create_dependent(create_old_finished_job("done"), create_old_finished_job("done")),
    ),
    ("no-stalled-workflow", lambda: create_dependent(create_old_finished_job("done"), limit_key="k")),
    (
        "no-stalled-workflow",
        lambda: create_dependent(create_old_finished_job("failed"), 987654321, allow_failure=True),
    ),
    (
        "no-orphaned-dependent",
        lambda: create_dependent(create_old_finished_job("failed"), create_old_finished_job("done")),
    ),
    ("no-orphaned-dependent", lambda: create_dependent(create_old_finished_job("cancelled"))),
    ("no-orphaned-dependent", lambda: create_dependent(987654321)),
    ("one-job-per-occurrence", create_duplicate_periodic_jobs),
    ("unique-keys", create_duplicate_unique_jobs),
    ("one-outcome-per-generation", lambda: add_failure(create_done_job())),
    ("one-outcome-per-generation", lambda: add_failure(add_failure(create_running_job()))),
    ("failure-has-claim", lambda: add_failure(create_running_job(), 2)),
    ("failure-has-claim", lambda: add_failure(create_running_job(), 0)),
    ("failure-has-claim", lambda: add_failure(987654321)),
    ("effect-has-claim", lambda: add_effect(create_running_job(), 2)),
    ("effect-has-claim", lambda: add_effect(create_running_job(), 0)),
    ("effect-has-claim", lambda: add_effect(987654321)),
    ("event-has-claim", lambda: add_event(create_running_job(), 2)),
    ("event-has-claim", lambda: add_event(create_running_job(), 0)),
    ("event-has-claim", lambda: add_event(new_job(), -1, "run_now")),
    ("superseded-by-newer", lambda: add_rejection(create_running_job(), generation=1, current_generation=1)),
    ("superseded-by-newer", lambda: add_rejection(create_running_job(), generation=2, current_generation=1)),
    ("superseded-by-newer", lambda: add_rejection(create_running_job(), generation=1, current_generation=2)),
    ("superseded-by-newer", lambda: add_rejection(create_running_job(), generation=1, verdict="accepted")),
    (
        "superseded-by-newer",
        lambda: add_rejection(create_running_job(), generation=1, verdict="already_accepted"),
    ),
]


def populate_queue() -> None:
    """Create jobs in every state through normal worker and operator actions."""
    for delay in (None, 0):
        new_job(max_attempts=2)
        consumer.fail(claim_one("A"), ValueError(), delay=None if delay is None else RETRY_DELAY.maximum)
    new_job(unique_key="k")
    consumer.complete(claim_one("A"), {"x": 1})
    new_job(unique_key="k")
    stale = claim_one("A")
    newer = expire_and_reclaim(stale)
    consumer.complete(stale)
    add_effect(newer.job_id, 2)
    consumer.complete(newer)
    new_job()
    consumer.release(claim_one("A"))
    snoozed = claim_one("A")
    consumer.release(snoozed, delay=RETRY_DELAY.maximum)
    operations.run_now(snoozed.job_id)
    operations.cancel(claim_one("A").job_id)
    expire(*Job.objects.filter(state="running").values_list("pk", flat=True))
    maintenance_expire.finalize_exhausted_jobs()
    new_job(max_attempts=1)
    exhausted = claim_one("A")
    expire(exhausted.job_id)
    maintenance_expire.finalize_exhausted_jobs()
    operations.retry(exhausted.job_id)
    operations.cancel(new_job())
    new_jobs(3)
    claim.claim(worker="A", size=ClaimSize(limit=2))
    new_job(state="scheduled")
    new_job(state="blocked", limit_key="busy")


def test_normal_operations_violate_no_invariant():
    populate_queue()
    assert {job.state for job in Job.objects.all()} == {
        "scheduled", "blocked", "ready", "running", "done", "failed", "cancelled",
    }  # fmt: skip
    assert find_violations() == {}


def test_ordered_key_may_have_one_active_job():
    LimitState.objects.create(key="k", concurrency=ORDERED, rule_changed_at=LONG_AGO)
    new_job(limit_key="k")
    assert find_violations() == {}


def test_every_invariant_has_a_test_case_that_violates_it():
    assert sorted({name for name, _ in VIOLATIONS}) == sorted(NAMES)


@pytest.mark.nightly
@pytest.mark.usefixtures("without_constraints")
@pytest.mark.parametrize(
    "number", range(len(VIOLATIONS)), ids=[f"{name}-{at}" for at, (name, _) in enumerate(VIOLATIONS)]
)
def test_violated_invariant_lists_only_the_inconsistent_jobs(number):
    populate_queue()
    name, violate = VIOLATIONS[number]
    offending = violate()
    expected = sorted(offending) if isinstance(offending, tuple) else [offending]
    found = find_violations()
    assert found[name] == expected
    # Other invariants may also fail, but only for the same jobs.
    assert {job_id for ids in found.values() for job_id in ids} == set(expected)
