"""Results, attempts, the context, transactions and enqueueing."""

from collections.abc import Iterator
from datetime import timedelta

import pytest
from django.db import transaction
from django.tasks import task_backends
from django.tasks.exceptions import InvalidTask
from django.utils import timezone

from django_pgqueue import InvalidPayload

from . import tasks
from .registry import DONE, FAILED, case, errors, reload_result
from .tasks import get_records

# Results


@case
def return_value_is_stored(name: str) -> Iterator[None]:
    result = tasks.echo.enqueue({"a": [1, 2.5, None, "ü"]}, key="x")
    yield
    result.refresh()
    assert (result.status, result.is_finished) == (DONE, True)
    assert result.return_value == {"value": {"a": [1, 2.5, None, "ü"]}, "key": "x"}
    assert result.enqueued_at <= result.started_at <= result.finished_at
    assert result.errors == []


@case
def return_value_defaults_to_none(name: str) -> Iterator[None]:
    result = tasks.write_record.enqueue(name)
    yield
    assert (reload_result(result).status, reload_result(result).return_value, get_records(name)) == (
        DONE,
        None,
        [""],
    )


@case
def arguments_and_results_round_trip_through_json(name: str) -> Iterator[None]:
    given = tasks.echo.enqueue((1, (2, {3: "three"})))
    made = [tasks.return_non_json_value.enqueue("tuple"), tasks.return_non_json_value.enqueue("keys")]
    yield
    assert reload_result(given).args == [[1, [2, {3: "three"}]]]
    assert reload_result(given).return_value == [1, [2, {3: "three"}]]
    assert [reload_result(result).return_value for result in made] == [[1, [2, 3]], {1: "one"}]


@case
def unserializable_result_fails_without_retry(name: str) -> Iterator[None]:
    results = [tasks.return_non_json_value.enqueue(kind) for kind in ("object", "nan", "nul")]
    yield
    assert [reload_result(result).status for result in results] == [FAILED] * 3
    assert [errors(result) for result in results] == [["TypeError"], ["InvalidPayload"], ["InvalidPayload"]]
    with pytest.raises(ValueError):
        _ = reload_result(results[0]).return_value


@case
def result_preserves_task_options(name: str) -> Iterator[None]:
    result = tasks.echo.using(queue_name="reports", priority=7).enqueue()
    yield
    task = reload_result(result).task
    assert (task.queue_name, task.priority, task.func) == ("reports", 7, tasks.echo.func)
    assert (reload_result(result).backend, reload_result(result).id) == ("default", result.id)


# Failures and retries


@case
def job_fails_after_last_attempt(name: str) -> Iterator[None]:
    result = tasks.fail.enqueue(name)
    yield
    assert (reload_result(result).status, errors(result)) == (FAILED, ["SampleError"] * 3)
    assert "the shop is on fire" in reload_result(result).errors[-1].traceback
    assert get_records(name) == ["start"] * 3


@case
def a_retry_may_succeed(name: str) -> Iterator[None]:
    result = tasks.fail_until.enqueue(name, 3)
    yield
    assert (reload_result(result).status, reload_result(result).return_value, errors(result)) == (
        DONE,
        3,
        ["SampleError"] * 2,
    )


@case
def using_overrides_max_attempts(name: str) -> Iterator[None]:
    result = tasks.fail.using(max_attempts=1).enqueue(name)
    yield
    assert (reload_result(result).status, get_records(name)) == (FAILED, ["start"])


@case
def do_not_retry_fails_job_permanently(name: str) -> Iterator[None]:
    result = tasks.raise_do_not_retry.enqueue(name)
    yield
    assert (reload_result(result).status, errors(result), get_records(name)) == (
        FAILED,
        ["DoNotRetry"],
        ["start"],
    )


@case
def no_retry_on_prevents_retry(name: str) -> Iterator[None]:
    result = tasks.raise_non_retryable.enqueue(name)
    yield
    assert (reload_result(result).status, errors(result), get_records(name)) == (
        FAILED,
        ["SampleError"],
        ["start"],
    )


@case
def custom_backoff_can_stop_retries(name: str) -> Iterator[None]:
    result = tasks.fail_by_policy.enqueue(name)
    yield
    assert (reload_result(result).status, get_records(name)) == (FAILED, ["start"] * 2)


@case
def using_overrides_backoff(name: str) -> Iterator[None]:
    result = tasks.fail_by_policy.using(backoff=tasks.NO_BACKOFF, max_attempts=3).enqueue(name)
    yield
    assert (reload_result(result).status, get_records(name)) == (FAILED, ["start"] * 3)


@case
def snooze_does_not_use_attempt(name: str) -> Iterator[None]:
    result = tasks.snooze.enqueue(name)
    yield
    assert (reload_result(result).status, reload_result(result).return_value, errors(result)) == (DONE, 1, [])
    assert get_records(name) == ["start"] * 3


@case
def system_exit_fails_only_the_job(name: str) -> Iterator[None]:
    result = tasks.exit_hard.enqueue(name)
    yield
    assert (reload_result(result).status, errors(result), get_records(name)) == (
        FAILED,
        ["SystemExit"],
        ["exits"],
    )


@case
def a_job_that_raises_job_cancelled_is_not_run_again(name: str) -> Iterator[None]:
    result = tasks.cancel_itself.enqueue(name)
    yield
    assert (reload_result(result).status, errors(result), get_records(name)) == (
        FAILED,
        ["JobCancelled"],
        ["start"],
    )


# The context


@case
def context_exposes_job_details(name: str) -> Iterator[None]:
    result = tasks.return_context.enqueue(name)
    yield
    assert reload_result(result).return_value == {
        "job_id": int(result.id),
        "attempt": 2,
        "is_later_claim": True,
        "lease_lost": False,
        "should_stop": False,
    }
    first, second = get_records(name)
    assert first == second


@case
def once_does_not_repeat_on_retry(name: str) -> Iterator[None]:
    result = tasks.have_effect_once.enqueue(name)
    yield
    assert (reload_result(result).return_value, get_records(name)) == ({"to": ["you", "me"]}, ["sent"])


@case
def aonce_does_not_repeat_on_retry(name: str) -> Iterator[None]:
    result = tasks.have_effect_once_async.enqueue(name)
    yield
    assert (reload_result(result).return_value, get_records(name)) == ("you", ["sent"])


@case
def once_inside_transaction_raises(name: str) -> Iterator[None]:
    result = tasks.have_effect_in_transaction.enqueue(name)
    yield
    assert (reload_result(result).status, errors(result), get_records(name)) == (FAILED, ["RuntimeError"], [])


@case
def a_fenced_block_commits_or_is_rolled_back(name: str) -> Iterator[None]:
    result = tasks.write_fenced.enqueue(name)
    yield
    assert (reload_result(result).status, get_records(name)) == (DONE, ["fenced 2"])


@case
def async_task_can_fence_and_complete(name: str) -> Iterator[None]:
    result = tasks.write_fenced_async.enqueue(name)
    yield
    assert (reload_result(result).return_value, get_records(name)) == ("by itself", ["fenced", "completed"])


@case
def a_job_completes_itself(name: str) -> Iterator[None]:
    result = tasks.complete.enqueue(name)
    yield
    assert (reload_result(result).status, reload_result(result).return_value) == (DONE, {"by": "itself"})
    assert get_records(name) == ["completed"]


@case
def exception_after_completion_is_recorded(name: str) -> Iterator[None]:
    result = tasks.complete.enqueue(name, "raise")
    yield
    assert (reload_result(result).status, reload_result(result).return_value) == (DONE, {"by": "itself"})
    assert (errors(result), get_records(name)) == (["SampleError"], ["completed"])


@case
def fenced_write_after_completion_is_rejected(name: str) -> Iterator[None]:
    results = [tasks.complete.enqueue(name, "write"), tasks.complete.enqueue(name, "once")]
    yield
    assert [reload_result(result).return_value for result in results] == [{"by": "itself"}] * 2
    assert get_records(name) == ["completed"] * 2


@case
def rolled_back_completion_is_retried(name: str) -> Iterator[None]:
    result = tasks.complete_on_retry.enqueue(name)
    yield
    assert (reload_result(result).return_value, errors(result), get_records(name)) == (
        2,
        ["SampleError"],
        ["attempt 2"],
    )


@case
def complete_inside_transaction_raises(name: str) -> Iterator[None]:
    result = tasks.complete_in_transaction.enqueue(name)
    yield
    assert (reload_result(result).status, errors(result), get_records(name)) == (FAILED, ["RuntimeError"], [])


# Transactions


@case
def a_transactional_task_is_all_or_nothing(name: str) -> Iterator[None]:
    result = tasks.charge.enqueue(name)
    yield
    assert (reload_result(result).return_value, errors(result), get_records(name)) == (
        "charged",
        ["SampleError"],
        ["charged 2"],
    )


@case
def on_commit_callbacks_run_after_commit(name: str) -> Iterator[None]:
    result = tasks.register_commit_callbacks.enqueue(name)
    yield
    assert reload_result(result).status == DONE
    assert get_records(name) == ["before the commit", "after the commit", "and on", "rolled back"]


@case
def caught_integrity_error_keeps_other_writes(name: str) -> Iterator[None]:
    result = tasks.catch_integrity_error.enqueue(name)
    yield
    assert (reload_result(result).return_value, get_records(name)) == ("on it goes", ["first", "refused"])


@case
def a_transaction_that_a_task_leaves_open_is_rolled_back(name: str) -> Iterator[None]:
    result = tasks.leave_transaction_open.enqueue(name)
    after = tasks.write_record.enqueue(name, "the next job")
    yield
    assert (reload_result(result).status, reload_result(after).status) == (FAILED, DONE)
    assert "open transaction" in reload_result(result).errors[-1].traceback
    assert sorted(get_records(name)) == ["kept", "the next job"]


@case
def writes_before_database_error_persist(name: str) -> Iterator[None]:
    result = tasks.fail_in_sql.enqueue(name)
    yield
    assert (reload_result(result).status, len(reload_result(result).errors), get_records(name)) == (
        FAILED,
        1,
        ["before"],
    )


# Enqueueing


@case
def a_job_of_a_committed_transaction_runs(name: str) -> Iterator[None]:
    with transaction.atomic():
        result = tasks.write_record.enqueue(name, "ran")
    yield
    assert (reload_result(result).status, get_records(name)) == (DONE, ["ran"])


@case
def enqueue_many_runs_every_job(name: str) -> Iterator[None]:
    results = tasks.echo.enqueue_many([1, (2,), frozendict(value=3, key="k")])
    yield
    assert [reload_result(result).return_value for result in results] == [1, 2, {"value": 3, "key": "k"}]


@case
def invalid_call_aborts_enqueue_many(name: str) -> Iterator[None]:
    with pytest.raises(InvalidPayload, match=r"calls\[1\]"):
        tasks.write_record.enqueue_many([(name, "first"), (name, float("nan"))])
    yield
    assert get_records(name) == []


@case
def delayed_job_runs_and_reports_due_time(name: str) -> Iterator[None]:
    at = timezone.now() + timedelta(hours=3)
    results = [
        tasks.write_record.using(run_after=at).enqueue(name, "at"),
        tasks.write_record.using(run_after=timedelta(hours=2)).enqueue(name, "after"),
    ]
    yield
    assert [reload_result(result).status for result in results] == [DONE] * 2
    assert reload_result(results[0]).task.run_after == at
    assert reload_result(results[1]).task.run_in == timedelta(hours=2)
    assert sorted(get_records(name)) == ["after", "at"]


@case
def a_job_enqueues_others_unless_it_rolls_back(name: str) -> Iterator[None]:
    result = tasks.enqueue_others.enqueue(name)
    yield
    children = [task_backends["default"].get_result(child) for child in reload_result(result).return_value]
    assert [child.status for child in children] == [DONE] * 2
    assert sorted(get_records(name)) == ["child", "committed child", "parent"]


@case
def a_job_that_waits_can_be_cancelled(name: str) -> Iterator[None]:
    result = tasks.enqueue_and_cancel.enqueue(name)
    yield
    child, first, second = reload_result(result).return_value
    assert (first, second) == ("cancelled", "the job has already finished as cancelled")
    assert task_backends["default"].get_result(child).status == FAILED
    assert get_records(name) == []


@case
def a_result_can_be_waited_for(name: str) -> Iterator[None]:
    result = tasks.write_record.enqueue(name)
    yield
    assert result.wait(timeout=10).status == DONE
    assert str(result.cancel()) == "the job has already finished as done"


@case
def duplicate_key_returns_pending_job(name: str) -> Iterator[None]:
    result = tasks.enqueue_twice.enqueue(name)
    yield
    assert (reload_result(result).return_value, get_records(name)) == (True, ["child"])


@case
def an_async_task_enqueues_too(name: str) -> Iterator[None]:
    result = tasks.enqueue_async.enqueue(name)
    yield
    assert task_backends["default"].get_result(reload_result(result).return_value).status == DONE
    assert get_records(name) == ["child"]


@case
def unserializable_argument_raises_on_enqueue(name: str) -> Iterator[None]:
    for argument, error in (
        (object(), TypeError),
        ("a\x00b", InvalidPayload),
        (float("inf"), InvalidPayload),
    ):
        with pytest.raises(error):
            tasks.write_record.enqueue(name, argument)
    yield
    assert get_records(name) == []


@case
def signature_mismatch_raises_on_enqueue(name: str) -> Iterator[None]:
    for wrong in ((), (name, "what", "else")):
        with pytest.raises(TypeError):
            tasks.write_record.enqueue(*wrong)
    yield
    assert get_records(name) == []


@case
def invalid_option_raises_on_enqueue(name: str) -> Iterator[None]:
    for wrong in ({"queue_name": "unheard-of"}, {"priority": 1000}, {"max_attempts": 0}):
        with pytest.raises(InvalidTask):
            tasks.write_record.using(**wrong).enqueue(name)
    yield
    assert get_records(name) == []


@case
def language_is_reset_between_jobs(name: str) -> Iterator[None]:
    results = [tasks.set_language.enqueue() for _ in range(2)]
    yield
    assert {reload_result(result).return_value for result in results} == {"en-us Asia/Tokyo"}
