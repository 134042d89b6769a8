"""Celery's tracer runs a job, and the task's next steps commit together with the job's completion."""

from collections import Counter
from itertools import groupby
from operator import itemgetter

import pytest

from .harness import ClientError, Site

pytestmark = pytest.mark.slow

START = ["task_received", "task_prerun", "before_start", "body"]
both_fences = pytest.mark.parametrize("task", ["write_transactional", "write_in_block"])


def get_steps(site: Site, celery_id: str) -> dict[str, list[str]]:
    """Return a traced task's steps, grouped by their position relative to the completion's transaction."""
    site.wait_for_note(celery_id, "task_postrun")
    groups = [
        (position, [note["what"] for note in notes])
        for position, notes in groupby(site.notes(celery_id), itemgetter("position"))
    ]
    assert len(groups) == len(dict(groups)), groups
    return dict(groups)


# The order of Celery's calls.


@pytest.mark.compat
def test_success_commits_after_the_next_step_and_the_result(each_site: Site, key: str) -> None:
    each_site.run("traced.apply_async(task_id=key, link=add.s(1)).id", key=key)

    assert get_steps(each_site, key) == {
        "before": START,
        "inside": ["publish", "result"],
        "after": ["on_success", "task_success", "after_return", "task_postrun"],
    }


@pytest.mark.compat
def test_failure_commits_after_the_result_and_the_error_callback(each_site: Site, key: str) -> None:
    each_site.run("traced.apply_async(['fail'], task_id=key, link_error=measure.si('')).id", key=key)

    assert get_steps(each_site, key) == {
        "before": START,
        "inside": ["result", "publish"],
        "after": ["on_failure", "task_failure", "after_return", "task_postrun"],
    }
    (job,) = each_site.jobs(key)
    (failure,) = each_site.failures(job.id)
    assert (job.state, failure.exception_class) == ("failed", "builtins.LookupError")
    assert failure.traceback.splitlines()[1].endswith("in traced")
    assert each_site.wait_for_result(key) == ("FAILURE", "LookupError('no such order')")


@pytest.mark.compat
def test_retry_commits_after_the_result(each_site: Site, key: str) -> None:
    each_site.run("traced.apply_async(['retry'], task_id=key).id", key=key)

    assert get_steps(each_site, key) == {
        "before": [*START, "publish"],  # The message is held until the commit.
        "inside": ["result"],
        "after": ["on_retry", "task_retry", "task_postrun"],
    }
    assert [job.queue for job in each_site.jobs(key)] == ["celery", "unserved"]
    assert each_site.run("app.AsyncResult(key).state") == "RETRY"


def test_error_in_before_start_fails_the_task(site: Site, key: str) -> None:
    site.run("traced.apply_async(['fail early'], task_id=key).id", key=key)

    assert get_steps(site, key) == {
        "before": START[:-1],
        "inside": ["result"],
        "after": ["on_failure", "task_failure", "after_return", "task_postrun"],
    }
    assert [job.state for job in site.jobs(key)] == ["failed"]


def test_job_with_no_result_and_no_next_step_opens_no_transaction(each_site: Site, key: str) -> None:
    each_site.run("traced_without_result.apply_async(task_id=key).id", key=key)

    assert get_steps(each_site, key) == {
        "before": [*START, "on_success", "task_success", "after_return", "task_postrun"]
    }
    assert [job.state for job in each_site.wait_for_jobs(key)] == ["done"]


def test_next_step_of_a_task_without_a_result_is_fenced(site: Site, key: str) -> None:
    site.run("traced_without_result.apply_async(task_id=key, link=add.si(1, 2)).id", key=key)
    assert get_steps(site, key)["inside"] == ["publish"]


def test_direct_and_eager_calls_in_a_task_do_not_complete_its_job(site: Site, key: str) -> None:
    assert site.call("call_others.delay(key)", key=key) == ("SUCCESS", [3, 7, "FAILURE"])
    assert [note["position"] for note in site.notes(key)] == ["before"]


def test_complete_in_a_nested_call_is_an_ordinary_transaction(site: Site, key: str) -> None:
    assert site.call("call_writer_and_fail.delay(key)", key=key)[0] == "FAILURE"
    assert site.notes(key)[0]["contexts"] == [None, None]
    assert site.count_rows(key) == 2


@both_fences
def test_violation_of_a_deferred_constraint_is_the_tasks_failure(site: Site, key: str, task: str) -> None:
    state, error = site.call("app.send_task(task, [key, 'violate'])", task=task, key=key)
    assert (state, error.partition("(")[0], site.count_rows(key)) == ("FAILURE", "IntegrityError", 0)


@pytest.mark.parametrize("ending", ["fail on commit", "cancel on commit"])
def test_error_in_an_on_commit_callback_does_not_skip_the_rest_of_the_trace(
    site: Site, key: str, ending: str
) -> None:
    site.run("write_traced.apply_async([key, ending], task_id=key).id", key=key, ending=ending)
    site.wait_for_note(key, "task_postrun")
    assert {"on_success", "after_return"} <= set(site.events(key))
    assert (site.wait_for_result(key)[0], site.count_rows(key)) == ("SUCCESS", 1)


def test_waiting_for_a_result_in_a_task_is_refused(site: Site) -> None:
    state, error = site.call("wait_for_subtask.delay()")
    assert state == "FAILURE" and "Never call result.get() within a task" in error


def test_base_class_can_wrap_the_body(site: Site, key: str) -> None:
    assert site.call("wrapped.apply_async(task_id=key)", key=key) == ("SUCCESS", ["wrapped", key])


def test_error_in_a_hook_does_not_undo_the_completion(site: Site, key: str) -> None:
    site.run("fail_in_hook.apply_async(task_id=key).id", key=key)

    site.wait_for_note(key, "record")
    site.workers[0].wait_for_output("the hook has failed")

    assert [job.state for job in site.jobs(key)] == ["done"]


def test_running_task_reports_its_state(site: Site, key: str) -> None:
    site.run("r = report_progress.apply_async([key], task_id=key)", key=key)
    states = []
    for gate in (f"{key}-started", key):
        site.wait_for_note(gate, "waiting")
        states.append(site.run("r.state"))
        site.open_gate(gate)

    assert states == ["STARTED", "PROGRESS"]


@pytest.mark.parametrize(
    ("how", "state", "value"),
    [
        ("exit", "FAILURE", "WorkerLostError"),
        ("unserializable result", "FAILURE", "EncodeError"),
        ("nul in error", "FAILURE", "Error"),
        ("failed query", "FAILURE", "division by zero"),
        ("complete in atomic", "FAILURE", "RuntimeError"),
        ("leave transaction open", "FAILURE", "Error"),
        ("close connection", "SUCCESS", "None"),
    ],
)
def test_unusual_end_of_a_task_is_reported_once(
    each_site: Site, key: str, how: str, state: str, value: str
) -> None:
    result = each_site.call(
        "misbehave.apply_async([key, how], task_id=key, link_error=record_error.s(key))", key=key, how=how
    )

    assert result[0] == state and value in str(result[1])
    assert [job.state for job in each_site.wait_for_jobs(key)] == ["done" if state == "SUCCESS" else "failed"]
    assert each_site.events(key) == ["started"] + ["error callback"] * (state == "FAILURE")
    assert each_site.count_rows(key) == 0


# Workflows.


def test_failed_member_fails_its_chord_and_calls_the_error_callback_once(site: Site, key: str) -> None:
    state, _ = site.call("chord([add.s(1, 2), fail.s()])(total.s().on_error(record_error.s(key)))", key=key)

    assert state == "FAILURE"
    assert site.events(key) == ["error callback"]


def test_failed_query_of_an_error_callback_does_not_lose_the_failure(each_site: Site, key: str) -> None:
    result = each_site.call(
        "fail.apply_async(link_error=[break_transaction.s(key), record_error.s(key)])", key=key
    )

    assert result == ("FAILURE", "LookupError('no such order')")
    assert (each_site.count_rows(key), each_site.events(key)) == (0, ["error callback"])
    each_site.workers[0].wait_for_output(
        "the error callback mysite.tasks.break_transaction raised an exception"
    )


# Retrying, ignoring and rejecting.


@pytest.mark.compat
def test_retry_survives_the_rollback_of_the_tasks_transaction(each_site: Site, key: str) -> None:
    assert each_site.call("retry_in_transaction.apply_async([key, 2], task_id=key)", key=key) == (
        "SUCCESS",
        2,
    )

    first, second, third = jobs = each_site.jobs(key)
    assert [job.headers.get("parent_job") for job in jobs] == [None, first.id, second.id]
    assert [(job.state, job.result) for job in jobs] == [("done", "RETRY"), ("done", "RETRY"), ("done", None)]
    assert [(each.exception_class, each.will_retry) for each in each_site.failures(first.id)] == [
        ("builtins.KeyError", True)
    ]
    assert each_site.failures(third.id) == []
    assert each_site.count_rows(key) == 1


def test_last_retry_fails_with_the_original_error(site: Site, key: str) -> None:
    result = site.call("retry_in_transaction.apply_async([key, 9], task_id=key)", key=key)

    assert result == ("FAILURE", "KeyError('try again')")
    assert [job.state for job in site.jobs(key)] == ["done", "done", "failed"]


def test_retry_that_is_not_raised_is_still_sent(site: Site) -> None:
    jobs = site.wait_for_jobs(site.run("retry_without_raising.delay().id"))
    assert [job.state for job in jobs] == ["done", "done"]


def test_ignore_completes_the_job_without_a_result_or_a_next_step(each_site: Site, key: str) -> None:
    each_site.run("traced.apply_async(['ignore'], task_id=key, link=add.s(1)).id", key=key)

    assert get_steps(each_site, key) == {"before": START, "after": ["task_postrun"]}
    assert [(job.state, job.result) for job in each_site.jobs(key)] == [("done", "IGNORED")]
    assert each_site.run("app.AsyncResult(key).state") == "PENDING"


def test_reject_fails_the_job(each_site: Site, key: str) -> None:
    result = each_site.call("traced.apply_async(['reject'], task_id=key)", key=key)

    assert result == ("FAILURE", "reject requeue=False: no")
    assert [job.state for job in each_site.jobs(key)] == ["failed"]


def test_reject_requeues_a_task_that_has_acks_late(site: Site, key: str) -> None:
    assert site.call("requeue_late.apply_async([key], task_id=key)", key=key) == ("SUCCESS", None)
    assert [note["redelivered"] for note in site.notes(key)] == [False, True]
    assert len(site.jobs(key)) == 1


def test_reject_does_not_requeue_a_task_without_acks_late(site: Site, key: str) -> None:
    state, _ = site.call("requeue_early.delay(key)", key=key)
    assert (state, site.events(key)) == ("FAILURE", ["delivered"])


def test_exception_does_not_repeat_a_task_that_has_acks_late(each_site: Site, key: str) -> None:
    (job,) = each_site.wait_for_jobs(each_site.run("fail_late.delay(key).id", key=key))

    assert (job.state, job.attempts, each_site.events(key)) == ("failed", 1, ["started"])
    assert job.max_attempts > 1


@pytest.mark.parametrize(("task", "sender_has_acks_late"), [("fail_late", False), ("wait", True)])
def test_worker_corrects_a_sender_that_is_wrong_about_acks_late(
    site: Site, key: str, task: str, sender_has_acks_late: bool
) -> None:
    site.open_gate(key)
    site.run(
        """
        registered = app.tasks.pop(name)
        try:
            with mock.patch.object(app.Task, "acks_late", acks_late):
                app.send_task(name, [key], task_id=key)
        finally:
            app.tasks[name] = registered
        """,
        name=f"mysite.tasks.{task}",
        acks_late=sender_has_acks_late,
        key=key,
    )

    (job,) = site.wait_for_jobs(key)

    assert (job.generation, job.attempts) == (2, 1)
    assert (job.max_attempts == 1) is sender_has_acks_late
    assert len(site.events(key)) == len(set(site.events(key))) > 0


@pytest.mark.parametrize(("middleware", "state"), [("SuppressErrors", "done"), ("Atomic", "failed")])
def test_middleware_cannot_undo_the_correction_of_acks_late(new_site, key, middleware, state) -> None:
    """A task cannot complete inside the middleware's transaction, but it must not be snoozed for ever."""
    site = new_site()
    site.open_gate(key)
    site.run("app.tasks.pop('mysite.tasks.wait') and None")
    site.run("app.conf.task_acks_late = app.Task.acks_late = True")
    site.run("app.send_task('mysite.tasks.wait', [key], task_id=key).id", key=key)
    site.start_worker(
        settings=f"TASKS['default']['OPTIONS']['MIDDLEWARE'] = ['mysite.middleware.{middleware}']"
    )

    (job,) = site.wait_for_jobs(key)

    assert (job.state, job.generation, job.max_attempts) == (state, 2, 1)
    assert site.events(key).count("waiting") == 1


# Fenced writes.


@both_fences
@pytest.mark.parametrize(("ending", "state", "rows"), [("fail", "FAILURE", 0), ("retry", "SUCCESS", 1)])
def test_fenced_writes_roll_back_unless_the_task_returns(
    site: Site, key: str, task: str, ending: str, state: str, rows: int
) -> None:
    assert site.call(f"{task}.delay(key, ending)", key=key, ending=ending)[0] == state
    assert site.count_rows(key) == rows


@both_fences
@pytest.mark.compat
@pytest.mark.parametrize("ending", ["retry and return", "retry and ignore"])
def test_retry_that_is_not_raised_rolls_back_fenced_writes(
    each_site: Site, key: str, task: str, ending: str
) -> None:
    source = f"{task}.apply_async([key, ending], task_id=key, link=record.si(key=key).set(task_id=key + '-next')).id"
    each_site.run(source, key=key, ending=ending)

    assert [job.state for job in each_site.wait_for_jobs(key)] == ["done", "done"]
    assert each_site.count_rows(key) == len(each_site.wait_for_jobs(f"{key}-next")) == 1
    each_site.wait_for_note(key, "on_commit")
    assert sorted(each_site.events(key)) == ["on_commit", "record"]


@both_fences
@pytest.mark.compat
@pytest.mark.parametrize("next_step", ["None", "record.s(key=key)", "record.si(key=key)"])
def test_unserializable_result_rolls_back_fenced_writes_and_next_steps(
    each_site: Site, key: str, task: str, next_step: str
) -> None:
    options = f"task_id=key, link={next_step}, link_error=record_error.s(key)"

    state, error = each_site.call(f"{task}.apply_async([key, 'unserializable'], {options})", key=key)

    assert state == "FAILURE" and "EncodeError" in error
    (job,) = each_site.wait_for_jobs(key)
    assert (job.state, each_site.count_rows(key), each_site.events(key)) == ("failed", 0, ["error callback"])
    assert not each_site.sql(
        "SELECT 1 FROM django_pgqueue_job WHERE headers @> %s", f'{{"parent_job": {job.id}}}'
    )


@both_fences
def test_fenced_write_to_another_database_is_refused(site: Site, key: str, task: str) -> None:
    state, error = site.call(f"{task}.delay(key, using='other')", key=key)

    assert state == "FAILURE" and "CrossDatabaseWrite" in error
    assert site.count_rows(key) == 0


@both_fences
def test_fenced_task_can_run_eagerly(site: Site, key: str, task: str) -> None:
    assert site.run(f"{task}.apply([key], task_id=key).state", key=key) == "SUCCESS"
    assert (site.count_rows(key), site.events(key), site.jobs(key)) == (1, ["on_commit"], [])


@pytest.mark.parametrize("name", ["complete", "fence"])
def test_block_that_is_never_entered_fails_the_task(each_site: Site, name: str) -> None:
    assert each_site.call("use_block.delay(name, True)", name=name) == ("SUCCESS", None)
    assert each_site.call("use_block.delay(name, False)", name=name)[0] == "FAILURE"


def test_complete_is_an_atomic_block_outside_a_job(site: Site, key: str) -> None:
    with pytest.raises(ClientError, match="ZeroDivisionError"):
        site.run("with complete(): Row.objects.create(key=key); 1 / 0", key=key)
    assert site.count_rows(key) == 0


# Time limits.


def test_task_can_catch_its_soft_time_limit_and_succeed(each_site: Site, key: str) -> None:
    result = each_site.call("(soft_limited.s(key, 'return') | measure.s()).delay()", key=key)

    assert result == ("SUCCESS", len("cleaned up"))
    assert each_site.count_rows(key) == 1


def test_soft_time_limit_interrupts_a_query(each_site: Site) -> None:
    assert each_site.call("run_slow_query.delay()") == ("SUCCESS", 0)


def test_soft_time_limit_reaches_a_task_that_is_notifying_the_workers(each_site: Site) -> None:
    assert each_site.call("send_with_slow_notification.delay()") == ("SUCCESS", "soft limit")


def test_task_can_retry_after_its_soft_time_limit(site: Site) -> None:
    assert site.call("retry_after_soft_limit.delay()") == ("SUCCESS", 1)


@pytest.mark.nightly_variants
def test_hard_time_limit_fails_the_task_and_tells_celery(each_site: Site, key: str) -> None:
    result = each_site.call(
        "hard_limited.apply_async([key], task_id=key, link_error=record_error.s(key))", key=key
    )
    each_site.wait_for_note(key, "after_return")

    assert result == ("FAILURE", "TimeLimitExceeded(0.8)")
    (job,) = each_site.jobs(key)
    assert (job.state, [failure.kind for failure in each_site.failures(job.id)]) == ("failed", ["timeout"])
    counts = Counter(each_site.events(key))
    assert [counts[name] for name in ("started", "error callback", "on_failure", "task_failure")] == [1] * 4


@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    ("task", "options", "has_soft_limit"),
    [
        ("hard_limited", {"soft_time_limit": 0.3}, True),
        pytest.param("soft_limited", {"time_limit": 0.8}, True, marks=pytest.mark.nightly),
        pytest.param("hard_limited", {"time_limit": 0.2}, False, marks=pytest.mark.nightly),
        pytest.param("unlimited", {"time_limit": 0.3}, False, marks=pytest.mark.nightly),
    ],
    ids=str,
)
def test_limits_of_the_message_and_the_task_combine(
    each_site: Site, key: str, task: str, options: dict[str, float], has_soft_limit: bool
) -> None:
    result = each_site.call(f"{task}.apply_async([key, 'continue'], **options)", key=key, options=options)

    assert result == ("FAILURE", f"TimeLimitExceeded({options.get('time_limit', 0.8)})")
    assert ("soft limit" in each_site.events(key)) is has_soft_limit
