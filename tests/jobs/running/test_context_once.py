"""Tests for `context.once()`, which stops later attempts from repeating an external side effect."""

import json
from datetime import timedelta
from enum import Enum

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import transaction
from django.utils.translation import gettext_lazy

from django_pgqueue import LeaseLost, operations
from django_pgqueue.exceptions import InvalidPayload
from django_pgqueue.jobs import claim
from django_pgqueue.jobs.claim import ClaimSize
from django_pgqueue.models import Effect, Job
from testproject import consumer
from tests.support.concurrency import DatabaseThread, session
from tests.support.database_faults import inject_insert_conflicts
from tests.support.jobs import claim_one, expire_and_reclaim, new_jobs, only_rejection
from tests.support.leases import LEASE_LOSS_CASES, build_job_context

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


class FakeMailer:
    """A fake external service that records its calls."""

    def __init__(self, answer="sent"):
        self.answer = answer
        self.calls = []

    def send(self, *args, **kwargs):
        self.calls.append((args, kwargs))
        return self.answer


HOOKS = {}


def call_hook(*args):
    """Call a test's own function. Only a top-level function like this one may repeat a name in one attempt."""
    return HOOKS["send"](*args)


def start_next_attempt(context):
    """Return the context of the next attempt, after a failure of this one."""
    consumer.fail(context.claimed_job.lease, ValueError(), delay=timedelta(0))
    return build_job_context(claim_one("B"))


def test_context_once_calls_function_and_saves_result(context):
    mailer = FakeMailer({"id": 7})
    assert context.once("mail", mailer.send, "a", key=context.idempotency_key) == {"id": 7}
    assert mailer.calls == [(("a",), {"key": context.idempotency_key})]
    effect = Effect.objects.get()
    assert (effect.job_id, effect.key, effect.generation, effect.result) == (
        context.job_id,
        "mail",
        1,
        {"id": 7},
    )


def test_context_once_returns_saved_result_on_later_attempts(context):
    mailer = FakeMailer("first")
    context.once("mail", mailer.send)
    for _ in range(2):
        context = start_next_attempt(context)
        mailer.answer = "another"
        assert context.once("mail", mailer.send) == "first"
    assert len(mailer.calls) == 1
    assert Effect.objects.get().generation == 1


def test_result_is_normalized_to_json_types_on_every_attempt(context):
    first = context.once("x", lambda: {"pair": (1, 2), "none": None})
    assert first == {"pair": [1, 2], "none": None}
    assert start_next_attempt(context).once("x", pytest.fail) == first


@pytest.mark.parametrize("falsy_value", [None, False, 0, "", [], {}])
def test_context_once_saves_falsy_result(falsy_value, context):
    assert context.once("x", lambda: falsy_value) == falsy_value
    assert start_next_attempt(context).once("x", pytest.fail) == falsy_value


def test_context_once_saves_a_separate_result_for_each_name_and_job():
    new_jobs(2)
    one, other = (build_job_context(lease) for lease in claim.claim(worker="A", size=ClaimSize(limit=2)))
    mailer = FakeMailer()
    for context, name in ((one, "a"), (one, "b"), (other, "a")):
        context.once(name, mailer.send, context.job_id)
    assert len(mailer.calls) == Effect.objects.count() == 3


@pytest.mark.parametrize(
    "name", [gettext_lazy("100% o'clock"), Enum("Step", {"MAIL": "mail"}, type=str).MAIL]
)
def test_name_is_looked_up_and_saved_as_the_model_does(name, context):
    Effect.objects.create(job_id=context.job_id, key=name, generation=1, result="earlier")
    assert context.once(name, FakeMailer().send) == "earlier"
    Effect.objects.all().delete()
    start_next_attempt(context).once(name, FakeMailer().send)
    assert Effect.objects.get(key=name).result == "sent"


def test_context_once_calls_function_again_after_exception(context):
    with pytest.raises(ZeroDivisionError):
        context.once("x", lambda: 1 / 0)
    assert not Effect.objects.exists()
    assert start_next_attempt(context).once("x", lambda: 3) == 3


@pytest.mark.parametrize("move", LEASE_LOSS_CASES)
def test_result_is_not_saved_if_lease_is_lost_while_function_runs(move, context):
    lose_lease, verdict = LEASE_LOSS_CASES[move]
    with pytest.raises(LeaseLost) as caught:
        context.once("mail", lambda: str(lose_lease(context.claimed_job.lease)))
    assert caught.value.verdict == verdict
    assert not Effect.objects.exists()
    rejection = only_rejection(context.job_id)
    assert (rejection.action, rejection.verdict) == ("effect", verdict)


def test_worker_that_lost_its_lease_cannot_overwrite_saved_result(context):
    def slow():
        newer = build_job_context(expire_and_reclaim(context.claimed_job.lease))
        assert newer.once("mail", lambda: "the successor's") == "the successor's"
        return "stale"

    with pytest.raises(LeaseLost):
        context.once("mail", slow)
    assert Effect.objects.get().result == "the successor's"


@pytest.mark.parametrize("saved", [False, True])
def test_function_is_not_called_after_worker_lost_its_lease(saved, context):
    """The job ID may have been reused, so a stale attempt must not read saved results either."""
    newer = build_job_context(expire_and_reclaim(context.claimed_job.lease))
    if saved:
        newer.once("mail", lambda: "sent")
    with pytest.raises(LeaseLost):
        context.once("mail", pytest.fail)
    assert only_rejection(context.job_id).verdict == "superseded"


@pytest.mark.parametrize("end", [lambda lease: consumer.fail(lease, ValueError()), consumer.release])
def test_function_is_not_called_after_job_stopped_running(end, context):
    end(context.claimed_job.lease)
    with pytest.raises(LeaseLost):
        context.once("charge", pytest.fail)
    assert only_rejection(context.job_id).verdict == "not_running"


def test_worker_cannot_read_saved_result_of_new_job_with_reused_id(context):
    """IDs can be reused after TRUNCATE ... RESTART IDENTITY or a failover that lost commits."""
    Job.objects.all().delete()
    Job.objects.create(pk=context.job_id, task="another")
    newer = build_job_context(claim_one("B"))
    assert newer.claimed_job.lease.key[:2] == context.claimed_job.lease.key[:2]
    mailer = FakeMailer("of the new job")
    HOOKS["send"] = mailer.send
    assert newer.once("render", call_hook) == "of the new job"
    with pytest.raises(LeaseLost):
        context.once("render", pytest.fail)
    assert newer.once("render", call_hook) == "of the new job"
    assert len(mailer.calls) == 1


def test_context_once_returns_saved_result_after_job_is_completed(context):
    mailer = FakeMailer()
    HOOKS["send"] = mailer.send
    context.once("mail", call_hook)
    with context.complete():
        pass
    assert context.once("mail", call_hook) == "sent"
    assert len(mailer.calls) == 1


BLOCKS = {
    "complete()": lambda context: context.complete(),
    "fence()": lambda context: context.fence(),
    "atomic()": lambda context: transaction.atomic(),
}


@pytest.mark.parametrize("block", BLOCKS)
@pytest.mark.parametrize("once", ["once", "aonce"])
def test_context_once_raises_inside_transaction(once, block, context):
    call = context.once if once == "once" else async_to_sync(context.aonce)
    with (
        pytest.raises(RuntimeError, match=r"inside a transaction.*outside complete.*function of fence_once"),
        BLOCKS[block](context),
    ):
        call("mail", pytest.fail)
    assert not Effect.objects.exists()
    assert call("mail", lambda: "sent") == "sent"


@pytest.mark.django_db(transaction=False)
def test_context_once_is_allowed_in_test_case_transaction(context):
    assert context.once("mail", lambda: "sent") == "sent"
    with pytest.raises(RuntimeError, match="inside a transaction"), transaction.atomic():
        context.once("another", pytest.fail)


def test_nested_calls_with_the_same_name_raise_runtime_error(context):
    HOOKS["send"] = lambda: context.once("mail", call_hook)
    with pytest.raises(RuntimeError, match=r"once\(\) call is already in progress for this job"):
        context.once("mail", call_hook)
    assert not Effect.objects.exists()
    assert context.once("mail", lambda: context.once("log", lambda: "inner")) == "inner"
    assert Effect.objects.count() == 2


def test_nested_async_calls_with_the_same_name_raise_runtime_error(context):
    async def nested_once(name, func):
        return await context.aonce(name, func)

    HOOKS["send"] = lambda: context.aonce("mail", call_hook)
    with pytest.raises(RuntimeError, match="already"):
        async_to_sync(context.aonce)("mail", call_hook)
    assert not Effect.objects.exists()
    assert async_to_sync(context.aonce)("mail", nested_once, "log", lambda: "inner") == "inner"
    assert Effect.objects.count() == 2


def test_concurrent_calls_with_the_same_name_raise_runtime_error(context):
    """A second thread gets an error during the first call, and the saved result after it."""
    calls = []

    def send():
        with pytest.raises(RuntimeError, match="on another thread"):
            DatabaseThread(lambda: context.once("mail", call_hook)).result()
        calls.append("sent")
        return "sent"

    HOOKS["send"] = send
    assert context.once("mail", call_hook) == "sent"
    assert DatabaseThread(lambda: context.once("mail", call_hook)).result() == "sent"
    assert calls == ["sent"]


def test_different_jobs_can_save_results_under_the_same_name():
    new_jobs(2)
    one, other = (build_job_context(lease) for lease in claim.claim(worker="A", size=ClaimSize(limit=2)))
    assert one.once("mail", lambda: other.once("mail", lambda: "sent")) == "sent"
    assert Effect.objects.count() == 2


def test_conflict_while_saving_result_does_not_call_function_again(context):
    """The result is saved in a separate transaction, which is retried."""
    mailer = FakeMailer()
    with inject_insert_conflicts("django_pgqueue_effect", times=2):
        assert context.once("mail", mailer.send) == "sent"
    assert (len(mailer.calls), Effect.objects.count()) == (1, 1)


@pytest.mark.parametrize("value", [object(), float("inf"), "\ud800", {"k\x00": 1}])
def test_context_once_raises_and_saves_nothing_for_unserializable_result(value, context):
    with pytest.raises(InvalidPayload):
        context.once("x", lambda: value)
    assert not Effect.objects.exists()
    assert start_next_attempt(context).once("x", lambda: "storable") == "storable"


@pytest.mark.parametrize("name", ["", "x" * 201])
def test_context_once_validates_name_length_before_calling_function(name, context):
    with pytest.raises(ValueError, match="1 to 200 characters"):
        context.once(name, pytest.fail)
    assert context.once("x" * 200, lambda: 1) == 1


def test_errors_do_not_quote_the_name(context):
    HOOKS["send"] = lambda: context.once("hunter2", call_hook)
    for call in (
        lambda: context.once("hunter2" * 50, int),
        lambda: context.once("hunter2", call_hook),
        transaction.atomic(lambda: context.once("hunter2", int)),
    ):
        with pytest.raises((ValueError, RuntimeError)) as caught:
            call()
        assert "hunter2" not in str(caught.value)


def test_context_once_calls_function_outside_transaction(context):
    def count_open_transactions():
        with session() as second:
            return second.execute(
                "SELECT count(*) FROM pg_stat_activity WHERE xact_start IS NOT NULL AND datname = current_database()"
                " AND pid <> pg_backend_pid() AND backend_type = 'client backend'"
            ).fetchone()[0]

    assert context.once("x", count_open_transactions) == 0


def test_result_saved_by_context_once_survives_manual_retry(context):
    context.once("mail", lambda: "sent")
    consumer.fail(context.claimed_job.lease, ValueError())
    operations.retry(context.job_id)
    assert build_job_context(claim_one("B")).once("mail", pytest.fail) == "sent"
    assert json.dumps(Effect.objects.get().result) == '"sent"'


@pytest.mark.parametrize("kind", ["function", "coroutine function"])
def test_async_context_once_calls_function_once_and_saves_result(kind, context):
    calls = []

    def send(number):
        calls.append(number)
        return (number,)

    async def asend(number):
        return send(number)

    func = send if kind == "function" else asend
    first = async_to_sync(context.aonce)("mail", func, 7)
    newer = build_job_context(expire_and_reclaim(context.claimed_job.lease))
    HOOKS["send"] = func
    assert async_to_sync(newer.aonce)("mail", call_hook, 8) == first == [7]
    assert newer.once("mail", call_hook, 8) == [7]
    assert calls == [7]


def test_async_context_once_raises_if_job_is_reclaimed_during_call(context):
    async def send():
        await sync_to_async(expire_and_reclaim)(context.claimed_job.lease)

    with pytest.raises(LeaseLost):
        async_to_sync(context.aonce)("mail", send)
    assert not Effect.objects.exists()
    assert only_rejection(context.job_id).action == "effect"


def test_async_context_once_raises_for_unserializable_result(context):
    async def send():
        return object()

    with pytest.raises(InvalidPayload):
        async_to_sync(context.aonce)("mail", send)
    assert not Effect.objects.exists()


def test_context_once_raises_before_call_if_autocommit_is_off(context):
    """The result cannot be saved with autocommit off, so the function must not run."""
    transaction.set_autocommit(False)
    try:
        with pytest.raises(RuntimeError, match="autocommit is off"):
            context.once("mail", pytest.fail)
    finally:
        transaction.set_autocommit(True)
