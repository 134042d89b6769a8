"""Tests for the turns that a task's limit keys take in a claim."""

import random
from datetime import timedelta
from typing import Any

import pytest
from django.db import connection
from django.db.models.functions import Now

from django_pgqueue import task
from django_pgqueue.constants import MAX_GENERATION
from django_pgqueue.jobs.claim import ClaimFilter, ClaimSize, claim
from django_pgqueue.models import Job
from django_pgqueue.policies import queues
from django_pgqueue.worker.attempt.loader import UnimportableTaskTracker
from django_pgqueue.worker.loop import claimer, turns
from tests.integration.plans.explain import explain
from tests.support.concurrency import session
from tests.support.jobs import new_job
from tests.worker.batches import run_worker

pytestmark = pytest.mark.django_db(transaction=True)

started: list[str] = []


@task(limit="{tenant}", concurrency=1)
def import_orders(tenant: str) -> None:
    started.append(tenant)


@task
def other() -> None: ...


def new_ready_job(key: str, *, minutes: int, **columns: Any) -> int:
    return new_job(limit_key=key, run_after=Now() - timedelta(minutes=minutes), **columns)


def take_turns(size: ClaimSize | None = None, **options: Any) -> list[int]:
    claim_filter = ClaimFilter(queues=["default"], takes_turns=True, **options)
    return [lease.job_id for lease in claim(worker="A", claim_filter=claim_filter, size=size or ClaimSize())]


def test_task_keeps_its_place_and_gives_it_to_the_key_that_has_waited_longest() -> None:
    large, newer, small = (
        new_ready_job("large", minutes=1),
        new_job(task="other"),
        new_ready_job("small", minutes=2),
    )
    assert [take_turns() for _ in range(4)] == [[small], [large], [newer], []]


@pytest.mark.parametrize("columns", [{"task": "other"}, {"queue": "other"}, {"priority": -1}])
def test_turns_stay_within_a_task_queue_and_priority(columns) -> None:
    first = new_ready_job("large", minutes=1)
    new_ready_job("small", minutes=2, **columns)
    assert take_turns() == [first]


def test_turns_skip_locked_jobs_and_those_that_the_claim_excludes() -> None:
    new_ready_job("large", minutes=1)
    small, locked = new_ready_job("small", minutes=2), new_ready_job("locked", minutes=3)
    new_ready_job("crashing", minutes=4, needs_isolation=True)
    new_ready_job("edited", minutes=5, generation=MAX_GENERATION)
    with session() as second:
        second.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [locked])
        assert take_turns(ClaimSize(max_isolated=0), skip_tasks=["unknown"]) == [small]


@pytest.mark.parametrize("seed", range(5))
def test_turns_follow_the_rules_of_the_manual(seed) -> None:
    """Priority comes first, a task keeps its places, and its key that has waited longest fills them."""
    pick = random.Random(seed)
    ready = {}
    for minutes in pick.sample(range(1, 100), 30):
        name, priority, key = pick.choice("ab"), pick.choice([0, 0, 1]), pick.choice([None, "x", "y", "z"])
        ready[new_ready_job(key, minutes=minutes, task=name, priority=priority)] = (
            name,
            priority,
            key,
            minutes,
        )
    while ready:
        limit, expected = pick.randint(1, 4), set()
        for place in sorted(ready, key=lambda pk: (-ready[pk][1], pk))[:limit]:
            rivals = [
                pk for pk in ready.keys() - expected if ready[pk][:2] == ready[place][:2] and ready[pk][2]
            ]
            expected.add(max(rivals, key=lambda pk: ready[pk][3]) if ready[place][2] else place)
        assert set(take_turns(ClaimSize(limit=limit))) == expected
        ready = {pk: job for pk, job in ready.items() if pk not in expected}


@pytest.mark.parametrize("seed", range(5))
def test_jobs_that_stand_aside_cost_a_claim_neither_jobs_nor_priority(seed) -> None:
    pick = random.Random(seed)
    priorities = {}
    for minutes in pick.sample(range(1, 100), 30):
        priority, key = pick.choice([0, 0, 1]), pick.choice([None, "x", "y", "z"])
        priorities[new_ready_job(key, minutes=minutes, task=pick.choice("ab"), priority=priority)] = priority
    with session() as second:
        for locked in pick.sample(sorted(priorities), 5):
            second.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [locked])
            del priorities[locked]
        while priorities:
            limit = pick.randint(1, 4)
            expected = sorted(priorities.values(), reverse=True)[:limit]
            assert [
                priorities.pop(pk) for pk in take_turns(ClaimSize(limit=limit), stands_aside=True)
            ] == expected


def test_job_stands_aside_only_while_it_is_not_its_turn() -> None:
    large, older = new_ready_job("large", minutes=1), new_job(task="other")
    small, newer = new_ready_job("small", minutes=2), new_job(task="other")
    assert [take_turns(stands_aside=True) for _ in range(4)] == [[older], [small], [large], [newer]]


@task
def report() -> None:
    started.append("report")


@pytest.mark.slow
def test_old_backlog_does_not_let_newer_tenants_starve_another_task() -> None:
    started.clear()
    import_orders.enqueue_many([("large",)] * 150)
    report.enqueue_many([()] * 40)
    import_orders.enqueue_many((f"tenant {number}",) for number in range(300))
    run_worker("--pool", "threads", "--concurrency", "1", "--prefetch", "0")
    assert started[:200].count("report") == 40
    assert started[:60].count("large") < 5 and "tenant 0" in started[:60]


@pytest.mark.parametrize("stands_aside", [False, True])
def test_claim_with_turns_fits_the_cache_of_psycopg(stands_aside) -> None:
    sizes = []

    def measure(execute: Any, sql: str, *args: Any) -> Any:
        sizes.append(len(sql.encode()))
        return execute(sql, *args)

    with connection.execute_wrapper(measure):
        take_turns(stands_aside=stands_aside)
    assert max(sizes) <= 4096


def test_free_slot_goes_to_the_next_turn_when_prefetching_stops_early() -> None:
    new_ready_job("large", minutes=1, has_rate_limit=True)
    small = new_ready_job("small", minutes=2, has_rate_limit=True)
    assert take_turns(ClaimSize(limit=10, free_slots=1)) == [small]


@pytest.mark.parametrize("prefetch", ["0", "500"])
@pytest.mark.parametrize("condition", ["normal", "cursor", "unknown task", "other jobs"])
def test_small_tenant_does_not_wait_for_backlogs_on_a_busy_worker(condition, prefetch, monkeypatch) -> None:
    if condition == "cursor":
        monkeypatch.setattr(queues, "SLOW_LOOKUP_SECONDS", -1)
        monkeypatch.setattr(queues.ClaimCursor, "queue_lookup_interval", 1)
        monkeypatch.setattr(turns, "SLOW_TURN_PAUSE_FACTOR", 0)  # These jobs are shorter than a claim.
    elif condition == "unknown task":
        monkeypatch.setattr(UnimportableTaskTracker, "get_skipped_tasks", lambda self: ["unknown"])
    started.clear()
    for tenant in "ab" * 15:
        import_orders.enqueue(tenant)
        if condition == "other jobs":
            other.enqueue_many([()] * (2 if prefetch == "0" else 30))  # More in all than is prefetched.
    small = import_orders.enqueue("small")
    run_worker("--pool", "threads", "--concurrency", "1", "--prefetch", prefetch)
    assert len(started) == 31
    assert prefetch != "0" or started.index("small") <= 3
    # Turns decide which jobs a claim takes. The jobs of one claim start in ID order.
    imports = Job.objects.filter(task=import_orders.module_path)
    assert imports.filter(last_attempted_at__lt=imports.get(pk=small.id).last_attempted_at).count() <= 3


@pytest.fixture
def claims(monkeypatch) -> list[ClaimFilter]:
    filters, claim_within_limits = [], claimer.claim_within_limits

    def record(claim_filter, *args, **kwargs):
        filters.append(claim_filter)
        return claim_within_limits(claim_filter, *args, **kwargs)

    monkeypatch.setattr(claimer, "claim_within_limits", record)
    return filters


def test_backlog_without_limits_stops_paying_for_turns(claims, monkeypatch) -> None:
    monkeypatch.setattr(turns, "KEEP_TAKING_TURNS_SECONDS", 0)
    new_ready_job("key", minutes=1, task=other.module_path)
    other.enqueue_many([()] * 10)
    run_worker("--pool", "threads", "--concurrency", "1", "--prefetch", "0")
    assert len(claims) > 10 and not any(item.takes_turns for item in claims)


def test_cursor_advances_between_slow_turns(claims, monkeypatch) -> None:
    monkeypatch.setattr(queues.ClaimCursor, "is_active", True)
    monkeypatch.setattr(queues, "SLOW_LOOKUP_SECONDS", -1)
    monkeypatch.setattr(queues.ClaimCursor, "queue_lookup_interval", 1)
    monkeypatch.setattr(turns, "SLOW_TURN_PAUSE_FACTOR", 1e6)
    ids = [new_ready_job(f"key {number}", minutes=1, task=other.module_path) for number in range(10)]
    run_worker("--pool", "threads", "--concurrency", "1", "--prefetch", "0")
    assert sum(item.takes_turns for item in claims) == 1
    assert {(0, job_id) for job_id in ids[2:]} & {item.after.get("default") for item in claims}


@pytest.mark.slow
@pytest.mark.parametrize("analyze", ["before", "after"])
def test_cost_of_a_turn_does_not_grow_with_the_backlog(analyze) -> None:
    fill = """
        INSERT INTO django_pgqueue_job (task, limit_key) SELECT 'import', 'key ' || n FROM generate_series(1, 30000) n;
    """
    finished = (
        "INSERT INTO django_pgqueue_job (task, state) SELECT 'import', 'done' FROM generate_series(1, 5000);"
    )
    statistics = "ANALYZE django_pgqueue_job;"
    with connection.cursor() as cursor:
        cursor.execute("TRUNCATE django_pgqueue_job CASCADE")  # A scan would read earlier tests' dead rows.
        cursor.execute(finished + (statistics + fill if analyze == "before" else fill + statistics))
    for prepared in (False, True):
        plan = explain(take_turns, using="default", prepared=prepared)
        assert plan.buffers <= 100 and "pgqueue_job_turns" in plan.indexes, plan
        plan = explain(lambda: take_turns(stands_aside=True), using="default", prepared=prepared)
        assert plan.buffers <= 100 and "pgqueue_job_turns" in plan.indexes, plan
