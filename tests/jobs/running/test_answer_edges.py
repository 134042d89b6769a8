"""Answers beside the size limit, the job's history and the test helpers."""

import asyncio
from datetime import timedelta

import pytest
from django.contrib.auth.models import Group

from django_pgqueue import InvalidPayload, send_answer, task
from django_pgqueue.exceptions import AnswerTimeout, JobSuspended, unwrap_control_exception
from django_pgqueue.models import Event, Failure
from django_pgqueue.testing import assert_idempotent, run_jobs

pytestmark = pytest.mark.django_db

DAY, MIB = timedelta(days=1), 1024**2


@task(takes_context=True)
def ask(context, key="a"):
    return context.receive_answer(key, timeout=DAY)


@task(takes_context=True)
def ask_and_save(context):
    name = context.receive_answer("a", timeout=DAY)
    context.once("step", int)
    with context.complete():
        Group.objects.create(name=name)


@task
def answer():
    send_answer("a", "yes")


@pytest.mark.parametrize(
    ("limit", "size", "fits"),
    [
        (2 * MIB, MIB, True),
        (2 * MIB, 3 * MIB, False),
        pytest.param(20 * MIB, 17 * MIB, True, marks=pytest.mark.slow),
    ],
)
def test_size_limit_is_that_of_a_result(settings, limit, size, fits) -> None:
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": {"MAX_ARGUMENT_BYTES": limit}}}
    if fits:
        assert len(send_answer("a", "x" * size)) == size
    else:
        with pytest.raises(InvalidPayload, match="MAX_ARGUMENT_BYTES"):
            send_answer("a", "x" * size)


def test_error_does_not_quote_an_invalid_key() -> None:
    ask.enqueue("s3cret" * 50)
    run_jobs(raise_errors=False)
    failure = Failure.objects.get()
    assert "1 to 255" in failure.message
    assert "s3cret" not in failure.message + failure.traceback


def test_history_says_that_the_job_waits_for_an_answer() -> None:
    ask.enqueue()
    run_jobs()
    assert Event.objects.get().note == "to wait for an answer"


@pytest.mark.parametrize("at", [None, 2 * DAY])
def test_job_can_answer_another_in_one_call_of_run_jobs(at) -> None:
    result = ask.enqueue()
    answer.enqueue()
    run_jobs(until_idle=True, at=at, raise_errors=True)
    result.refresh()
    assert result.return_value == "yes"


def test_fault_report_names_receive_answer() -> None:
    send_answer("a", "yes")
    points = "\n".join(map(str, assert_idempotent(ask_and_save).points))
    assert "context.receive_answer(" in points and "fence(" not in points


def test_receiving_an_answer_is_no_effect_to_test() -> None:
    send_answer("a", "yes")
    with pytest.raises(AssertionError, match="made no database changes"):
        assert_idempotent(ask)


def test_sending_an_answer_is_an_effect_to_test() -> None:
    assert_idempotent(answer)


def test_idempotency_test_asks_for_the_missing_answer() -> None:
    with pytest.raises(AssertionError, match=r"call send_answer\(\) first"):
        assert_idempotent(ask_and_save)


@task(takes_context=True)
async def ask_in_group(context, days):
    async def ask_for(key, timeout):
        try:
            await context.areceive_answer(key, timeout=timeout)
        except BaseException as error:
            return error

    errors = await asyncio.gather(*(ask_for(f"key-{each}", each * DAY) for each in days))
    raise BaseExceptionGroup("As from a TaskGroup", errors)


@pytest.mark.parametrize("days", [[0, 1], [1, 0]])
def test_timeout_beside_another_wait_is_not_retried(days) -> None:
    ask_in_group.enqueue(days)
    run_jobs(until_idle=True, at=2 * DAY)
    assert "AnswerTimeout" in Failure.objects.get().traceback


def test_timeout_beside_a_nested_group_of_waits_decides_the_outcome() -> None:
    waits, timeout = BaseExceptionGroup("Inner", [JobSuspended(DAY)]), AnswerTimeout()
    assert unwrap_control_exception(BaseExceptionGroup("Outer", [waits, timeout])) is timeout
    assert unwrap_control_exception(BaseExceptionGroup("Outer", [waits])).delay == DAY
