"""Tests for `Snooze(pause_limit=True)`."""

from datetime import timedelta

import pytest
from django.contrib.admin.utils import quote
from django.db import transaction
from django.db.models.functions import Now

from django_pgqueue import Limit, Snooze, operations, task
from django_pgqueue.jobs.claim import claim
from django_pgqueue.jobs.running import store
from django_pgqueue.models import Job, LimitState
from django_pgqueue.monitoring.demand import fetch_worker_demand_by_queue
from django_pgqueue.monitoring.stalls import fetch_stalled_limits
from django_pgqueue.policies.limit_scans import LimitStatePruner
from django_pgqueue.testing import run_jobs
from tests.admin.helpers import get_page_text
from tests.policies.test_limits import run_unblock
from tests.policies.test_limits_ordered import explain
from tests.support.concurrency import session
from tests.support.jobs import expire_and_reclaim
from tests.worker.batches import run_worker

pytestmark = pytest.mark.django_db(transaction=True)

MINUTE, HOUR = timedelta(minutes=1), timedelta(hours=1)
KEY = f"{__name__}.call_api:a"
calls: list[int] = []


@task(takes_context=True, limit="{shop}", concurrency=1)
def call_api(context, number: int, ban: int = 0, shop: str = "a", pause_limit: bool = True) -> None:
    calls.append(number)
    if ban and context.generation == 1:
        with transaction.atomic():
            raise Snooze(ban * MINUTE, pause_limit=pause_limit)


@task(transactional=True, concurrency=1)
def banned_in_transaction() -> None:
    raise Snooze(HOUR, pause_limit=True)


@task(concurrency=1)
async def banned_in_task_group() -> None:
    raise ExceptionGroup("", [Snooze(HOUR, pause_limit=True)])


@pytest.fixture(autouse=True)
def _clear_calls() -> None:
    calls.clear()


def get_pause() -> timedelta | None:
    return operations.limit_status([KEY])[0].paused_for


@pytest.mark.parametrize(
    "run", [run_jobs, lambda: run_worker("--pool", "threads")], ids=["run_jobs", "worker"]
)
def test_pause_holds_back_only_its_own_key(run) -> None:
    call_api.enqueue_many([(0, 60), (1,), (2, 0, "b")])
    run()
    assert sorted(calls) == [0, 2]
    assert fetch_worker_demand_by_queue(using="default") == {}


@pytest.mark.parametrize("banned", [banned_in_transaction, banned_in_task_group])
def test_pause_survives_a_rollback_and_an_exception_group(banned) -> None:
    banned.enqueue_many([(), ()])
    assert len(run_jobs()) == 1


def test_plain_snooze_pauses_nothing() -> None:
    call_api.enqueue_many([(0, 60, "a", False), (1,)])
    run_jobs()
    assert (calls, get_pause()) == ([0, 1], None)


def test_run_jobs_skips_each_pause_in_simulated_time() -> None:
    call_api.enqueue_many([(0, 10), (1, 10), (2,)])
    run_jobs(at=15 * MINUTE)
    assert calls == [0, 1]
    run_jobs(until_idle=True)
    assert sorted(calls) == [0, 0, 1, 1, 2]


def test_pause_is_extended_but_never_shortened_and_keeps_overrides() -> None:
    operations.set_limit(KEY, concurrency=3, by="ada")
    _, longest, _ = call_api.enqueue_many([(0, 10), (1, 60), (2, 1)]).ids
    run_jobs()
    assert calls == [0, 1, 2]
    assert 59 * MINUTE < get_pause() <= HOUR
    columns = ("concurrency_override", "set_by", "paused_by_job_id")
    assert LimitState.objects.values_list(*columns).get() == (3, "ada", longest)


def skip_pause(key: str) -> None:
    LimitState.objects.filter(key=key).update(paused_until=Now())


@pytest.mark.parametrize("end", [operations.clear_limit, operations.resume_limit, skip_pause])
def test_jobs_continue_once_the_pause_has_ended(end) -> None:
    call_api.enqueue_many([(0, 60), (1,)])
    run_jobs()
    end(KEY)
    assert get_pause() is None
    assert len(run_unblock(KEY).jobs) == 1


def test_ordered_key_resumes_early_as_the_manual_says() -> None:
    first, _ = call_api.using(limit=Limit("hooks", ordered=True)).enqueue_many([(0, 60), (1,)])
    run_jobs()
    assert [operations.resume_limit("hooks") for _ in range(2)] == [True, False]
    operations.run_now(first)
    run_jobs()
    assert calls == [0, 0, 1]


def test_lost_lease_pauses_nothing() -> None:
    call_api.enqueue(0)
    run_unblock(KEY)
    (lease,) = claim(worker="A")
    newer = expire_and_reclaim(lease)
    store.JobStore("default").pause_limit(lease, KEY, HOUR)
    assert get_pause() is None
    store.JobStore("default").pause_limit(newer, KEY, HOUR)
    assert get_pause()


def test_paused_limit_is_not_pruned() -> None:
    call_api.enqueue(0, 600)
    run_jobs()
    LimitState.objects.update(refilled_at=Now() - 2 * HOUR)
    assert LimitStatePruner(using="default").run_once() == 0


def test_job_snoozes_even_if_its_limit_stays_locked(monkeypatch, caplog) -> None:
    monkeypatch.setattr(store, "MAX_PAUSE_WAIT", timedelta(milliseconds=50))
    call_api.enqueue(0, 60)
    run_unblock(KEY)
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_limitstate FOR UPDATE")
        assert len(run_jobs().snoozed) == 1
    assert "its limit could not be paused" in caplog.text


def test_pause_and_its_job_are_shown(admin_client) -> None:
    first, second = call_api.enqueue_many([(0, 60), (1,)])
    run_jobs()
    assert f"job {first.id} (scheduled) has paused the limit" in explain(second.id)
    page = admin_client.get(f"/admin/django_pgqueue/limitstate/{quote(KEY)}/change/")
    assert f"Job {first.id} has paused" in get_page_text(page)
    assert fetch_stalled_limits(MINUTE, using="default") == []
    Job.objects.update(enqueued_at=Now() - HOUR, run_after=Now() - HOUR)
    Job.objects.filter(pk=first.id).update(started_at=Now() - HOUR)
    (stall,) = fetch_stalled_limits(MINUTE, using="default")
    assert (stall.is_held, stall.longest_running, stall.blocked) == (True, None, 1)
    assert 59 * MINUTE < stall.paused_for <= HOUR


def test_immediate_backend_pauses_nothing(settings) -> None:
    settings.TASKS = {"default": {"BACKEND": "django_pgqueue.testing.ImmediateBackend"}}
    LimitState.objects.create(key=KEY)
    call_api.enqueue_many([(0, 60), (1,)])
    assert (calls, get_pause()) == ([0, 1, 0], None)


def test_pause_limit_must_be_a_bool() -> None:
    with pytest.raises(TypeError, match="pause_limit must be True or False"):
        Snooze(MINUTE, pause_limit="shop-1")
