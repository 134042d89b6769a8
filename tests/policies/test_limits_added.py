"""A worker gives a task's limit to a job that was enqueued without one."""

from contextlib import contextmanager, suppress
from contextvars import ContextVar
from datetime import timedelta

import pytest
from django.db import transaction

from django_pgqueue import Limit, Middleware, Rate, task
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.policies.test_limits import run_unblock
from tests.policies.test_limits_ordered import explain
from tests.support.concurrency import session
from tests.support.jobs import claim_one, new_job, row
from tests.worker.batches import run_worker

pytestmark = pytest.mark.django_db(transaction=True)

TENANT = ContextVar("tenant")
calls = []


def get_host(host):
    calls.append(f"key of {host}")
    return host


@task(concurrency=1, max_attempts=1)
def rebuild(): ...


@task(takes_context=True, limit=Limit("tenant-{tenant}", rate=Rate(1, per=timedelta(hours=1))))
async def sync(context, tenant): ...


@task(limit=get_host, ordered=True)
def crawl(host):
    calls.append(host)


@task(limit=get_host, concurrency=1)
def fetch(host): ...


@task(ordered=True)
def publish(): ...


LINE = Limit("shared-line", ordered=True)


@task(limit=LINE)
def create(): ...


@task(limit=LINE)
def update(): ...


@task(limit=lambda: TENANT.get(), concurrency=1)
def report(): ...


@task
def plain(): ...


class SetTenant(Middleware):
    @contextmanager
    def wrap_attempt(self, attempt):
        with TENANT.set("acme"):
            yield


class SuppressErrors(Middleware):
    def wrap_attempt(self, attempt):
        return suppress(Exception)


class Atomic(Middleware):
    def wrap_attempt(self, attempt):
        return transaction.atomic()


@pytest.fixture(autouse=True)
def _clear_calls():
    calls.clear()


def add_old_job(old_task, *args, **columns):
    return new_job(task=old_task.module_path, payload={"args": args, "kwargs": {}}, **columns)


def test_job_gets_the_limit_without_losing_its_attempt_or_its_expiry():
    job_id = add_old_job(rebuild, max_attempts=1, expires_at="2999-01-01T00:00Z")
    assert not run_jobs().done
    job = row(job_id)
    assert (job.limit_key, job.limit_concurrency, job.attempts) == (rebuild.module_path, 1, 0)
    assert job.expires_at.year == 2999
    assert len(run_jobs().done) == 1
    assert "Claimed twice" in explain(str(job_id))


def test_backlog_and_retries_obey_a_new_rate():
    for attempts, tenant in enumerate("aaab"):
        add_old_job(sync, tenant, attempts=attempts)
    run_worker("--pool", "threads")
    assert sorted(Job.objects.values_list("limit_key", "state")) == [
        ("tenant-a", "blocked"),
        ("tenant-a", "blocked"),
        ("tenant-a", "done"),
        ("tenant-b", "done"),
    ]


def test_old_job_whose_key_is_none_runs_at_once():
    job_id = add_old_job(fetch, None)
    assert len(run_jobs().done) == 1
    assert row(job_id).limit_key is None


def test_ordered_job_does_not_wait_for_an_old_job_whose_key_is_none():
    job_id = add_old_job(crawl, None)
    run_jobs()
    Job.objects.update(state="ready", finished_at=None)
    assert claim_one().job_id == job_id
    crawl.enqueue("a")
    assert len(run_jobs().done) == 1
    assert row(job_id).limit_key is None


@pytest.mark.parametrize(
    ("old", "new", "waits"), [(publish, update, False), (create, publish, False), (create, update, True)]
)
def test_ordered_job_waits_for_another_task_only_if_both_have_a_shared_limit(old, new, waits):
    add_old_job(old)
    claim_one()
    new.enqueue()
    assert len(run_jobs().done) == (not waits)


@pytest.mark.parametrize("middleware", ["SuppressErrors", "Atomic"])
def test_middleware_cannot_suppress_or_roll_back_the_new_limit(settings, middleware):
    options = {"MIDDLEWARE": [f"{__name__}.{middleware}"]}
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": options}}
    job_id = add_old_job(crawl, "a")
    run_jobs(), run_jobs()
    assert (row(job_id).state, calls) == ("done", ["key of a", "a"])


def test_exemption_from_the_time_of_enqueueing_stays():
    crawl.enqueue(None)
    crawl.enqueue_many([None])
    rebuild.using(limit=lambda: None).enqueue()
    calls.clear()
    assert len(run_jobs().done) == 3
    assert calls == [None, None]


def test_key_function_runs_inside_the_middleware(settings):
    options = {"MIDDLEWARE": [f"{__name__}.SetTenant"]}
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": options}}
    job_id = add_old_job(report)
    run_jobs()
    assert row(job_id).limit_key == f"{report.module_path}:acme"


def test_job_whose_key_cannot_be_built_fails_with_the_reason():
    job_id = add_old_job(sync, "x" * 500, max_attempts=1)
    run_jobs()
    assert "characters" in row(job_id).failures.get().message


def test_ready_job_goes_behind_an_older_job_that_joins_its_line():
    old_id = add_old_job(crawl, "a")
    new = crawl.using(priority=-1).enqueue("a")
    run_unblock(f"{crawl.module_path}:a")
    run_worker("--pool", "threads", "--concurrency", "1", "--prefetch", "0")
    assert list(Job.objects.order_by("finished_at").values_list("pk", flat=True)) == [old_id, int(new.id)]


def test_ordered_job_waits_only_for_a_running_job_that_will_join_a_line():
    crawl.enqueue(None)
    plain.enqueue()
    claim_one(), claim_one()
    crawl.enqueue("a")
    assert len(run_jobs().done) == 1
    add_old_job(crawl, "a")
    claim_one()
    crawl.enqueue("a")
    assert not run_jobs().done


def test_ordered_job_waits_for_an_older_job_that_another_worker_is_claiming():
    old_id = add_old_job(crawl, "a")
    crawl.enqueue("a")
    run_unblock(f"{crawl.module_path}:a")
    with session() as other, other.transaction():
        other.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [old_id])
        assert claim_one().must_wait


@pytest.mark.parametrize(
    "limit", [Limit("line", ordered=True), Limit(lambda: "a", ordered=True, prefix="line:")]
)
def test_order_from_using_does_not_wait_for_the_tasks_other_jobs(limit):
    plain.enqueue()
    claim_one()
    plain.using(limit=limit).enqueue()
    assert len(run_jobs().done) == 1
