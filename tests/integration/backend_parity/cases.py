"""Results, attempts, the context, transactions and enqueueing."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta

import pytest
from django.db import transaction
from django.utils import timezone

from django_pgqueue import InvalidPayload
from django_pgqueue.compat import InvalidTask, task_backends

from . import tasks
from .table import DONE, FAILED, case, errors, fresh
from .tasks import notes

# Results


@case
def a_return_value_is_kept(name: str) -> Iterator[None]:
    result = tasks.give.enqueue({"a": [1, 2.5, None, "ü"]}, key="x")
    yield
    result.refresh()
    assert (result.status, result.is_finished) == (DONE, True)
    assert result.return_value == {"value": {"a": [1, 2.5, None, "ü"]}, "key": "x"}
    assert result.enqueued_at <= result.started_at <= result.finished_at
    assert result.errors == []


@case
def nothing_returned_is_none(name: str) -> Iterator[None]:
    result = tasks.leave.enqueue(name)
    yield
    assert (fresh(result).status, fresh(result).return_value, notes(name)) == (DONE, None, [""])


@case
def arguments_and_results_are_as_json_has_them(name: str) -> Iterator[None]:
    given = tasks.give.enqueue((1, (2, {3: "three"})))
    made = [tasks.give_odd.enqueue("tuple"), tasks.give_odd.enqueue("keys")]
    yield
    assert fresh(given).args == [[1, [2, {"3": "three"}]]]
    assert fresh(given).return_value == [1, [2, {"3": "three"}]]
    assert [fresh(result).return_value for result in made] == [[1, [2, 3]], {"1": "one"}]


@case
def a_result_that_json_cannot_hold_fails_the_job_at_once(name: str) -> Iterator[None]:
    results = [tasks.give_odd.enqueue(kind) for kind in ("object", "nan", "nul")]
    yield
    assert [fresh(result).status for result in results] == [FAILED] * 3
    assert [errors(result) for result in results] == [["TypeError"], ["InvalidPayload"], ["InvalidPayload"]]
    with pytest.raises(ValueError):
        _ = fresh(results[0]).return_value


@case
def a_result_tells_the_task_as_it_was_enqueued(name: str) -> Iterator[None]:
    result = tasks.give.using(queue_name="reports", priority=7).enqueue()
    yield
    task = fresh(result).task
    assert (task.queue_name, task.priority, task.func) == ("reports", 7, tasks.give.func)
    assert (fresh(result).backend, fresh(result).id) == ("default", result.id)


# Failures and retries


@case
def a_job_fails_for_good_after_its_last_attempt(name: str) -> Iterator[None]:
    result = tasks.fail.enqueue(name)
    yield
    assert (fresh(result).status, errors(result)) == (FAILED, ["Broken"] * 3)
    assert "the shop is on fire" in fresh(result).errors[-1].traceback
    assert notes(name) == ["start"] * 3


@case
def a_retry_may_succeed(name: str) -> Iterator[None]:
    result = tasks.fail_until.enqueue(name, 3)
    yield
    assert (fresh(result).status, fresh(result).return_value, errors(result)) == (DONE, 3, ["Broken"] * 2)


@case
def attempts_may_be_given_with_using(name: str) -> Iterator[None]:
    result = tasks.fail.using(max_attempts=1).enqueue(name)
    yield
    assert (fresh(result).status, notes(name)) == (FAILED, ["start"])


@case
def do_not_retry_ends_a_job(name: str) -> Iterator[None]:
    result = tasks.give_up.enqueue(name)
    yield
    assert (fresh(result).status, errors(result), notes(name)) == (FAILED, ["DoNotRetry"], ["start"])


@case
def no_retry_names_errors_that_end_a_job(name: str) -> Iterator[None]:
    result = tasks.fail_hopelessly.enqueue(name)
    yield
    assert (fresh(result).status, errors(result), notes(name)) == (FAILED, ["Broken"], ["start"])


@case
def a_policy_of_ones_own_decides_on_retries(name: str) -> Iterator[None]:
    result = tasks.fail_by_policy.enqueue(name)
    yield
    assert (fresh(result).status, notes(name)) == (FAILED, ["start"] * 2)


@case
def a_policy_given_with_using_goes_with_the_job(name: str) -> Iterator[None]:
    result = tasks.fail_by_policy.using(backoff=tasks.AT_ONCE, max_attempts=3).enqueue(name)
    yield
    assert (fresh(result).status, notes(name)) == (FAILED, ["start"] * 3)


@case
def a_snooze_uses_up_no_attempt(name: str) -> Iterator[None]:
    result = tasks.snooze.enqueue(name)
    yield
    assert (fresh(result).status, fresh(result).return_value, errors(result)) == (DONE, 1, [])
    assert notes(name) == ["start"] * 3


@case
def system_exit_ends_the_job_alone(name: str) -> Iterator[None]:
    result = tasks.exit_hard.enqueue(name)
    yield
    assert (fresh(result).status, errors(result), notes(name)) == (FAILED, ["SystemExit"], ["exits"])


@case
def a_job_that_raises_job_cancelled_is_not_run_again(name: str) -> Iterator[None]:
    result = tasks.cancel_itself.enqueue(name)
    yield
    assert (fresh(result).status, errors(result), notes(name)) == (FAILED, ["JobCancelled"], ["start"])


# The context


@case
def the_context_knows_its_job(name: str) -> Iterator[None]:
    result = tasks.tell_context.enqueue(name)
    yield
    assert fresh(result).return_value == {
        "job_id": int(result.id),
        "attempt": 2,
        "is_later_claim": True,
        "lease_lost": False,
        "should_stop": False,
    }
    first, second = notes(name)
    assert first == second


@case
def an_effect_is_had_once(name: str) -> Iterator[None]:
    result = tasks.have_effect_once.enqueue(name)
    yield
    assert (fresh(result).return_value, notes(name)) == ({"to": ["you", "me"]}, ["sent"])


@case
def an_effect_of_an_async_task_is_had_once(name: str) -> Iterator[None]:
    result = tasks.have_effect_once_async.enqueue(name)
    yield
    assert (fresh(result).return_value, notes(name)) == ("you", ["sent"])


@case
def an_effect_inside_a_transaction_is_refused(name: str) -> Iterator[None]:
    result = tasks.have_effect_in_transaction.enqueue(name)
    yield
    assert (fresh(result).status, errors(result), notes(name)) == (FAILED, ["RuntimeError"], [])


@case
def a_fenced_block_commits_or_is_rolled_back(name: str) -> Iterator[None]:
    result = tasks.write_fenced.enqueue(name)
    yield
    assert (fresh(result).status, notes(name)) == (DONE, ["fenced 2"])


@case
def an_async_task_has_the_same_blocks(name: str) -> Iterator[None]:
    result = tasks.write_fenced_async.enqueue(name)
    yield
    assert (fresh(result).return_value, notes(name)) == ("by itself", ["fenced", "completed"])


@case
def a_job_completes_itself(name: str) -> Iterator[None]:
    result = tasks.complete.enqueue(name)
    yield
    assert (fresh(result).status, fresh(result).return_value) == (DONE, {"by": "itself"})
    assert notes(name) == ["completed"]


@case
def what_a_completed_job_raises_changes_nothing(name: str) -> Iterator[None]:
    result = tasks.complete.enqueue(name, "raise")
    yield
    assert (fresh(result).status, errors(result), notes(name)) == (DONE, [], ["completed"])


@case
def a_completed_job_writes_no_more_under_its_fence(name: str) -> Iterator[None]:
    results = [tasks.complete.enqueue(name, "write"), tasks.complete.enqueue(name, "once")]
    yield
    assert [fresh(result).return_value for result in results] == [{"by": "itself"}] * 2
    assert notes(name) == ["completed"] * 2


@case
def a_completion_that_is_rolled_back_is_none(name: str) -> Iterator[None]:
    result = tasks.complete_at_second.enqueue(name)
    yield
    assert (fresh(result).return_value, errors(result), notes(name)) == (2, ["Broken"], ["attempt 2"])


@case
def a_completion_inside_a_transaction_is_refused(name: str) -> Iterator[None]:
    result = tasks.complete_in_transaction.enqueue(name)
    yield
    assert (fresh(result).status, errors(result), notes(name)) == (FAILED, ["RuntimeError"], [])


# Transactions


@case
def a_transactional_task_is_all_or_nothing(name: str) -> Iterator[None]:
    result = tasks.charge.enqueue(name)
    yield
    assert (fresh(result).return_value, errors(result), notes(name)) == ("charged", ["Broken"], ["charged 2"])


@case
def an_async_task_may_be_transactional(name: str) -> Iterator[None]:
    result = tasks.charge_async.enqueue(name)
    yield
    assert (fresh(result).return_value, notes(name)) == ("charged", ["charged"])


@case
def callbacks_follow_the_commits_of_a_task(name: str) -> Iterator[None]:
    result = tasks.follow_commits.enqueue(name)
    yield
    assert fresh(result).status == DONE
    assert notes(name) == ["before the commit", "after the commit", "and on", "rolled back"]


@case
def a_refused_statement_takes_no_other_with_it(name: str) -> Iterator[None]:
    result = tasks.survive_refusal.enqueue(name)
    yield
    assert (fresh(result).return_value, notes(name)) == ("on it goes", ["first", "refused"])


@case
def a_transaction_that_a_task_leaves_open_is_rolled_back(name: str) -> Iterator[None]:
    result = tasks.leave_transaction_open.enqueue(name)
    after = tasks.leave.enqueue(name, "the next job")
    yield
    assert (fresh(result).status, fresh(after).status) == (DONE, DONE)
    assert sorted(notes(name)) == ["kept", "the next job"]


@case
def what_was_written_before_an_error_of_the_database_stays(name: str) -> Iterator[None]:
    result = tasks.fail_in_sql.enqueue(name)
    yield
    assert (fresh(result).status, len(fresh(result).errors), notes(name)) == (FAILED, 1, ["before"])


# Enqueueing


@case
def a_job_of_a_committed_transaction_runs(name: str) -> Iterator[None]:
    with transaction.atomic():
        result = tasks.leave.enqueue(name, "ran")
    yield
    assert (fresh(result).status, notes(name)) == (DONE, ["ran"])


@case
def many_jobs_are_enqueued_at_once(name: str) -> Iterator[None]:
    results = tasks.give.enqueue_many([1, (2,), {"value": 3, "key": "k"}])
    yield
    assert [fresh(result).return_value for result in results] == [1, 2, {"value": 3, "key": "k"}]


@case
def many_jobs_are_all_refused_for_one(name: str) -> Iterator[None]:
    with pytest.raises(InvalidPayload, match=r"calls\[1\]"):
        tasks.leave.enqueue_many([(name, "first"), (name, float("nan"))])
    yield
    assert notes(name) == []


@case
def a_job_for_later_runs_and_says_when_it_was_due(name: str) -> Iterator[None]:
    at = timezone.now() + timedelta(hours=3)
    results = [
        tasks.leave.using(run_after=at).enqueue(name, "at"),
        tasks.leave.using(run_after=timedelta(hours=2)).enqueue(name, "after"),
    ]
    yield
    assert [fresh(result).status for result in results] == [DONE] * 2
    assert fresh(results[0]).task.run_after == at
    assert fresh(results[1]).task.run_in == timedelta(hours=2)
    assert sorted(notes(name)) == ["after", "at"]


@case
def a_job_enqueues_others_unless_it_rolls_back(name: str) -> Iterator[None]:
    result = tasks.enqueue_others.enqueue(name)
    yield
    children = [task_backends["default"].get_result(child) for child in fresh(result).return_value]
    assert [child.status for child in children] == [DONE] * 2
    assert sorted(notes(name)) == ["child", "committed child", "parent"]


@case
def a_job_that_waits_can_be_cancelled(name: str) -> Iterator[None]:
    result = tasks.enqueue_and_cancel.enqueue(name)
    yield
    child, first, second = fresh(result).return_value
    assert (first, second) == ("cancelled", "the job has already ended as cancelled")
    assert task_backends["default"].get_result(child).status == FAILED
    assert notes(name) == []


@case
def a_result_can_be_waited_for(name: str) -> Iterator[None]:
    result = tasks.leave.enqueue(name)
    yield
    assert result.wait(timeout=10).status == DONE
    assert str(result.cancel()) == "the job has already ended as done"


@case
def a_unique_key_stands_for_the_job_that_waits(name: str) -> Iterator[None]:
    result = tasks.enqueue_twice.enqueue(name)
    yield
    assert (fresh(result).return_value, notes(name)) == (True, ["child"])


@case
def an_async_task_enqueues_too(name: str) -> Iterator[None]:
    result = tasks.enqueue_async.enqueue(name)
    yield
    assert task_backends["default"].get_result(fresh(result).return_value).status == DONE
    assert notes(name) == ["child"]


@case
def what_cannot_be_stored_is_refused_at_once(name: str) -> Iterator[None]:
    for argument, error in (
        (object(), TypeError),
        ("a\x00b", InvalidPayload),
        (float("inf"), InvalidPayload),
    ):
        with pytest.raises(error):
            tasks.leave.enqueue(name, argument)
    yield
    assert notes(name) == []


@case
def a_call_that_the_function_cannot_take_is_refused_at_once(name: str) -> Iterator[None]:
    for wrong in ((), (name, "what", "else")):
        with pytest.raises(TypeError):
            tasks.leave.enqueue(*wrong)
    yield
    assert notes(name) == []


@case
def what_no_worker_could_run_is_refused_at_once(name: str) -> Iterator[None]:
    for wrong in ({"queue_name": "unheard-of"}, {"priority": 1000}, {"max_attempts": 0}):
        with pytest.raises(InvalidTask):
            tasks.leave.using(**wrong).enqueue(name)
    yield
    assert notes(name) == []


@case
def language_and_time_zone_end_with_the_job(name: str) -> Iterator[None]:
    results = [tasks.set_language.enqueue() for _ in range(2)]
    yield
    assert {fresh(result).return_value for result in results} == {"en-us Asia/Tokyo"}
