"""Admission: who becomes ready, when, and never more than the rule says."""

from __future__ import annotations

from collections import Counter
from datetime import timedelta

import pytest
from django.db import connection, transaction
from django.db.models import F

from django_pgqueue import consumer, operations, task
from django_pgqueue.constants import State
from django_pgqueue.db import notify
from django_pgqueue.jobs import claim
from django_pgqueue.jobs.lease import Lease
from django_pgqueue.maintenance import expire as maintenance_expire
from django_pgqueue.models import Job, LimitState
from django_pgqueue.operations import transitions
from django_pgqueue.policies.limits import UnblockResult, LimitStatePruner, BlockedJobScanner, unblock_jobs, sync_limit_rules
from django_pgqueue.tasks.limits import Limit as Shared
from django_pgqueue.tasks.limits import Rate
from tests.support.tools import claim_one, expire, new_job, session
from tests.worker.batches import run_worker

pytestmark = pytest.mark.django_db(transaction=True)

HOUR = timedelta(hours=1)
MINUTE = timedelta(minutes=1)


@task(limit="tenant-{tenant}", concurrency=2)
def by_tenant(tenant: int) -> None:
    """Do nothing."""


@task(concurrency=1)
def one_at_a_time() -> None:
    """Do nothing."""


@task(rate=Rate(100, per=timedelta(seconds=1), burst=3))
def rated() -> None:
    """Do nothing."""


SHARED = Shared("shared", concurrency=1)


@task(limit=SHARED)
def first_of_two() -> None:
    """Do nothing."""


@task(limit=SHARED)
def second_of_two() -> None:
    """Do nothing."""


def states() -> dict[str, int]:
    return dict(Counter(Job.objects.values_list("state", flat=True)))


def block(
    number: int = 1,
    key: str = "key",
    *,
    concurrency: int | None = None,
    rate: float | None = None,
    burst: float | None = None,
    **columns: object,
) -> list[int]:
    """Insert blocked jobs, and return their ids."""
    rule = {"limit_concurrency": concurrency, "limit_rate": rate, "limit_burst": burst}
    return [new_job(state="blocked", limit_key=key, **rule, **columns) for _ in range(number)]


def ask(*keys: str, rules: bool = True) -> UnblockResult:
    """Write the rules and admit, as a worker does."""
    if rules:
        sync_limit_rules(keys, using="default")
    with transaction.atomic():
        return unblock_jobs(keys, using="default")


def ready() -> list[int]:
    return list(Job.objects.filter(state=State.READY).order_by("pk").values_list("pk", flat=True))


def later(by: timedelta) -> None:
    """Let so much time pass for the tokens."""
    LimitState.objects.update(refilled_at=F("refilled_at") - by)


# Concurrency


def test_as_many_become_ready_as_there_are_places_the_best_first():
    """Report 97."""
    low, first, second, high = (
        *block(concurrency=2, priority=-1),
        *block(2, concurrency=2),
        *block(concurrency=2, priority=1),
    )
    admission = ask("key")
    assert ready() == [first, high]
    assert sorted(job_id for _, (_, job_id) in admission.jobs) == [first, high]
    assert (low, second) == tuple(
        Job.objects.filter(state="blocked").order_by("pk").values_list("pk", flat=True)
    )
    assert ask("key").jobs == []


@pytest.mark.parametrize(
    ("end", "frees"),
    [
        (lambda lease: consumer.complete(lease), True),
        (
            lambda lease: consumer.fail(lease, ValueError(), delay=HOUR),
            True,
        ),  # it backs off, and holds no place
        (
            lambda lease: consumer.fail(lease, ValueError(), delay=timedelta(0)),
            True,
        ),  # it needs another admission
        (lambda lease: consumer.release(lease), False),  # it was never begun
        (lambda lease: consumer.release(lease, delay=HOUR), True),
    ],
)
def test_a_place_is_free_once_its_job_is_not_in_hand_any_more(end, frees: bool):
    block(2, concurrency=1)
    ask("key")
    lease = claim_one()
    assert ask("key").jobs == []
    end(lease)
    assert len(ask("key").jobs) == frees


def test_keys_do_not_share_places_and_a_limit_of_several_tasks_does():
    for number in range(6):
        by_tenant.enqueue(number % 2)
    for shared in (first_of_two, second_of_two):
        shared.enqueue()
    keys = sorted({key for key in Job.objects.values_list("limit_key", flat=True) if key})
    assert len(keys) == 3
    ask(*keys)
    assert Counter(Job.objects.filter(state="ready").values_list("limit_key", flat=True)) == {
        keys[0]: 1 if keys[0] == "shared" else 2,
        keys[1]: 1 if keys[1] == "shared" else 2,
        keys[2]: 1 if keys[2] == "shared" else 2,
    }


def test_an_operators_number_wins_and_zero_holds_everything_back():
    block(9, concurrency=2)
    sync_limit_rules(["key"], using="default")
    LimitState.objects.update(concurrency_override=0)
    assert ask("key").jobs == []
    LimitState.objects.update(concurrency_override=5)
    assert len(ask("key").jobs) == 5
    LimitState.objects.update(concurrency_override=None)
    assert ask("key").jobs == []


def test_the_newest_rule_wins_whatever_its_priority_and_a_retried_old_job_does_not_bring_its_own_back():
    (old,) = block(concurrency=9, priority=-100)
    block(concurrency=1)
    (newest,) = block(concurrency=3, priority=50)
    sync_limit_rules(["key"], using="default")
    assert LimitState.objects.get().concurrency == 3
    Job.objects.exclude(pk=old).update(state="cancelled")
    sync_limit_rules(["key"], using="default")
    assert (LimitState.objects.get().concurrency, LimitState.objects.get().job_id) == (3, newest)


def test_the_newest_rule_wins_also_where_ids_have_begun_anew():
    """After a TRUNCATE … RESTART IDENTITY of the jobs, say."""
    LimitState.objects.create(key="key", concurrency=9, job_id=10**12)
    block(5, concurrency=1)
    assert len(ask("key").jobs) == 1


def test_a_key_that_somebody_has_is_said_to_be_locked_and_one_without_a_rule_unknown():
    block(concurrency=1)
    assert ask("key", "nobody's", rules=False) == UnblockResult([], {}, [], ["key", "nobody's"])
    sync_limit_rules(["key"], using="default")
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_limitstate FOR NO KEY UPDATE")
        assert ask("key") == UnblockResult([], {}, ["key"], [])
    assert len(ask("key").jobs) == 1


def test_what_an_operator_has_set_before_the_first_job_is_no_rule():
    """Else its jobs would come all at once where they are the first ones, or nobody has seen their rule yet."""
    operations.set_limit("key", rate=Rate(1000, burst=1000))
    block(9, concurrency=2)
    assert ask("key", rules=False).unknown == ["key"]
    assert len(ask("key").jobs) == 2


def test_enqueuing_into_a_new_key_waits_for_nobody():
    """Workers write the rule: a row written at the enqueue would lock the key until that transaction's end."""
    with transaction.atomic():
        one_at_a_time.enqueue()
        with session() as other:
            other.execute("SET lock_timeout = '2s'")
            other.execute(
                "INSERT INTO django_pgqueue_job (task, state, limit_key, limit_concurrency)"
                " SELECT task, state, limit_key, limit_concurrency FROM django_pgqueue_job"
                " UNION ALL SELECT 'x', 'blocked', %s, 1",
                [f"{one_at_a_time.module_path}:"],
            )
    assert not LimitState.objects.exists()


# Rates


def test_the_burst_comes_at_once_and_then_one_for_each_token():
    block(20, rate=1 / 3600, burst=3)
    admission = ask("key")
    assert len(admission.jobs) == 3
    assert 3000 < admission.recheck_in["key"] <= 3600
    for _ in range(4):
        Job.objects.filter(state="ready").update(state="done")
        assert ask("key").jobs == []
        later(HOUR)
        assert len(ask("key").jobs) == 1
    Job.objects.filter(state="ready").update(state="done")
    later(1000 * HOUR)
    assert len(ask("key").jobs) == 3  # the burst, however long nobody came


def test_a_hundred_a_minute_are_six_thousand_in_an_hour():
    block(1, rate=100 / 60, burst=100)
    with connection.cursor() as cursor:
        cursor.execute(
            "WITH one AS MATERIALIZED (SELECT task, state, limit_key, limit_rate, limit_burst FROM django_pgqueue_job)"
            " INSERT INTO django_pgqueue_job (task, state, limit_key, limit_rate, limit_burst)"
            " SELECT one.* FROM one, generate_series(1, 6200)"
        )
        cursor.execute("ANALYZE django_pgqueue_job")
    started = len(ask("key").jobs)
    assert started == 100
    for _ in range(60):
        claim.claim(worker="A", limit=100)  # or the burst waits as ready
        later(MINUTE)
        started += len(ask("key", rules=False).jobs)
    assert started == 100 + 6000


def test_with_nobody_working_at_most_the_burst_is_ready():
    block(20, rate=1000.0, burst=4)
    for _ in range(5):
        ask("key")
        later(HOUR)
    assert len(ready()) == 4


def test_both_kinds_hold_together():
    block(20, concurrency=2, rate=1 / 3600, burst=5)
    ended = 0
    for _ in range(10):
        ask("key")
        assert len(ready()) <= 2
        ended += Job.objects.filter(state="ready").update(state="done")
    assert ended == 5


# The sweep


def test_a_sweep_finds_every_key_with_room_page_by_page_and_no_other():
    for number in range(7):
        block(2, f"key {number}", concurrency=1)
    found: list[str] = []
    sweep = BlockedJobScanner(using="default", on_capacity=found.extend, page_size=3)
    while sweep.run_once() and sweep.after:
        pass
    assert sorted(set(found)) == [f"key {number}" for number in range(7)]
    for number in range(7):
        ask(f"key {number}")
    found.clear()
    for _ in range(4):
        sweep.run_once()
    assert found == []


def test_rules_that_nobody_needs_are_deleted_and_others_stay():
    for key in ("idle", "young", "blocked", "in hand", "set", "without tokens"):
        LimitState.objects.create(key=key, concurrency=1)
    LimitState.objects.filter(key="set").update(concurrency_override=3)
    LimitState.objects.filter(key="without tokens").update(rate=1 / 86400, burst=1, tokens=0)
    block(1, "blocked", concurrency=1)
    new_job(state="ready", limit_key="in hand")
    later(2 * HOUR)
    LimitState.objects.filter(key="young").update(refilled_at=F("refilled_at") + 2 * HOUR)
    prune = LimitStatePruner(using="default", page_size=2)
    while prune.run_once() or prune.after:
        pass
    assert sorted(LimitState.objects.values_list("key", flat=True)) == [
        "blocked",
        "in hand",
        "set",
        "without tokens",
        "young",
    ]


def test_a_clock_that_was_set_back_holds_no_rate_up_until_it_is_where_it_was():
    block(2, rate=1 / 60, burst=1)
    assert len(ask("key").jobs) == 1
    claim.claim(worker="A")
    later(-2 * HOUR)
    LimitStatePruner(using="default").run_once()
    later(MINUTE)
    assert len(ask("key").jobs) == 1


# Workers


def test_a_batch_does_not_end_before_the_blocked_jobs_that_can_be_admitted():
    for number in range(20):
        by_tenant.enqueue(number % 3)
        one_at_a_time.enqueue()
        rated.enqueue()
    assert states() == {"blocked": 60}
    run_worker()
    assert states() == {"done": 60}


def test_a_scheduled_job_brings_its_newer_rule_although_it_never_has_to_wait():
    by_tenant.enqueue(1)
    run_worker()
    by_tenant.using(run_after=HOUR).enqueue(1)
    Job.objects.filter(state=State.SCHEDULED).update(run_after="2000-01-01T00:00Z", limit_concurrency=1)
    run_worker()
    assert states() == {"done": 2}
    assert LimitState.objects.get().concurrency == 1


def test_a_batch_does_not_wait_for_a_key_that_is_held_back():
    by_tenant.enqueue(1)
    by_tenant.enqueue(2)
    sync_limit_rules([Job.objects.earliest("pk").limit_key or ""], using="default")
    LimitState.objects.update(concurrency_override=0)
    run_worker()
    assert states() == {"blocked": 1, "done": 1}


@pytest.mark.parametrize("flags", [(), ("--queue-name", "another")])
def test_a_batch_ends_although_a_burst_is_ready_that_it_may_not_claim(flags: tuple[str, ...]):
    if not flags:
        operations.pause_queue("default")
    for _ in range(9):
        rated.enqueue()
    run_worker(*flags)
    assert "done" not in states()


def test_max_tasks_counts_jobs_that_had_to_wait_for_each_other():
    for _ in range(5):
        one_at_a_time.enqueue()
    run_worker("--max-tasks", "3")
    assert Counter(states())["done"] == 3


def test_one_refused_admission_stops_no_other_job():
    """A trigger of the project refuses to make the jobs of one key ready."""
    with connection.cursor() as cursor:
        cursor.execute(
            "CREATE FUNCTION refuse_admission() RETURNS trigger LANGUAGE plpgsql AS"
            " $$ BEGIN RAISE EXCEPTION 'not this one'; END $$;"
            " CREATE TRIGGER refuse_admission BEFORE UPDATE ON django_pgqueue_job FOR EACH ROW"
            " WHEN (OLD.limit_key = 'bad' AND NEW.state = 'ready') EXECUTE FUNCTION refuse_admission()"
        )
    try:
        block(2, "bad", concurrency=1, task=by_tenant.module_path, payload={"args": [1], "kwargs": {}})
        for _ in range(3):
            one_at_a_time.enqueue()
            by_tenant.enqueue(5)
        run_worker("--max-tasks", "6")
        assert states() == {"blocked": 2, "done": 6}
    finally:
        with connection.cursor() as cursor:
            cursor.execute("DROP FUNCTION refuse_admission CASCADE")


def test_a_lease_knows_its_limit():
    block(concurrency=1)
    ask("key")
    lease: Lease
    (lease,) = claim.claim(worker="A", limit=5)
    assert lease.limit_key == "key"


def test_an_operation_that_frees_a_place_says_whose_it_was(monkeypatch):
    """Workers ask that key then, and need not wait for their sweep."""
    sent: list[str] = []
    monkeypatch.setattr(notify, "_send", lambda channel, connection: sent.append(channel))
    monkeypatch.setattr(notify, "THROTTLE_SECONDS", 0.0)
    (job, _) = block(2, "it's", concurrency=1)
    ask("it's")
    transitions.cancel(job)
    assert sent == ["django_pgqueue_blocked, 'it''s'"]
    ask("it's")
    sent.clear()
    consumer.complete(claim_one())  # by a consumer of one's own: no exchange of a worker follows
    assert sent == ["django_pgqueue_blocked, 'it''s'"]


def test_the_last_attempt_of_a_lost_worker_frees_its_place():
    (job, _) = block(2, concurrency=1, max_attempts=1)
    ask("key")
    claim_one()
    expire(job)
    freed: list[str] = []
    assert (
        maintenance_expire.ExhaustedJobFinalizer(using="default", on_limits_freed=freed.extend).run_once()
        == 1
    )
    assert freed == ["key"]
    assert len(ask("key").jobs) == 1
