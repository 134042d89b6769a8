"""`context.fence_once()` commits a function's writes together with its saved value."""

import signal
from datetime import timedelta

import pytest
from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.db import transaction

from django_pgqueue import Backoff, InvalidPayload, LeaseLost, task
from django_pgqueue.exceptions import CrossDatabaseWrite
from django_pgqueue.models import Effect, Job
from django_pgqueue.testing import assert_idempotent, run_jobs
from tests.integration.processes.answer_tasks import grant_and_die
from tests.support.jobs import expire_and_reclaim, only_rejection

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])

AT_ONCE = Backoff(base=timedelta(milliseconds=1))


def grant(*values):
    Group.objects.create(name=f"credit {Group.objects.count()}")
    return values


@task(takes_context=True)
def grant_once(context):
    return context.fence_once("credit", grant, 1)


@task(takes_context=True)
async def grant_once_async(context):
    return await sync_to_async(context.fence_once)("credit", grant, 1)


@task
def grant_in_call():
    return grant_once.call()


@task(takes_context=True)
def grant_in_fence_in_once(context):
    def grant_fenced():
        with context.fence():
            grant()

    context.once("credit", grant_fenced)


@pytest.mark.parametrize("granting", [grant_once, grant_once_async, grant_in_call])
def test_no_crash_or_lost_lease_repeats_the_writes(granting) -> None:
    assert assert_idempotent(granting).points
    granting.enqueue()
    assert ([each.value for each in run_jobs().done], Group.objects.count()) == ([[1]], 1)


def test_failed_idempotency_test_names_fence_once() -> None:
    with pytest.raises(AssertionError, match=r"fence_once\(\)"):
        assert_idempotent(grant_in_fence_in_once)


def test_equal_call_gets_the_saved_value(context) -> None:
    assert context.fence_once("credit", grant, 1) == context.fence_once("credit", grant, 1) == [1]
    assert Group.objects.count() == 1


@pytest.mark.parametrize(
    ("finish", "error"),
    [
        (lambda: 1 / 0, ZeroDivisionError),
        (object, InvalidPayload),
        (lambda: Group.objects.using("other").create(), CrossDatabaseWrite),
        (lambda: transaction.set_rollback(True), transaction.TransactionManagementError),
    ],
)
def test_failure_keeps_neither_the_writes_nor_a_value(context, finish, error) -> None:
    with pytest.raises(error):
        context.fence_once("credit", lambda: [grant(), finish()])
    assert not Group.objects.exists() and not Effect.objects.exists()
    assert context.fence_once("credit", grant, 1) == [1]


def test_stale_worker_does_not_call_the_function(context) -> None:
    expire_and_reclaim(context.claimed_job.lease)
    with pytest.raises(LeaseLost):
        context.fence_once("credit", pytest.fail)
    assert only_rejection(context.job_id).verdict == "superseded"


def test_writes_roll_back_if_a_lost_commit_has_saved_the_value_meanwhile(context, monkeypatch) -> None:
    Effect.objects.create(job_id=context.job_id, generation=1, key="credit")
    monkeypatch.setattr(
        context.claimed_job.store, "get_side_effect_result", lambda *args: (False, None, True)
    )
    with pytest.raises(RuntimeError, match="would run twice"):
        context.fence_once("credit", grant)
    assert not Group.objects.exists()


@task(transactional=True)
def call_in_transaction():
    grant_once.call()


def test_transaction_is_refused_inside_a_job(context) -> None:
    with pytest.raises(RuntimeError, match="inside a transaction"), transaction.atomic():
        context.fence_once("credit", pytest.fail)
    Job.objects.all().delete()
    call_in_transaction.enqueue()
    with pytest.raises(RuntimeError, match="inside a transaction"):
        run_jobs(raise_errors=True)
    assert not Group.objects.exists()


def test_direct_call_outside_a_job_is_an_atomic_block() -> None:
    with transaction.atomic():
        assert grant_once.call() == (1,)
    assert (Group.objects.count(), Effect.objects.count()) == (1, 0)


@task(takes_context=True, backoff=AT_ONCE)
def grant_and_fail(context):
    context.fence_once("credit", grant)
    assert context.attempt > 1


def test_immediate_backend_keeps_the_value(settings) -> None:
    settings.TASKS = {"default": {"BACKEND": "django_pgqueue.testing.ImmediateBackend"}}
    result = grant_and_fail.enqueue()
    assert (result.status, len(result.errors), Group.objects.count()) == ("SUCCESSFUL", 1, 1)


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_killed_process_grants_once(harness, pool, request) -> None:
    harness.sql("CREATE TABLE credits ()")
    request.addfinalizer(lambda: harness.sql("DROP TABLE credits"))
    job_id = harness.enqueue(grant_and_die.module_path)
    if pool == "threads":
        for _ in range(2):
            assert harness.worker("--pool", pool, wait=False).wait() == -signal.SIGKILL
    harness.worker("--pool", pool, "--concurrency", "1")
    assert (harness.wait_state(job_id, "done")["attempts"], harness.count("credits")) == (3, 1)
