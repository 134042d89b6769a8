"""`pgqueue audit`: each invariant is found when it is broken, with the ids, and nothing is written."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from datetime import timedelta
from io import StringIO
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import InternalError, connection, transaction
from django.db.models.functions import Now

from django_pgqueue import consumer
from django_pgqueue.constants import MAX_WORKER_IDS, RETRY_DELAY
from django_pgqueue.jobs import claim
from django_pgqueue.maintenance import expire as maintenance_expire
from django_pgqueue.models import (
    Effect,
    Event,
    Failure,
    Job,
    LimitState,
    Prerequisite,
    Queue,
    Rejection,
    Schedule,
    Worker,
)
from django_pgqueue.monitoring.audit import INVARIANTS, MAX_REPORTED_IDS, audit
from django_pgqueue.operations import transitions
from tests.support.tools import claim_one, expire, new_job, new_jobs, reclaimed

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
def unchecked() -> Iterator[None]:
    """Take the database's own guards away, until the test's transaction is rolled back."""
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


def change(job_id: int, what: str) -> int:
    assert sql(f"UPDATE django_pgqueue_job SET {what} WHERE id = %s", job_id) == 1
    return job_id


def running() -> int:
    new_job()
    return claim_one().job_id


def done() -> int:
    new_job()
    lease = claim_one()
    consumer.complete(lease)
    return lease.job_id


def failure(job_id: int, generation: int = 1, kind: str = "error") -> int:
    Failure.objects.create(job_id=job_id, generation=generation, kind=kind)
    return job_id


def effect(job_id: int, generation: int = 1) -> int:
    Effect.objects.create(job_id=job_id, generation=generation, key="mail")
    return job_id


def event(job_id: int, generation: int, what: str = "released") -> int:
    Event.objects.create(job_id=job_id, generation=generation, kind=what)
    return job_id


def rejection(job_id: int, **columns: Any) -> int:
    Rejection.objects.create(job_id=job_id, **{"action": "complete", "verdict": "superseded", **columns})
    return job_id


def two_of_one_key() -> tuple[int, ...]:
    return new_job(unique_key="k"), new_job(unique_key="k", state="scheduled")


def in_hand_of_one_key(concurrency: int = 1, **rule: Any) -> int:
    LimitState.objects.create(key="k", **{"concurrency": concurrency, **rule})
    new_job(limit_key="k")
    return new_job(limit_key="k")


def given_back_after_the_limit_was_lowered() -> None:
    in_hand_of_one_key(2)
    lease = claim_one("A")
    LimitState.objects.update(concurrency_override=1, set_at=Now())
    consumer.release(lease, started=True)


def blocked_for_long(**rule: Any) -> int:
    """Return a blocked job that has waited for ten minutes, for a limit of this rule if any, beside a worker."""
    if rule:
        LimitState.objects.create(key="k", **{"rule_changed_at": LONG_AGO, "refilled_at": LONG_AGO, **rule})
    old_worker()
    return new_job(state="blocked", limit_key="k", enqueued_at=LONG_AGO, run_after=LONG_AGO)


def old_worker() -> None:
    Worker.objects.create(id="w", host="here", pid=1, concurrency=1, started_at=LONG_AGO)


def ended_long_ago(state: str) -> int:
    return change(done(), f"state = '{state}', finished_at = now() - interval '10 minutes'")


def waits_for(*needs: int, allow_failure: bool | None = None, **columns: Any) -> int:
    """Return a job that has waited for these for ten minutes, beside a worker."""
    old_worker()
    old = {"enqueued_at": LONG_AGO, "run_after": LONG_AGO}
    job_id = new_job(**{"state": "blocked", "awaits_prerequisites": True, **old, **columns})
    for position, need in enumerate(needs):
        Prerequisite.objects.create(
            job_id=job_id, depends_on_id=need, position=position, allow_failure=allow_failure
        )
    return job_id


def of_occurrence(occurrence: str, task: str = "shop.tasks.nothing") -> int:
    return new_job(task=task, headers={"schedule": "nightly", "scheduled_for": occurrence})


def two_of_one_occurrence() -> tuple[int, ...]:
    Schedule.objects.create(name="nightly", task="shop.tasks.nothing", rule="0 3 * * *")
    of_occurrence("2026-12-22T03:00:00+00:00")
    return of_occurrence("2026-12-23T03:00:00+00:00"), of_occurrence("2026-12-23T03:00:00+00:00")


# How each invariant is broken; several ways where its statement has several sides. Each returns the id to be found.
BREAKS: list[tuple[str, Callable[[], int | tuple[int, ...]]]] = [
    ("running-has-lease", lambda: change(running(), "lease_until = NULL")),
    ("running-has-lease", lambda: change(new_job(), "lease_until = clock_timestamp()")),
    ("generation-counts-claims", lambda: change(running(), "generation = 5, attempts = 1")),
    ("generation-counts-claims", lambda: change(running(), "worker_ids = '{}'")),
    ("attempts-within-generation", lambda: change(running(), "attempts = 2")),
    ("waiting-has-attempts-left", lambda: change(new_job(max_attempts=1), "attempts = 1")),
    ("waiting-has-attempts-left", lambda: change(new_job(state="scheduled", max_attempts=1), "attempts = 1")),
    ("finished-was-claimed", lambda: change(new_job(), "state = 'done', finished_at = now()")),
    ("finished-was-claimed", lambda: change(done(), "started_at = NULL")),
    ("finished-has-timestamp", lambda: change(done(), "finished_at = NULL")),
    ("finished-has-timestamp", lambda: change(new_job(), "finished_at = now()")),
    ("expired-is-recovered", lambda: change(running(), "lease_until = now() - interval '61 minutes'")),
    ("past-expiry-is-cancelled", lambda: change(new_job(), "expires_at = now() - interval '61 minutes'")),
    ("blocked-has-reason", lambda: change(new_job(), "state = 'blocked'")),
    ("within-limit", in_hand_of_one_key),
    ("within-limit", lambda: in_hand_of_one_key(5, concurrency_override=1, set_at=LONG_AGO)),
    ("no-stalled-limit", blocked_for_long),
    ("no-stalled-limit", lambda: blocked_for_long(concurrency=1)),
    ("no-stalled-limit", lambda: blocked_for_long(rate=0.005, burst=1.0)),
    ("no-stalled-workflow", lambda: waits_for(ended_long_ago("done"), ended_long_ago("done"))),
    ("no-stalled-workflow", lambda: waits_for(ended_long_ago("done"), limit_key="k")),
    ("no-stalled-workflow", lambda: waits_for(ended_long_ago("failed"), 987654321, allow_failure=True)),
    ("no-orphaned-dependent", lambda: waits_for(ended_long_ago("failed"), ended_long_ago("done"))),
    ("no-orphaned-dependent", lambda: waits_for(ended_long_ago("cancelled"))),
    ("no-orphaned-dependent", lambda: waits_for(987654321)),
    ("one-job-per-occurrence", two_of_one_occurrence),
    ("unique-keys", two_of_one_key),
    ("one-outcome-per-generation", lambda: failure(done())),
    ("one-outcome-per-generation", lambda: failure(failure(running()))),
    ("failure-has-claim", lambda: failure(running(), 2)),
    ("failure-has-claim", lambda: failure(running(), 0)),
    ("failure-has-claim", lambda: failure(987654321)),
    ("effect-has-claim", lambda: effect(running(), 2)),
    ("effect-has-claim", lambda: effect(running(), 0)),
    ("effect-has-claim", lambda: effect(987654321)),
    ("event-has-claim", lambda: event(running(), 2)),
    ("event-has-claim", lambda: event(running(), 0)),
    ("event-has-claim", lambda: event(new_job(), -1, "run_now")),
    ("superseded-by-newer", lambda: rejection(running(), generation=1, current_generation=1)),
    ("superseded-by-newer", lambda: rejection(running(), generation=2, current_generation=1)),
    ("superseded-by-newer", lambda: rejection(running(), generation=1, current_generation=2)),
    ("superseded-by-newer", lambda: rejection(running(), generation=1, verdict="accepted")),
    ("superseded-by-newer", lambda: rejection(running(), generation=1, verdict="already_accepted")),
]


def busy_queue() -> None:
    """Leave one job in every state, by every way in which workers and operators bring it there."""
    for delay in (None, 0):
        new_job(max_attempts=2)
        consumer.fail(claim_one("A"), ValueError(), delay=None if delay is None else RETRY_DELAY.maximum)
    new_job(unique_key="k")
    consumer.complete(claim_one("A"), {"x": 1})
    new_job(unique_key="k")
    stale = claim_one("A")
    newer = reclaimed(stale)
    consumer.complete(stale)
    effect(newer.job_id, 2)
    consumer.complete(newer)
    new_job()
    consumer.release(claim_one("A"))
    snoozed = claim_one("A")
    consumer.release(snoozed, delay=RETRY_DELAY.maximum)
    transitions.run_now(snoozed.job_id)
    transitions.cancel(claim_one("A").job_id)
    expire(*Job.objects.filter(state="running").values_list("pk", flat=True))
    maintenance_expire.finalize_exhausted_jobs()
    new_job(max_attempts=1)
    spent = claim_one("A")
    expire(spent.job_id)
    maintenance_expire.finalize_exhausted_jobs()
    transitions.retry(spent.job_id)
    transitions.cancel(new_job())
    new_jobs(3)
    claim.claim(worker="A", limit=2)
    new_job(state="scheduled")
    new_job(state="blocked", limit_key="busy")


def test_whatever_workers_and_operators_did_every_invariant_holds():
    busy_queue()
    assert {job.state for job in Job.objects.all()} == {
        "scheduled", "blocked", "ready", "running", "done", "failed", "cancelled",
    }  # fmt: skip
    assert [(finding.invariant.name, finding.ids) for finding in audit()] == [(name, []) for name in NAMES]


def test_events_of_a_job_that_is_gone_are_no_finding():
    """Its id may have been given again; its events are kept."""
    event(987654321, 5)
    job_id = event(running(), 5)
    Event.objects.filter(job_id=job_id).update(created_at=Now() - timedelta(hours=1))
    assert [finding.ids for finding in audit() if finding.invariant.name == "event-has-claim"] == [[]]


@pytest.mark.parametrize(
    "change_it",
    [
        pytest.param(lambda: in_hand_of_one_key(2), id="as many as it allows"),
        pytest.param(lambda: in_hand_of_one_key(1, concurrency_override=2), id="an operator allows more"),
        pytest.param(
            lambda: in_hand_of_one_key() and LimitState.objects.update(rule_changed_at=Now()),
            id="a newer job lowered it",
        ),
        pytest.param(
            lambda: in_hand_of_one_key(5) and LimitState.objects.update(concurrency_override=0, set_at=Now()),
            id="an operator lowered it",
        ),
        pytest.param(given_back_after_the_limit_was_lowered, id="given back since it was lowered"),
        pytest.param(lambda: blocked_for_long(concurrency=0), id="no room"),
        pytest.param(lambda: blocked_for_long(rate=0.001, burst=1.0), id="the token is new"),
        pytest.param(lambda: blocked_for_long(concurrency=1, set_at=Now()), id="an operator made room"),
        pytest.param(
            lambda: blocked_for_long(concurrency=1) and Worker.objects.all().delete(), id="no worker"
        ),
        pytest.param(
            lambda: (
                blocked_for_long(concurrency=1)
                and new_job(state="cancelled", limit_key="k", finished_at=Now())
            ),
            id="a place was freed just now",
        ),
    ],
)
def test_a_limit_that_was_just_changed_or_has_no_room_is_no_finding(change_it):
    change_it()
    assert [finding.invariant.name for finding in audit() if not finding.holds] == []


@pytest.mark.parametrize(
    "change_it",
    [
        pytest.param(lambda: waits_for(done()), id="done just now"),
        pytest.param(lambda: waits_for(change(done(), "state = 'failed'")), id="failed just now"),
        pytest.param(lambda: waits_for(ended_long_ago("done"), running()), id="one is not done"),
        pytest.param(lambda: waits_for(ended_long_ago("failed"), running()), id="one has failed, one runs"),
        pytest.param(lambda: waits_for(ended_long_ago("done"), run_after=Now()), id="retried just now"),
        pytest.param(
            lambda: waits_for(ended_long_ago("done")) and Worker.objects.all().delete(), id="no worker"
        ),
        pytest.param(
            lambda: waits_for(done(), awaits_prerequisites=None, limit_key="k"),
            id="released just now, to wait for a limit",
        ),
        pytest.param(
            lambda: failure(
                failure(failure(new_job(), 0, "prerequisite"), 0, "prerequisite"), 0, "prerequisite"
            ),
            id="cancelled with what it needs, again and again",
        ),
        pytest.param(
            lambda: failure(failure(done(), 1, "prerequisite"), 1, "prerequisite"), id="and then done"
        ),
    ],
)
def test_a_flow_that_goes_on_in_time_is_no_finding(change_it):
    change_it()
    assert [finding.invariant.name for finding in audit() if not finding.holds] == []


def test_so_many_may_wait_that_the_sweep_takes_longer():
    """Each that waits has a thousandth of a second more."""
    late = waits_for(ended_long_ago("done"))
    change(late, "enqueued_at = now() - interval '305 seconds'")
    sql("UPDATE django_pgqueue_job SET finished_at = now() - interval '305 seconds' WHERE state = 'done'")
    assert [finding.ids for finding in audit() if not finding.holds] == [[late]]
    sql(
        "INSERT INTO django_pgqueue_job (task, payload, state, awaits_prerequisites)"
        " SELECT 'shop.tasks.nothing', '{}', 'blocked', true FROM generate_series(1, 20000)"
    )
    assert [finding.ids for finding in audit() if not finding.holds] == []


def test_a_schedule_s_jobs_may_hand_their_headers_on():
    Schedule.objects.create(name="nightly", task="shop.tasks.nothing", rule="0 3 * * *")
    for task in ("shop.tasks.nothing", "shop.tasks.other", "shop.tasks.other"):
        of_occurrence("2026-12-23T03:00:00+00:00", task)
    new_jobs(2, headers={"schedule": "nightly"})  # an operator ran it twice, beside its occurrences
    assert [finding.invariant.name for finding in audit() if not finding.holds] == []


def test_an_expired_lease_waits_in_a_paused_queue():
    change(running(), "lease_until = now() - interval '61 minutes'")
    Queue.objects.create(name="*", paused_at=Now())
    assert [finding.invariant.name for finding in audit() if not finding.holds] == []


def test_every_invariant_is_broken_below():
    assert {name for name, _ in BREAKS} == set(NAMES)


@pytest.mark.usefixtures("unchecked")
@pytest.mark.parametrize(
    "number", range(len(BREAKS)), ids=[f"{name}-{at}" for at, (name, _) in enumerate(BREAKS)]
)
def test_a_broken_invariant_is_found_with_its_jobs_and_no_other(number):
    busy_queue()
    name, break_it = BREAKS[number]
    offending = break_it()
    expected = sorted(offending) if isinstance(offending, tuple) else [offending]
    found = {finding.invariant.name: finding.ids for finding in audit()}
    assert found[name] == expected
    # What else may speak of the same job is told of the same job only.
    assert {job_id for ids in found.values() for job_id in ids} == set(expected)

    report = StringIO()
    with pytest.raises(CommandError) as caught:
        call_command("pgqueue", "audit", "--json", stdout=report)
    assert caught.value.returncode == 1
    shown = {item["name"]: item for item in json.loads(report.getvalue())["invariants"]}
    assert (shown[name]["holds"], shown[name]["ids"]) == (False, expected)


@pytest.mark.usefixtures("unchecked")
def test_only_the_first_of_very_many_ids_are_listed():
    ids = [change(job_id, "finished_at = now()") for job_id in new_jobs(MAX_REPORTED_IDS + 5)]
    found = {finding.invariant.name: finding.ids for finding in audit()}
    assert found["finished-has-timestamp"] == sorted(ids)[:MAX_REPORTED_IDS]


def test_a_clean_database_ends_with_exit_code_0_and_a_line_for_each_invariant():
    busy_queue()
    out = StringIO()
    assert call_command("pgqueue", "audit", stdout=out, no_color=True) is None
    assert out.getvalue().splitlines() == [f"OK      {invariant.text}" for invariant in INVARIANTS]


@pytest.mark.usefixtures("unchecked")
def test_the_report_for_people_names_the_jobs():
    job_id = change(running(), "lease_until = NULL")
    out = StringIO()
    with pytest.raises(CommandError, match=f"1 of {len(INVARIANTS)} invariants are violated"):
        call_command("pgqueue", "audit", stdout=out, no_color=True)
    assert f"FAILED  A job has a lease if and only if it is running (jobs {job_id})" in out.getvalue()


def test_the_json_report_is_one_object_of_a_stable_shape():
    out = StringIO()
    call_command("pgqueue", "audit", "--json", stdout=out)
    report = json.loads(out.getvalue())
    assert list(report) == ["holds", "invariants"]
    assert report["holds"] is True
    assert [list(item) for item in report["invariants"]] == [["name", "text", "holds", "ids"]] * len(
        INVARIANTS
    )
    assert [item["name"] for item in report["invariants"]] == NAMES
    assert len(set(NAMES)) == len(NAMES)


def test_it_runs_on_the_alias_that_was_named():
    with pytest.raises(Exception, match="nobody"):
        call_command("pgqueue", "audit", "--database", "nobody")


@pytest.mark.django_db(transaction=True)
def test_it_is_one_read_only_snapshot(monkeypatch):
    """The server itself would refuse a write; what others commit meanwhile is not seen by half."""
    from django_pgqueue.monitoring import audit as monitoring_audit
    from tests.support.tools import InThread

    seen = []
    check = monitoring_audit._check_invariant

    def spy(cursor, invariant):
        cursor.execute("SHOW transaction_read_only")
        read_only = cursor.fetchone()[0]
        cursor.execute("SELECT count(*) FROM django_pgqueue_job")
        seen.append((read_only, cursor.fetchone()[0]))
        InThread(new_job).result()
        return check(cursor, invariant)

    monkeypatch.setattr(monitoring_audit, "_check_invariant", spy)
    audit()
    assert seen == [("on", 0)] * len(INVARIANTS)
    assert Job.objects.count() == len(INVARIANTS)

    def writes(cursor, invariant):
        cursor.execute("DELETE FROM django_pgqueue_job")

    monkeypatch.setattr(monitoring_audit, "_check_invariant", writes)
    with pytest.raises(InternalError, match="read-only transaction"):
        audit()
    with transaction.atomic():
        assert Job.objects.count() == len(INVARIANTS)
    new_job()  # and the connection is as it was


def test_the_sentence_about_claims_that_are_kept_has_their_number() -> None:
    texts = {invariant.name: invariant.text for invariant in INVARIANTS}
    assert f"the last {MAX_WORKER_IDS} have" in texts["generation-counts-claims"]
