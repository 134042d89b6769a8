"""Results of jobs that have not ended."""

from __future__ import annotations

from datetime import timedelta

import pytest

from django_pgqueue import JobContext, Snooze, task
from django_pgqueue.compat import TaskResultStatus, task_backends

HEARD: list[object] = []


@pytest.fixture(autouse=True)
def nothing_heard() -> None:
    HEARD.clear()


@task
def snooze() -> None:
    raise Snooze(timedelta(hours=1))


@task
def heard(what: str) -> None:
    HEARD.append(what)


@task(takes_context=True)
def cancel_itself(context: JobContext, how: str) -> None:
    reply = task_backends["default"].get_result(str(context.job_id)).cancel()
    HEARD.append(str(reply))
    if how == "checks":
        context.check()
    raise Snooze(timedelta(0))


@task
def enqueue_then_wait() -> None:
    child = heard.enqueue("child")
    with pytest.raises(RuntimeError, match="after the job that enqueued it"):
        child.wait(1)


@task
def enqueue_then_cancel() -> None:
    assert heard.enqueue("child").cancel()


def test_a_job_that_was_left_waiting_is_not_waited_for() -> None:
    result = snooze.enqueue()
    with pytest.raises(RuntimeError, match=r"snooze\) is scheduled, and waiting for it would block forever"):
        result.wait()
    assert str(result.cancel()) == "cancelled"
    assert result.wait().status == TaskResultStatus.FAILED


def test_a_job_does_not_wait_for_one_that_runs_after_it() -> None:
    assert enqueue_then_wait.enqueue().status == TaskResultStatus.SUCCESSFUL
    assert HEARD == ["child"]


def test_a_job_cancels_one_that_waits_for_its_turn() -> None:
    assert enqueue_then_cancel.enqueue().status == TaskResultStatus.SUCCESSFUL
    assert HEARD == []


@pytest.mark.parametrize("how", ["checks", "snoozes"])
def test_a_running_job_is_asked_to_stop(how: str) -> None:
    assert cancel_itself.enqueue(how).status == TaskResultStatus.FAILED
    assert HEARD == ["cancellation requested"]
