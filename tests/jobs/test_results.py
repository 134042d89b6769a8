"""Tests for building `django.tasks` results from job rows, including malformed rows."""

import json
import sys
from dataclasses import fields
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.db import connection
from django.tasks import TaskResultStatus, task_backends
from django.test import override_settings
from django.test.utils import CaptureQueriesContext

from django_pgqueue import JobContext, chain
from django_pgqueue.backend import PgQueueBackend
from django_pgqueue.compat import TaskResult
from django_pgqueue.constants import State, Verdict
from django_pgqueue.jobs.claim import claim
from django_pgqueue.jobs.results import task_result_from_lease
from django_pgqueue.maintenance.expire import finalize_exhausted_jobs
from django_pgqueue.models import Failure, Job
from django_pgqueue.operations import cancel, retry
from django_pgqueue.tasks.backends import get_signal_sender
from testproject.consumer import complete, fail, release
from tests.worker.batches import run_worker, succeed

WORKER = "worker-1"


# Statuses


@pytest.mark.django_db
def test_ready_job_has_ready_status() -> None:
    result = succeed.enqueue(1)
    for task_result in (result, succeed.get_result(result.id)):
        assert (task_result.status, task_result.is_finished, task_result.attempts) == (
            TaskResultStatus.READY,
            False,
            0,
        )
        assert (task_result.started_at, task_result.finished_at, task_result.last_attempted_at) == (
            None,
            None,
            None,
        )
        assert (task_result.errors, task_result.worker_ids, task_result.backend) == ([], [], "default")
        assert (task_result.args, task_result.kwargs, task_result.task) == ([1], {}, succeed)
        with pytest.raises(ValueError, match="not finished"):
            task_result.return_value  # noqa: B018
    assert succeed.get_result(result.id).enqueued_at == result.enqueued_at


@pytest.mark.django_db
def test_scheduled_job_has_ready_status() -> None:
    result = succeed.using(run_after=timedelta(hours=1)).enqueue()
    fetched = succeed.get_result(result.id)
    assert fetched.status == result.status == TaskResultStatus.READY
    assert fetched.task == result.task == succeed.using(run_after=timedelta(hours=1))


RUN_AFTER = datetime(2020, 2, 29, 12, 30, 15, 123456, tzinfo=timezone(timedelta(hours=9)))


@pytest.mark.django_db
@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"run_after": RUN_AFTER},
        {"run_after": RUN_AFTER.replace(year=2096)},
        {"run_after": timedelta(days=36_000, microseconds=1)},
        {"run_after": timedelta(hours=-1)},
        {"priority": -7, "queue_name": "reports", "unique_key": "k", "max_attempts": 9},
        {"priority": 3.0},
    ],
    ids=str,
)
def test_fetched_result_equals_enqueue_result(changes: dict[str, Any]) -> None:
    """The result's task is also unchanged by a retry, which updates `run_after` in the row."""
    task = succeed.using(**changes)
    result = task.enqueue({1: (2, b"text")})
    fetched = succeed.get_result(result.id)
    assert fetched == result
    assert fetched.task == result.task == task

    Job.objects.update(state="ready", run_after="2020-01-01T00:00Z")
    (lease,) = claim(worker=WORKER)
    running_task = task_result_from_lease(lease, status=TaskResultStatus.RUNNING, task=succeed).task
    assert (running_task.run_after, running_task.run_in) == (task.run_after, task.run_in)
    fail(lease, ValueError("no"), delay=timedelta(days=1))
    assert succeed.get_result(result.id).task == task


@pytest.mark.django_db
def test_bulk_results_preserve_task_options() -> None:
    for task in (succeed.using(run_after=RUN_AFTER), succeed.using(run_after=timedelta(hours=1)), succeed):
        assert [result.task for result in task.enqueue_many([1, 2])] == [task] * 2


@pytest.mark.django_db
def test_result_of_directly_inserted_job_has_run_after() -> None:
    at = datetime(2096, 1, 1, tzinfo=UTC)
    job = Job.objects.create(task=succeed.module_path, state="scheduled", run_after=at)
    assert succeed.get_result(str(job.pk)).task == succeed.using(run_after=at)


@pytest.mark.django_db
def test_running_job_has_running_status() -> None:
    result = succeed.enqueue()
    claim(worker=WORKER)
    result.refresh()
    assert (result.status, result.is_finished) == (TaskResultStatus.RUNNING, False)
    assert (result.worker_ids, result.attempts) == ([WORKER], 1)
    assert result.started_at == result.last_attempted_at is not None
    assert result.finished_at is None


@pytest.mark.django_db
@pytest.mark.parametrize("value", [None, 0, "", False, [], {"a": [1, None]}, "text", 1.5, [1, [2]]])
def test_successful_job_keeps_its_return_value(value: Any) -> None:
    result = succeed.enqueue()
    (lease,) = claim(worker=WORKER)
    assert complete(lease, value) == Verdict.ACCEPTED
    result.refresh()
    assert (result.status, result.is_finished) == (TaskResultStatus.SUCCESSFUL, True)
    assert result.return_value == value and type(result.return_value) is type(value)
    assert result.finished_at >= result.started_at >= result.enqueued_at
    assert result.errors == []


@pytest.mark.django_db
def test_failed_job_lists_every_error() -> None:
    result = succeed.using(max_attempts=2).enqueue()
    for number in (1, 2):
        (lease,) = claim(worker=f"w-{number}")
        try:
            raise LookupError(f"number {number}")
        except LookupError as error:
            fail(lease, error, delay=timedelta(0))
    result.refresh()
    assert (result.status, result.is_finished, result.attempts) == (TaskResultStatus.FAILED, True, 2)
    assert result.worker_ids == ["w-1", "w-2"]
    assert [error.exception_class for error in result.errors] == [LookupError, LookupError]
    assert "number 1" in result.errors[0].traceback and "number 2" in result.errors[1].traceback
    assert result.last_attempted_at > result.started_at
    with pytest.raises(ValueError, match="Task failed"):
        result.return_value  # noqa: B018


@pytest.mark.django_db
def test_lease_expiry_on_last_attempt_reports_lease_lost_error() -> None:
    result = succeed.using(max_attempts=1).enqueue()
    claim(worker=WORKER)
    Job.objects.update(lease_until="2000-01-01T00:00Z")
    assert len(finalize_exhausted_jobs()) == 1
    result.refresh()
    assert (result.status, len(result.errors)) == (TaskResultStatus.FAILED, 1)
    assert result.errors[0].exception_class.__name__ == "LeaseLost"
    assert "it has max_attempts=1" in result.errors[0].traceback


@pytest.mark.django_db
def test_cancelled_job_has_failed_status() -> None:
    result = succeed.enqueue()
    cancel(int(result.id))
    result.refresh()
    assert (result.status, result.is_finished, result.attempts) == (TaskResultStatus.FAILED, True, 0)
    assert result.finished_at is not None and result.errors == []
    with pytest.raises(ValueError, match="Task failed"):
        result.return_value  # noqa: B018


@pytest.mark.django_db
def test_job_that_operator_retries_is_ready_again_and_keeps_its_history() -> None:
    result = succeed.using(max_attempts=1).enqueue()
    (lease,) = claim(worker=WORKER)
    fail(lease, ValueError("no"))
    assert retry(int(result.id)).changed
    result.refresh()
    assert (result.status, result.finished_at) == (TaskResultStatus.READY, None)
    assert (result.worker_ids, len(result.errors)) == ([WORKER], 1)


@pytest.mark.django_db
@pytest.mark.parametrize(
    "load",
    [
        lambda result: succeed.get_result(result.id),
        lambda result: async_to_sync(succeed.aget_result)(result.id),
        lambda result: result.refresh(),
        lambda result: async_to_sync(result.arefresh)(),
    ],
    ids=["get_result", "aget_result", "refresh", "arefresh"],
)
def test_result_without_failures_takes_one_query(load: Any, django_assert_num_queries: Any) -> None:
    Failure.objects.create(job_id=succeed.enqueue(1).id, generation=1, kind="error")
    result = succeed.enqueue(2)
    with django_assert_num_queries(1):
        load(result)


@pytest.mark.django_db(transaction=True)
def test_restored_workflow_step_lists_its_error_although_it_was_never_claimed() -> None:
    first, second = chain(succeed.s(1), succeed.s(2)).enqueue()
    assert cancel(first) and retry(first)
    second.refresh()
    assert (second.status, second.attempts, len(second.errors)) == (TaskResultStatus.READY, 0, 1)


@pytest.mark.django_db
def test_refresh_uses_two_queries_regardless_of_error_count() -> None:
    result = succeed.using(max_attempts=9).enqueue()
    for _ in range(5):
        (lease,) = claim(worker=WORKER)
        fail(lease, ValueError("no"), delay=timedelta(0))
    with CaptureQueriesContext(connection) as queries:
        result.refresh()
    assert len(queries) == 2 and len(result.errors) == 5


# Rows that this code did not write


def create_result(**columns: Any) -> TaskResult:
    job = Job.objects.create(task=columns.pop("task", f"{__name__}.succeed"), **columns)
    return task_backends["default"].get_result(str(job.pk))


@pytest.mark.django_db
@pytest.mark.parametrize(
    "path",
    [
        "gone.tasks.send",
        f"{__name__}.gone",
        f"{__name__}.pytest",  # Exists, but is not a task.
        "json",
        "",
        ".",
        "ünïcode.tâsk",
        "x" * 500,
    ],
)
def test_result_of_task_whose_code_is_gone_is_readable(path: str) -> None:
    result = create_result(task=path)
    assert result.status == TaskResultStatus.READY
    assert result.task.name == path.rpartition(".")[2]
    with pytest.raises(ImportError, match="no longer exists"):
        result.task.func()
    result.refresh()


@pytest.mark.django_db
@pytest.mark.parametrize("body", ["1 / 0", "def broken(:", "raise SystemExit(3)"])
def test_result_of_task_whose_module_is_broken_is_readable(tmp_path, monkeypatch, body: str) -> None:
    (tmp_path / "broken_module.py").write_text(body)
    monkeypatch.syspath_prepend(tmp_path)
    sys.modules.pop("broken_module", None)
    assert create_result(task="broken_module.send").task.name == "send"


@pytest.mark.django_db
def test_result_of_job_whose_queue_is_gone_is_readable() -> None:
    result = create_result(queue="gone", priority=7)
    assert (result.task.queue_name, result.task.priority) == ("gone", 7)
    assert result.task.func is succeed.func
    result.refresh()
    assert succeed.get_result(result.id).id == result.id


@pytest.mark.django_db
def test_result_of_job_whose_backend_is_gone_is_readable() -> None:
    assert create_result(backend="gone").backend == "gone"


@pytest.mark.django_db
@pytest.mark.parametrize(
    "payload",
    [[], None, 5, "text", {}, {"args": 5}, {"args": None, "kwargs": []}, {"args": {"a": 1}, "kwargs": [1]}],
)
def test_result_with_malformed_payload_is_readable(payload: Any) -> None:
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO django_pgqueue_job (task, payload) VALUES (%s, %s::jsonb) RETURNING id",
            [f"{__name__}.succeed", json.dumps(payload)],
        )
        result = task_backends["default"].get_result(str(cursor.fetchone()[0]))
    assert (result.args, result.kwargs) == ([], {})


@pytest.mark.django_db
def test_unknown_state_counts_as_unfinished() -> None:
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE django_pgqueue_job DROP CONSTRAINT pgqueue_job_state")
    result = create_result(state="paused")
    assert (result.status, result.is_finished) == (TaskResultStatus.READY, False)
    assert claim(worker=WORKER) == []


def create_result_with_sql(payload: str, value: str) -> TaskResult:
    """Insert a done job with the given raw JSON payload and return value, and return its result."""
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO django_pgqueue_job (task, state, payload, result) VALUES (%s, 'done', %s::jsonb, %s::jsonb)"
            " RETURNING id",
            [succeed.module_path, payload, value],
        )
        return succeed.get_result(str(cursor.fetchone()[0]))


@pytest.mark.django_db
def test_oversized_integer_is_returned_as_string() -> None:
    """Raw SQL can store an integer that exceeds Python's digit limit."""
    digits = "9" * 5000
    result = create_result_with_sql(f'{{"args": [{digits}, 1], "kwargs": {{"a": 2}}}}', digits)
    assert (result.args, result.kwargs, result.return_value) == ([digits, 1], {"a": 2}, digits)


@pytest.mark.django_db
@pytest.mark.parametrize("levels", [600, 3000, 6000])
def test_result_with_deeply_nested_json_is_readable(levels: int) -> None:
    """The nesting limit depends on the Python version."""
    nested = "[" * levels + "]" * levels
    result = create_result_with_sql(f'{{"args": {nested}, "kwargs": {{}}}}', nested)
    assert (result.status, result.kwargs) == (TaskResultStatus.SUCCESSFUL, {})
    assert len(result.args) <= 1
    assert result.return_value


@pytest.mark.django_db(transaction=True)
def test_worker_ignores_unknown_states_and_columns() -> None:
    with connection.cursor() as cursor:
        cursor.execute(
            "ALTER TABLE django_pgqueue_job ADD COLUMN colour text NOT NULL DEFAULT 'red',"
            " DROP CONSTRAINT pgqueue_job_state"
        )
    try:
        unknown_state, old = create_result(state="paused"), succeed.enqueue("x")
        run_worker()
        old.refresh()
        assert old.return_value == "x"
        assert Job.objects.get(pk=unknown_state.id).state == "paused"
    finally:
        Job.objects.all().delete()
        names = ", ".join(f"'{state}'" for state in State.values)
        with connection.cursor() as cursor:
            cursor.execute(
                "ALTER TABLE django_pgqueue_job DROP COLUMN colour,"
                f" ADD CONSTRAINT pgqueue_job_state CHECK (state IN ({names}))"
            )


def test_signal_sender_is_updated_when_tasks_setting_changes() -> None:
    assert get_signal_sender("default") is PgQueueBackend
    tasks = {"default": {"BACKEND": "django.tasks.backends.dummy.DummyBackend"}}
    with override_settings(TASKS=tasks):
        sender = get_signal_sender("default")
        assert sender is type(task_backends["default"])
        assert sender is not PgQueueBackend
        assert get_signal_sender("gone") is None
    assert get_signal_sender("default") is PgQueueBackend


@pytest.mark.django_db
def test_attempt_count_stays_correct_when_worker_id_list_is_truncated() -> None:
    result = succeed.enqueue()
    workers = [f"w-{number}" for number in range(1, 104)]
    for name in workers:
        (lease,) = claim(worker=name)
        release(lease)
    result.refresh()
    assert (result.attempts, result.worker_ids) == (103, workers[3:])
    assert succeed.get_result(result.id).attempts == 103


@pytest.mark.django_db
@pytest.mark.parametrize("task_exists", [True, False])
def test_task_and_result_objects_have_every_field_that_django_defines(task_exists: bool) -> None:
    """This fails if Django adds or renames a field of Task, TaskResult or TaskContext."""
    enqueued = succeed.enqueue()
    if not task_exists:
        Job.objects.update(task=f"{__name__}.removed")
    (lease,) = claim(worker=WORKER)
    fetched = task_backends["default"].get_result(enqueued.id)
    running = task_result_from_lease(
        lease, status=TaskResultStatus.RUNNING, task=succeed if task_exists else None
    )
    for result in (enqueued, fetched, running):
        for instance in (result, result.task):
            assert [field.name for field in fields(instance) if not hasattr(instance, field.name)] == []
    assert [field.name for field in fields(JobContext)] == ["task_result"]
