"""Tests for waiting on and cancelling unfinished jobs under ImmediateBackend."""

from datetime import timedelta

import pytest
from django.tasks import TaskResultStatus, task_backends

from django_pgqueue import JobContext, Snooze, task

CALLS: list[object] = []


@pytest.fixture(autouse=True)
def clear_calls() -> None:
    CALLS.clear()


@task
def snooze() -> None:
    raise Snooze(timedelta(hours=1))


@task
def record_call(what: str) -> None:
    CALLS.append(what)


@task(takes_context=True)
def cancel_itself(context: JobContext, how: str) -> None:
    reply = task_backends["default"].get_result(str(context.job_id)).cancel()
    CALLS.append(str(reply))
    if how == "checks":
        context.check()
    raise Snooze(timedelta(0))


@task
def enqueue_then_wait() -> None:
    child = record_call.enqueue("child")
    with pytest.raises(RuntimeError, match="after the job that enqueued it"):
        child.wait(1)


@task
def enqueue_then_cancel() -> None:
    assert record_call.enqueue("child").cancel()


def test_waiting_for_job_that_always_postpones_itself_raises() -> None:
    result = snooze.enqueue()
    with pytest.raises(RuntimeError, match=r"snooze\) is scheduled, and waiting for it would block forever"):
        result.wait()
    assert str(result.cancel()) == "cancelled"
    assert result.wait().status == TaskResultStatus.FAILED


def test_waiting_for_child_job_inside_parent_raises() -> None:
    assert enqueue_then_wait.enqueue().status == TaskResultStatus.SUCCESSFUL
    assert CALLS == ["child"]


def test_parent_can_cancel_pending_child_job() -> None:
    assert enqueue_then_cancel.enqueue().status == TaskResultStatus.SUCCESSFUL
    assert CALLS == []


@pytest.mark.parametrize("how", ["checks", "snoozes"])
def test_cancelling_running_job_requests_cancellation(how: str) -> None:
    assert cancel_itself.enqueue(how).status == TaskResultStatus.FAILED
    assert CALLS == ["cancellation requested"]
