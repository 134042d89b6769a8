"""Flows in memory: what becomes of a job whose turn may never come."""

from __future__ import annotations

from datetime import timedelta

import pytest
from django.db import transaction

from django_pgqueue import JobContext, Snooze, chain, group, step, task
from django_pgqueue.compat import TaskResultStatus, task_finished

from .test_backend import RUNS, run

CANCELLED = TaskResultStatus.FAILED


@task
def put_off() -> None:
    raise Snooze(timedelta(seconds=1))


@task(takes_context=True)
def change_results(context: JobContext) -> object:
    (value,) = context.results
    value.append(context.job_id)
    return len(value)


@task(max_attempts=1)
def fail() -> None:
    raise ValueError


@task(unique_key="one")
def unique() -> str:
    return "ran"


@task
def enqueue_after_rollback() -> list[str]:
    """Let a job stand for the step of a flow, and its block be rolled back."""
    with transaction.atomic():
        try:
            with transaction.atomic():
                unique.enqueue()
                raise ZeroDivisionError
        except ZeroDivisionError:
            results = chain(unique.s(), run.s("after")).enqueue()
    return [result.id for result in results]


@pytest.fixture(autouse=True)
def no_runs() -> None:
    RUNS.clear()


def test_what_needs_a_job_that_is_left_waiting_is_left_too(caplog: pytest.LogCaptureFixture) -> None:
    results = chain(put_off.s(), run.s("next"), run.s("last")).enqueue()
    assert [result.status for result in results] == [TaskResultStatus.READY] * 3
    assert f"because it depends on job {results[1].id}, which was left waiting" in caplog.text
    assert RUNS == []


def test_steps_of_a_group_do_not_share_their_results() -> None:
    results = chain(run.s([]), group(change_results.s(), change_results.s())).enqueue()
    assert [result.return_value for result in results[1:]] == [1, 1]


def test_whoever_listens_is_told_of_what_is_cancelled() -> None:
    told = []

    def hear(task_result: object, **kwargs: object) -> None:
        told.append(task_result)

    task_finished.connect(hear)
    try:
        results = chain(fail.s(), run.s()).enqueue()
    finally:
        task_finished.disconnect(hear)
    assert [(result.id, result.status) for result in told] == [(result.id, CANCELLED) for result in results]


@pytest.mark.django_db
def test_what_needs_a_job_that_was_rolled_back_does_not_wait_for_ever() -> None:
    _, after = enqueue_after_rollback.enqueue().return_value
    assert run.get_result(after).status == CANCELLED


def test_a_wide_flow_takes_no_longer_than_its_jobs() -> None:
    results = chain(
        group(step(run, n) for n in range(300)), group(step(run, n) for n in range(300))
    ).enqueue()
    assert (len(RUNS), results.last.return_value) == (600, 299)
