"""`TaskResult.errors` has one error for each failed attempt, also in a task's context and in signals."""

import dataclasses
import pickle
from datetime import timedelta

import pytest
from django.core.management import call_command
from django.db import connection
from django.tasks.signals import task_finished, task_started
from django.test.utils import CaptureQueriesContext

from django_pgqueue import Backoff, Snooze, task
from django_pgqueue.testing import run_jobs

pytestmark = pytest.mark.compat

RETRIED = {"takes_context": True, "max_attempts": 3, "backoff": Backoff(base=timedelta(0), cap=timedelta(0))}
ERRORS = [KeyError, ValueError, OSError]


def name_errors(result):
    return [error.exception_class.__name__ for error in result.errors]


def fail_or_list_errors(context, failures, is_read):
    if context.attempt <= failures:
        raise ERRORS[context.attempt - 1]
    return name_errors(context.task_result) if is_read else context.task_result.id


@task(**RETRIED)
def flaky(context, failures, is_read=True):
    return fail_or_list_errors(context, failures, is_read)


@task(**RETRIED)
async def flaky_async(context, failures, is_read=True):
    return fail_or_list_errors(context, failures, is_read)


@task(**RETRIED)
def snooze_once(context):
    if context.generation == 1:
        raise Snooze(timedelta(0))
    return name_errors(context.task_result)


@pytest.fixture(
    params=[
        pytest.param("worker", marks=pytest.mark.django_db(transaction=True)),
        pytest.param("run_jobs", marks=pytest.mark.django_db),
        pytest.param("immediate", marks=pytest.mark.django_db),
    ]
)
def run(request, settings):
    if request.param == "worker":
        return lambda: call_command("runworker", "--batch", "--pool", "threads", verbosity=0)
    if request.param == "run_jobs":
        return lambda: run_jobs(until_idle=True)
    backend = "django_pgqueue.testing.ImmediateBackend"
    settings.TASKS = {"default": {**settings.TASKS["default"], "BACKEND": backend}}
    return lambda: None


@pytest.fixture
def connect(request):
    def connect(signal, receiver):
        signal.connect(receiver, weak=False)
        request.addfinalizer(lambda: signal.disconnect(receiver))

    return connect


@pytest.mark.parametrize("job_task", [flaky, flaky_async])
def test_context_has_errors_of_earlier_attempts(run, job_task):
    result = job_task.enqueue(2)
    run()
    result.refresh()
    assert result.return_value == ["KeyError", "ValueError"]


def test_snooze_is_not_an_error(run):
    result = snooze_once.enqueue()
    run()
    result.refresh()
    assert result.return_value == []


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("failures", [0, 2, 3])
def test_signals_have_one_error_for_each_failed_attempt(run, connect, is_async, failures):
    seen = {task_started: [], task_finished: []}

    def receive(signal, task_result, **kwargs):
        seen[signal].append(name_errors(task_result))

    async def areceive(**kwargs):
        receive(**kwargs)

    for signal in seen:
        connect(signal, areceive if is_async else receive)
    flaky.enqueue(failures)
    run()

    names = [error.__name__ for error in ERRORS[:failures]]
    assert seen[task_started] == [names[:count] for count in range(min(failures + 1, 3))]
    assert seen[task_finished] == [names]


@pytest.mark.django_db
@pytest.mark.parametrize(("failures", "is_read", "queries"), [(2, False, 0), (0, True, 0), (2, True, 1)])
def test_errors_are_loaded_only_when_read_in_a_retry(connect, failures, is_read, queries):
    connect(task_finished, lambda task_result, **kwargs: task_result.id)
    flaky.enqueue(failures, is_read)
    with CaptureQueriesContext(connection) as captured:
        run_jobs(until_idle=True)
    assert sum('"generation" <' in query["sql"] for query in captured) == queries


@pytest.mark.django_db
def test_result_with_unread_errors_can_be_copied_and_refreshed(connect):
    results = []
    connect(task_started, lambda task_result, **kwargs: results.append(task_result))
    flaky.enqueue(3)
    run_jobs(until_idle=True)

    _, second, third = results
    assert name_errors(pickle.loads(pickle.dumps(second))) == ["KeyError"]
    assert name_errors(dataclasses.replace(second, id="0")) == ["KeyError"]
    third.refresh()
    assert name_errors(third) == ["KeyError", "ValueError", "OSError"]
    assert not hasattr(third, "error")
