"""Tests for workflows under ImmediateBackend."""

from datetime import timedelta

import pytest
from django.tasks import TaskResultStatus
from django.tasks.signals import task_finished

from django_pgqueue import JobContext, Snooze, chain, group, step, task

from .tasks import RUNS, run

CANCELLED = TaskResultStatus.FAILED


@task
def snooze_forever() -> None:
    raise Snooze(timedelta(seconds=1))


@task(takes_context=True)
def change_results(context: JobContext) -> object:
    (value,) = context.results
    value.append(context.job_id)
    return len(value)


@task(max_attempts=1)
def fail() -> None:
    raise ValueError


@pytest.fixture(autouse=True)
def clear_runs() -> None:
    RUNS.clear()


def test_workflow_stops_at_job_that_always_postpones_itself(caplog: pytest.LogCaptureFixture) -> None:
    results = chain(snooze_forever.s(), run.s("next"), run.s("last")).enqueue()
    assert [result.status for result in results] == [TaskResultStatus.READY] * 3
    assert f"because it depends on job {results[1].id}, which was left waiting" in caplog.text
    assert RUNS == []


def test_failure_cancels_the_next_step_without_waiting_for_other_branches() -> None:
    branches = group(fail.s(), chain(snooze_forever.s(), run.s("never")))
    *_, merge, _ = branches.then(run.s("merge")).then(run.s("cleanup"), run_anyway=True).enqueue()
    assert (merge.status, RUNS) == (CANCELLED, [])  # The cleanup waits for the other branch.


def test_group_steps_receive_separate_copies_of_results() -> None:
    results = chain(run.s([]), group(change_results.s(), change_results.s())).enqueue()
    assert [result.return_value for result in results[1:]] == [1, 1]


def test_task_finished_is_sent_for_cancelled_dependents() -> None:
    received = []

    def receiver(task_result: object, **kwargs: object) -> None:
        received.append(task_result)

    task_finished.connect(receiver)
    try:
        results = chain(fail.s(), run.s()).enqueue()
    finally:
        task_finished.disconnect(receiver)
    assert [(result.id, result.status) for result in received] == [
        (result.id, CANCELLED) for result in results
    ]


@pytest.mark.slow
def test_workflow_with_large_groups_runs_every_job() -> None:
    results = chain(
        group(step(run, n) for n in range(300)), group(step(run, n) for n in range(300))
    ).enqueue()
    assert (len(RUNS), results.last.return_value) == (600, 299)
