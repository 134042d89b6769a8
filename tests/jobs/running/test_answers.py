"""A job waits for `send_answer()` in `receive_answer()`. tests/integration/processes has the real workers."""

import asyncio
import sys
from collections import Counter
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from io import StringIO
from types import SimpleNamespace

import pytest
import time_machine
from asgiref.sync import async_to_sync
from django.core.management import call_command
from django.db import NotSupportedError, connection, transaction
from django.db.models import F
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from django_pgqueue import (
    AnswerTimeout,
    DoNotRetry,
    InvalidPayload,
    asend_answer,
    chain,
    operations,
    send_answer,
    task,
)
from django_pgqueue.jobs.answers import SEND_ANSWER
from django_pgqueue.maintenance.promote import promote_due_jobs, seconds_until_next_due_job
from django_pgqueue.models import Answer, Failure, Job
from django_pgqueue.monitoring.demand import fetch_worker_demand_by_queue
from django_pgqueue.tasks.middleware import Middleware
from django_pgqueue.testing import assert_idempotent, run_jobs
from tests.support.concurrency import session

pytestmark = pytest.mark.django_db

DAY, HOUR = timedelta(days=1), timedelta(hours=1)
calls: Counter[str] = Counter()
failures_left: Counter[str] = Counter()


@pytest.fixture(autouse=True)
def forget_calls() -> None:
    calls.clear()
    failures_left.clear()


def count(name):
    calls[name] += 1


def fail_if_requested(place):
    if failures_left[place]:
        failures_left[place] -= 1
        raise KeyError(place)


@task(takes_context=True, max_attempts=3)
def ask(context, *keys):
    count("top")
    context.once("ask", count, "asked")
    fail_if_requested("before")
    answers = [context.receive_answer(key, timeout=3 * DAY) for key in keys]
    fail_if_requested("after")
    return answers


@task(takes_context=True)
def remind(context):
    answer = context.receive_answer("a", timeout=DAY, default=None)
    if answer is None:
        context.once("remind", count, "reminded")
        answer = context.receive_answer("a", timeout=2 * DAY, default="expired")
    calls[answer] += 1
    fail_if_requested("after")
    return answer


@task
def nothing(): ...


def get_job(result) -> Job:
    return Job.objects.get(pk=result.id)


def start(waiting_task, *args):
    """Enqueue a job, and run it until it waits."""
    result = waiting_task.enqueue(*args)
    run_jobs(until_idle=True, raise_errors=True)
    assert get_job(result).state == "scheduled"
    return result


def finish(result, **options):
    run_jobs(until_idle=True, **options)
    result.refresh()
    return result.return_value


def get_errors(result) -> list[str]:
    assert get_job(result).state == "failed"
    return [f"{each.exception_class}: {each.message}" for each in Failure.objects.filter(job_id=result.id)]


def move_back(delay):
    """Make everything `delay` older. A started job keeps `enqueued_at`, which is part of its identity."""
    Job.objects.filter(generation=0).update(enqueued_at=F("enqueued_at") - delay)
    Job.objects.update(run_after=F("run_after") - delay, finished_at=F("finished_at") - delay)
    Answer.objects.update(**{name: F(name) - delay for name in ("created_at", "sent_at", "deadline")})


def test_job_waits_without_an_attempt_and_keeps_its_values_and_earlier_answers() -> None:
    result = start(ask, *"abcde")
    for key in "abcde":
        assert (get_job(result).state, get_job(result).attempts) == ("scheduled", 0)
        send_answer(key, key.upper())
        run_jobs(until_idle=True, raise_errors=True)
    assert finish(result) == list("ABCDE")
    assert calls == {"top": 6, "asked": 1}


@task(takes_context=True)
def ask_for_repr(context):
    return repr(context.receive_answer("a", timeout=DAY))


@pytest.mark.parametrize("value", [None, False, "", {"z": Decimal("1.50"), 1: [2.0]}])
def test_early_answer_is_kept_and_every_sender_gets_the_first(value) -> None:
    assert repr(send_answer("a", value)) == repr(async_to_sync(asend_answer)("a", "second")) == repr(value)
    result = ask_for_repr.enqueue()
    assert finish(result) == repr(value)
    assert get_job(result).generation == 1


def test_rolled_back_answer_does_not_count() -> None:
    result = start(ask, "a")
    with transaction.atomic():
        send_answer("a", "rolled back")
        transaction.set_rollback(True)
    assert not run_jobs(until_idle=True)
    assert send_answer("a", "kept") == "kept"
    assert finish(result) == ["kept"]


@pytest.mark.parametrize("key", ["", "x" * 256, "a\0", "\ud800", 42, None])
def test_invalid_key_is_refused(key) -> None:
    with pytest.raises(ValueError, match="must be a str of 1 to 255"):
        send_answer(key)


def test_invalid_value_is_refused() -> None:
    with pytest.raises(InvalidPayload, match="the answer"):
        send_answer("a", object())
    assert not Answer.objects.exists()


def test_only_at_passes_a_deadline_and_the_timeout_is_not_retried() -> None:
    result = start(ask, "a")
    assert not run_jobs(until_idle=True) and not run_jobs(until_idle=True, at=2 * DAY)
    with pytest.raises(AnswerTimeout):
        run_jobs(until_idle=True, at=4 * DAY, raise_errors=True)
    assert len(get_errors(result)) == 1


def test_reminder_is_a_second_wait_whose_retry_sees_the_same_outcomes() -> None:
    result = remind.enqueue()
    run_jobs(until_idle=True, at=DAY + HOUR)
    assert calls == {"reminded": 1}
    send_answer("a", "approved")
    failures_left["after"] = 1
    assert finish(result) == "approved"
    assert calls == {"reminded": 1, "approved": 2}


@pytest.mark.parametrize(("at", "state"), [(3 * DAY - HOUR, "scheduled"), (3 * DAY + HOUR, "done")])
def test_timeouts_of_consecutive_waits_add_up(at, state) -> None:
    result = remind.enqueue()
    run_jobs(until_idle=True, at=at)
    assert get_job(result).state == state


@pytest.mark.parametrize("offset", [-30 * DAY, 30 * DAY])
@pytest.mark.parametrize("how", ["enqueue", "enqueue_many", "workflow", "unique"])
def test_mocked_clock_passes_a_deadline_and_keeps_an_early_answer(offset, how) -> None:
    with time_machine.travel(timezone.now() + offset, tick=False) as clock:
        send_answer("early")
        if how == "enqueue_many":
            ask.enqueue_many([("early", "a")])
        elif how == "workflow":
            chain(nothing.s(), ask.s("early", "a")).enqueue()
        else:
            ask.using(unique_key="u" if how == "unique" else None).enqueue("early", "a")
        run_jobs(until_idle=True, raise_errors=True)
        clock.shift(4 * DAY)
        with pytest.raises(AnswerTimeout):
            run_jobs(raise_errors=True)


def test_early_replay_keeps_the_deadline() -> None:
    result = start(ask, "a")
    move_back(DAY)
    deadline = Answer.objects.get().deadline
    assert operations.reschedule(result, timedelta(0))
    assert len(run_jobs(until_idle=True)) == 1
    assert Answer.objects.get().deadline == deadline
    assert deadline <= get_job(result).run_after < deadline + HOUR


def test_retry_during_a_wait_runs_without_at() -> None:
    result = start(ask, "a")
    failures_left["before"] = 1
    operations.reschedule(result, timedelta(0))
    assert len(run_jobs(until_idle=True)) == 2


def test_answer_wakes_its_job_only_once() -> None:
    result = start(ask, "a")
    send_answer("a")
    failures_left["before"] = 1
    assert seconds_until_next_due_job() == 0
    assert len(run_jobs()) == 1
    send_answer("a")
    assert promote_due_jobs() == 0 and seconds_until_next_due_job() > 0
    assert finish(result) == [None]


@pytest.mark.parametrize("is_promoted_first", [False, True])
def test_cancelling_is_immediate_and_an_answer_makes_the_retry_due(is_promoted_first) -> None:
    result = start(ask, "a")
    assert operations.cancel(result)
    send_answer("a", 1)
    if is_promoted_first:
        promote_due_jobs()
    assert get_job(result).state == "cancelled"
    assert operations.retry(result)
    assert len(run_jobs()) == 1
    assert finish(result) == [1]


def test_answer_for_a_job_that_old_code_has_deleted_leaves_nothing_due() -> None:
    start(ask, "a")
    with connection.cursor() as cursor:
        cursor.execute("DELETE FROM django_pgqueue_effect; DELETE FROM django_pgqueue_job")
    send_answer("a")
    promote_due_jobs()
    assert seconds_until_next_due_job() is None


@task(takes_context=True, limit="one", concurrency=1)
def ask_alone(context, key):
    return context.receive_answer(key, timeout=3 * DAY)


@task(takes_context=True, limit="one", ordered=True)
def ask_in_order(context, key):
    return context.receive_answer(key, timeout=3 * DAY)


@pytest.mark.parametrize(("limited", "state"), [(ask_alone, "done"), (ask_in_order, "blocked")])
def test_wait_frees_concurrency_and_keeps_an_ordered_key(limited, state) -> None:
    send_answer("b")
    first, second = limited.enqueue("a"), limited.enqueue("b")
    run_jobs(until_idle=True)
    assert (get_job(first).state, get_job(second).state) == ("scheduled", state)
    send_answer("a", 1)
    assert (finish(first), finish(second)) == (1, None)


def test_wait_keeps_the_unique_key_and_outlasts_the_expiry() -> None:
    unique = ask.using(unique_key="u", expires=HOUR)
    result = start(unique, "a")
    assert unique.enqueue("a").id == result.id
    run_jobs(until_idle=True, at=DAY)
    send_answer("a", 1)
    assert finish(result) == [1]


@pytest.mark.parametrize("is_answered", [False, True])
def test_key_of_another_job_fails_without_a_retry(is_answered) -> None:
    first = start(ask, "a")
    if is_answered:
        send_answer("a", 1)
    second = ask.enqueue("a")
    run_jobs(until_idle=True)
    (error,) = get_errors(second)
    assert f"belongs to another job ({first.id})" in error
    send_answer("a", 1)
    assert finish(first) == [1]


@pytest.mark.parametrize(("age", "state"), [(HOUR * 0.9, "done"), (HOUR * 1.1, "failed")])
def test_answer_must_not_predate_the_job_by_over_an_hour(age, state) -> None:
    send_answer("a")
    move_back(age)
    send_answer("a")
    result = ask.enqueue("a")
    run_jobs(until_idle=True)
    assert (get_job(result).state, get_job(result).generation) == (state, 1)


@task
def add_question():
    return ask.s("a")


def test_early_answer_counts_from_the_start_of_the_workflow() -> None:
    chain(nothing.s(), add_question.s()).enqueue()
    send_answer("a")
    move_back(DAY)
    run_jobs(until_idle=True, raise_errors=True)
    assert Job.objects.get(task=ask.module_path).state == "done"


def test_each_tenant_has_its_own_keys(monkeypatch) -> None:
    tenant = SimpleNamespace(schema_name="north")
    monkeypatch.setitem(
        sys.modules, "django_pgschemas.schema", SimpleNamespace(get_current_schema=lambda: tenant)
    )
    key = "x" * 255
    send_answer(key, "north")
    tenant.schema_name = "south"
    result = start(ask, key)
    assert send_answer(key, "south") == "south"
    assert finish(result) == ["south"]


@task(takes_context=True)
def misuse(context, how):
    def wait(key="a", timeout=DAY):
        with suppress(Exception):
            context.receive_answer(key, timeout=timeout)

    match how:
        case "atomic" | "fence" | "other":
            with (
                context.fence() if how == "fence" else transaction.atomic("other" if how == "other" else None)
            ):
                wait()
        case "once":
            context.once("wait", wait)
        case "key":
            wait(key=42)
        case "timeout":
            wait(timeout=60)
        case _:
            wait()


@pytest.mark.django_db(databases=["default", "other"])
@pytest.mark.parametrize(
    ("options", "how", "message"),
    [
        *(({}, how, "inside a transaction") for how in ("atomic", "fence", "other")),
        ({}, "once", "inside a once() function"),
        ({}, "key", "must be a str"),
        ({}, "timeout", "must be a timedelta"),
        ({"max_attempts": 1}, "", "with max_attempts=1"),
    ],
)
def test_mistake_fails_the_job_although_the_task_catches_it_and_has_an_answer(options, how, message) -> None:
    send_answer("a")
    result = misuse.using(**options).enqueue(how)
    run_jobs(until_idle=True)
    (error,) = get_errors(result)
    assert message in error


@task(takes_context=True)
def ask_after_completion(context):
    with context.complete(result=1):
        pass
    context.receive_answer("a", timeout=DAY)


def test_wait_after_complete_is_reported() -> None:
    ask_after_completion.enqueue()
    run_jobs(raise_errors=False)
    assert "after complete()" in Failure.objects.get().message


def test_wait_outside_a_job_is_refused() -> None:
    with pytest.raises(RuntimeError, match="needs a job"):
        ask.call("a")


def test_immediate_backend_says_that_it_cannot_wait(settings, monkeypatch) -> None:
    settings.TASKS = {"default": {"BACKEND": "django_pgqueue.testing.ImmediateBackend"}}
    with suppress(DoNotRetry):
        (error,) = misuse.enqueue("").errors
    assert "ImmediateBackend cannot wait for answers" in error.traceback
    monkeypatch.setattr(connection, "vendor", "sqlite")
    with pytest.raises(NotSupportedError, match="ImmediateBackend cannot wait"):
        send_answer("a")


class SuppressErrors(Middleware):
    def wrap_attempt(self, attempt):
        return suppress(Exception)


@task(takes_context=True, middleware=[SuppressErrors()])
def catch(context, how):
    answer = "unanswered"
    with suppress(Exception if how == "Exception" else BaseException):
        answer = ask.call("a")[0] if how == "call" else context.receive_answer("a", timeout=DAY)
    if how == "once":
        context.once("act", count, answer)
    elif how == "complete":
        with context.complete(result=answer):
            pass
    return answer


@pytest.mark.parametrize("how", ["Exception", "return", "once", "complete", "call"])
def test_neither_task_nor_middleware_can_swallow_a_wait(how) -> None:
    result = start(catch, how)
    send_answer("a", "yes")
    assert finish(result) == "yes"
    assert "unanswered" not in calls


@task(takes_context=True)
async def ask_both(context, how):
    waits = [
        context.areceive_answer("a", timeout=3 * DAY),
        context.areceive_answer("b", timeout=DAY, default=0),
    ]
    if how == "group":
        async with asyncio.TaskGroup() as group:
            children = [group.create_task(each) for each in waits]
        return [child.result() for child in children]
    return await asyncio.gather(*waits, return_exceptions=how == "caught")


@pytest.mark.parametrize("how", ["group", "gather", "caught"])
def test_coroutines_wait_together(how) -> None:
    result = start(ask_both, how)
    send_answer("a", 1)
    assert finish(result, at=DAY + HOUR) == [1, 0]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("has_waited", [False, True])
def test_open_transaction_of_the_sender_does_not_pin_the_slot(has_waited) -> None:
    result = start(ask, "a") if has_waited else ask.enqueue("a")
    operations.reschedule(result, timedelta(0))
    with session() as sender, sender.transaction():
        sender.execute(SEND_ANSWER, ["a", "1"])
        assert len(run_jobs(raise_errors=True)) == 1
        assert (get_job(result).state, get_job(result).attempts) == ("scheduled", 0)
    assert finish(result) == [1]


@pytest.mark.django_db(transaction=True)
def test_open_transaction_of_a_repeated_sender_does_not_delay_a_woken_job() -> None:
    result = start(ask, "a")
    send_answer("a", 1)
    promote_due_jobs()
    with session() as sender, sender.transaction():
        sender.execute(SEND_ANSWER, ["a", "2"])
        run_jobs(raise_errors=True)
        assert get_job(result).state == "done"


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("isolation", ["READ COMMITTED", "REPEATABLE READ"])
def test_repeated_answer_neither_writes_nor_locks(isolation) -> None:
    send_answer("a", 1)
    with session() as other, transaction.atomic(), connection.cursor() as cursor:
        other.execute("SELECT FROM django_pgqueue_answer FOR UPDATE")
        cursor.execute(f"SET TRANSACTION ISOLATION LEVEL {isolation}, READ ONLY")
        assert send_answer("a", 2) == 1


@pytest.mark.django_db(transaction=True)
def test_replay_reads_the_small_answers_together() -> None:
    values = {"none": None, "large": "x" * 5000, **{f"key-{number}": number for number in range(20)}}
    for key, value in values.items():
        send_answer(key, value)
    result = start(ask, *reversed(values), "last")
    send_answer("last")
    with CaptureQueriesContext(connection) as queries:
        assert finish(result) == [*reversed(values.values()), None]
    assert sum("SELECT key, value" in query["sql"] for query in queries) == 2


@task(takes_context=True)
def ask_and_enqueue(context):
    context.receive_answer("a", timeout=DAY)
    with context.complete():
        nothing.enqueue()


def test_task_with_an_early_answer_can_be_tested_for_idempotency() -> None:
    send_answer("a")
    assert_idempotent(ask_and_enqueue)


def test_only_an_answered_job_asks_an_autoscaler_for_a_worker() -> None:
    start(ask_both, "caught")
    start(ask, "other")
    assert fetch_worker_demand_by_queue(using="default") == {}
    send_answer("a")
    send_answer("b")
    assert fetch_worker_demand_by_queue(using="default") == {"default": 1}


def prune(*options: str) -> str:
    call_command("pgqueue", "prune", *options, stdout=(output := StringIO()))
    return output.getvalue()


@pytest.mark.django_db(transaction=True)
def test_answer_is_kept_like_a_failed_job_and_while_its_job_exists(settings) -> None:
    options = {"KEEP_DONE": DAY, "KEEP_FAILED": 10 * DAY}
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": options}}
    send_answer("unclaimed")
    send_answer("earlier")
    start(ask, "earlier", "open")
    start(ask, "late")
    move_back(11 * DAY)
    Answer.objects.filter(key="late").update(deadline=timezone.now() + DAY)
    send_answer("late")
    Job.objects.filter(payload__args=["earlier", "open"]).update(run_after=F("run_after") + 20 * DAY)
    run_jobs()
    move_back(2 * DAY)
    assert "1 answer." in prune("--dry-run")
    assert "1 answer." in prune()
    assert Job.objects.count() == 1
    assert set(Answer.objects.values_list("key", flat=True)) == {"earlier", "open", "late"}
    Job.objects.update(run_after=F("run_after") + 20 * DAY)
    move_back(9 * DAY)
    prune()
    assert set(Answer.objects.values_list("key", flat=True)) == {"earlier", "open"}


@pytest.mark.django_db(transaction=True)
def test_answers_outlast_pruning_while_their_workflow_waits(settings) -> None:
    options = {"KEEP_DONE": DAY, "KEEP_FAILED": DAY}
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": options}}
    send_answer("a")
    chain(ask.s("a"), ask.s("b")).enqueue()
    run_jobs(until_idle=True)
    move_back(2 * DAY)
    prune()
    assert (Job.objects.count(), Answer.objects.count()) == (2, 2)
    send_answer("b")
    run_jobs(until_idle=True, raise_errors=True)
    move_back(2 * DAY)
    prune()
    assert (Job.objects.count(), Answer.objects.count()) == (0, 0)


def test_deleting_a_customers_jobs_deletes_their_keys_and_answers() -> None:
    send_answer("a", "personal")
    start(ask.using(headers={"tenant": 42}), "a", "b")
    start(ask, "other")
    jobs = Job.objects.filter(headers__contains={"tenant": 42})
    operations.cancel(jobs)
    assert operations.delete(jobs)
    assert Answer.objects.get().key == "other"
