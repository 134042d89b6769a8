"""Tests for `ordered=True`, in the queue's tables, in workers and in the test helpers."""

from datetime import timedelta
from io import StringIO

import pytest
from django.contrib.admin.utils import quote
from django.core.management import call_command
from django.db.models.functions import Now
from django.tasks.exceptions import InvalidTask

from django_pgqueue import DoNotRetry, Limit, Rate, Retry, chain, group, operations, task
from django_pgqueue.models import Job, LimitState
from django_pgqueue.monitoring.demand import fetch_worker_demand_by_queue
from django_pgqueue.monitoring.health import find_hung_job_problems
from django_pgqueue.monitoring.stalls import fetch_stalled_limits
from django_pgqueue.policies.limits import UNBLOCK_JOBS
from django_pgqueue.testing import run_jobs
from tests.policies.test_limits import run_unblock
from tests.support.concurrency import session
from tests.support.jobs import claim_one, new_job
from tests.worker.batches import run_worker

pytestmark = pytest.mark.django_db(transaction=True)

MINUTE, HOUR = timedelta(minutes=1), timedelta(hours=1)
KEY = f"{__name__}.deliver:a"
calls: list[int] = []


@task(takes_context=True, limit="{endpoint}", ordered=True)
def deliver(context, number: int, endpoint: str = "a", failures: int = 0, delay: int = 60) -> int:
    calls.append(number)
    if failures < 0:
        raise DoNotRetry
    if context.attempt <= failures:
        raise Retry(after=timedelta(seconds=delay))
    return number


@task(ordered=True, rate=Rate(1, per=MINUTE))
def slowly(number: int) -> int:
    return number


@task
def plain() -> None: ...


@pytest.fixture(autouse=True)
def _clear_calls() -> None:
    calls.clear()


def unblock(key: str = KEY) -> list[int]:
    return [job_id for _, (_, job_id) in run_unblock(key).jobs]


def explain(job_id: str) -> str:
    call_command("pgqueue", "jobs", "explain", job_id, stdout=(output := StringIO()))
    return " ".join(output.getvalue().split())


@pytest.mark.parametrize(
    ("options", "message"),
    [({"ordered": True, "concurrency": 2}, "Remove concurrency=2"), ({"ordered": "{id}"}, "True or False")],
)
def test_invalid_options_are_refused(options, message) -> None:
    with pytest.raises(InvalidTask, match=message):
        task(**options)(plain.func)
    with pytest.raises((TypeError, ValueError), match=message):
        Limit("key", **options)


def test_task_cannot_order_a_shared_limit() -> None:
    with pytest.raises(InvalidTask, match="on the Limit"):
        task(limit=Limit("shared-order", concurrency=1), ordered=True)(plain.func)


def test_limit_passed_to_using_is_ordered_and_survives_in_the_result() -> None:
    limit = Limit("ledger", ordered=True)
    first, _ = [plain.using(limit=limit, priority=priority).enqueue() for priority in (0, 9)]
    assert unblock("ledger") == [int(first.id)]
    assert plain.get_result(first.id).task.limit == limit


@pytest.mark.parametrize(
    "run", [run_jobs, lambda: run_worker("--pool", "threads")], ids=["run_jobs", "worker"]
)
def test_priority_and_final_failure_keep_the_order_and_a_retry_holds_it(run) -> None:
    for number, failures in enumerate([0, -1, 0, 1, 0]):
        deliver.using(priority=number).enqueue(number, failures=failures)
    run()
    assert calls == [0, 1, 2, 3]
    deliver.enqueue(5, "b")
    run()
    assert calls[4:] == [5]


@pytest.mark.parametrize("delay", [0, 60])
def test_run_jobs_until_idle_finishes_each_retry_first(delay) -> None:
    deliver.enqueue_many([(0, "a", 3, delay), (1, "a", 1, delay), (2,)])
    run_jobs(until_idle=True)
    assert calls == [0, 0, 0, 0, 1, 1, 2]


def test_run_jobs_counts_a_delay_from_the_end_of_the_job_ahead() -> None:
    deliver.enqueue_many([(0, "a", 1), (1, "a", 1), (2,)])
    run_jobs(until_idle=True, at=MINUTE * 1.5)
    assert calls == [0, 0, 1]


def test_rate_applies_to_an_ordered_task() -> None:
    slowly.enqueue_many(range(4))
    assert [attempt.value for attempt in run_jobs(at=MINUTE * 2.5)] == [0, 1, 2]


def test_immediate_backend_keeps_the_order_through_retries(settings) -> None:
    settings.TASKS = {"default": {"BACKEND": "django_pgqueue.testing.ImmediateBackend"}}
    deliver.enqueue_many([(0, "a", 2), (1,), (2, "b")])
    assert calls == [0, 2, 0, 0, 1]


@pytest.mark.parametrize("release", [operations.cancel, operations.delete])
def test_scheduled_job_holds_the_key_until_it_is_gone(release) -> None:
    first, second = deliver.using(run_after=HOUR).enqueue(0), deliver.enqueue(1)
    assert unblock() == []
    assert fetch_worker_demand_by_queue(using="default") == {}
    assert f"is ordered, and job {first.id} (scheduled) comes first" in explain(second.id)
    release(first)
    assert fetch_worker_demand_by_queue(using="default") == {"default": 1}
    assert unblock() == [int(second.id)]


def test_expired_job_releases_the_key() -> None:
    deliver.enqueue(0, failures=1)
    deliver.using(expires=MINUTE / 2).enqueue(1)
    deliver.enqueue(2)
    run_jobs(until_idle=True, at=HOUR)
    assert calls == [0, 0, 2]


def test_locked_head_is_not_overtaken() -> None:
    first, _ = deliver.enqueue_many([0, 1]).ids
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [first])
        assert unblock() == []
    assert unblock() == [first]


def test_retried_job_waits_for_the_active_job_and_then_runs_next() -> None:
    first, second, _ = deliver.enqueue_many([0, 1, 2])
    operations.cancel(first)
    assert unblock() == [int(second.id)]
    operations.retry(first)
    assert unblock() == []
    assert f"job {second.id} (ready) comes first" in explain(first.id)
    run_jobs()
    assert calls == [1, 0, 2]


def test_override_can_stop_an_ordered_key_but_not_widen_it() -> None:
    first, _ = deliver.enqueue_many([0, 1]).ids
    operations.set_limit(KEY, concurrency=0)
    assert unblock() == []
    assert operations.limit_status([KEY])[0].rule == "ordered, concurrency 0"
    operations.set_limit(KEY, concurrency=5)
    assert unblock() == [first]
    assert operations.limit_status([KEY])[0].rule == "ordered"


def test_job_from_before_the_key_was_ordered_goes_first() -> None:
    older = new_job(state="blocked", limit_key=KEY, limit_concurrency=3)
    deliver.enqueue(1)
    assert unblock() == [older]


def test_step_joins_the_line_when_its_prerequisites_are_met() -> None:
    group(chain(plain.using(run_after=HOUR).s(), deliver.s(0)), deliver.s(1)).enqueue()
    run_jobs(at=2 * HOUR)
    assert calls == [1, 0]


@pytest.mark.parametrize("is_running", [False, True])
def test_job_that_holds_a_key_for_long_is_reported(is_running, admin_client) -> None:
    first, _ = deliver.enqueue_many([(0, "a", 1), (1,)]).ids
    if is_running:
        unblock()
        claim_one()
    else:
        run_jobs()
    assert fetch_stalled_limits(MINUTE, using="default") == []
    Job.objects.update(enqueued_at=Now() - HOUR)
    Job.objects.filter(state="blocked").update(run_after=Now() - HOUR)
    Job.objects.filter(pk=first).update(started_at=Now() - HOUR, last_attempted_at=Now() - HOUR)
    (problem,) = find_hung_job_problems([], fetch_stalled_limits(MINUTE, using="default"), using="default")
    assert (problem.subject, problem.job_id) == (KEY, first)
    assert ("waits to run" in problem.hint) is not is_running

    page = admin_client.get(f"/admin/django_pgqueue/limitstate/{quote(KEY)}/change/").text
    assert "stalled" in page and "ordered" in page and f"/job/{first}/change/" in page
    assert "concurrency 0" not in page


def test_unblocking_statement_fits_the_cache_of_psycopg() -> None:
    assert len(UNBLOCK_JOBS.encode()) <= 4096


def test_hung_job_is_reported_while_an_ordered_job_lowers_the_stored_concurrency() -> None:
    first, _ = deliver.enqueue_many([(0,), (1,)]).ids
    unblock()
    claim_one()
    LimitState.objects.update(concurrency=5)  # The stored rule can be out of date.
    Job.objects.update(enqueued_at=Now() - HOUR, run_after=Now() - HOUR, last_attempted_at=Now() - HOUR)
    assert operations.limit_status([KEY])[0].is_full
    assert [limit.longest_running.job_id for limit in fetch_stalled_limits(MINUTE, using="default")] == [
        first
    ]
