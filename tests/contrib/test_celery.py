"""The Celery adapter, tested in the order of the migration guide's table of equivalents."""

import re
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from itertools import islice
from pathlib import Path
from unittest.mock import patch
from uuid import UUID, uuid4

import pytest
from asgiref.sync import async_to_sync
from django.core.checks import run_checks
from django.core.exceptions import ImproperlyConfigured
from django.db import transaction
from django.db.models import UUIDField
from django.urls import reverse
from django.utils.translation import gettext_lazy

import django_pgqueue
from django_pgqueue import Backoff, operations
from django_pgqueue.compat import BaseTaskBackend, InvalidTask
from django_pgqueue.contrib.celery import (
    AsyncResult,
    Celery,
    chain,
    chord,
    crontab,
    current_app,
    group,
    shared_task,
)
from django_pgqueue.contrib.celery.config import check_ignored_settings
from django_pgqueue.contrib.celery.exceptions import (
    ChordError,
    MaxRetriesExceededError,
    Retry,
    SoftTimeLimitExceeded,
    TaskRevokedError,
)
from django_pgqueue.contrib.celery.options import IGNORED_OPTIONS
from django_pgqueue.models import Failure, Job
from django_pgqueue.tasks.registry import get_imported_task_paths
from django_pgqueue.tasks.schedules import get_declared_schedules, parse_schedule
from django_pgqueue.testing import run_jobs
from tests.support.tools import claim_one

from . import celery_tasks as tasks
from .celery_tasks import echo, events, fail, read_context, read_request, record, retry_until

pytestmark = pytest.mark.django_db

ROOT = Path(__file__).parents[2]
GUIDE = (ROOT / "docs/howto/migrating-from-celery.md").read_text()
MINUTE = timedelta(minutes=1)


def finish(result):
    run_jobs(until_idle=True)
    return result.get(timeout=0)


def run_and_get_retry_seconds():
    return [attempt.delay.total_seconds() for attempt in run_jobs(until_idle=True).retried]


def undecorated(): ...


def declare(**options):
    """Return a new task with these options. It can be enqueued, but workers do not find it."""

    def function(): ...

    function.__qualname__ = function.__name__
    return shared_task(**options)(function)


class Namespace:
    @staticmethod
    @shared_task
    def method(): ...


@pytest.fixture(autouse=True)
def clear_events():
    events.clear()


@pytest.fixture(params=["queue", "eager", "immediate"])
def get_value(request, settings):
    """Select a way of running tasks, and return a function that gets the final value of a result."""
    settings.CELERY_TASK_ALWAYS_EAGER = request.param == "eager"
    if request.param == "immediate":
        settings.TASKS = {"default": {"BACKEND": "django_pgqueue.testing.ImmediateBackend"}}
    return finish if request.param == "queue" else lambda result: result.get(timeout=0)


def test_guide_lists_the_options_that_are_ignored():
    names = re.findall(r"`(\w+)`", GUIDE.partition("accepted and ignored:")[2].partition("\n\n")[0])
    assert set(names) == IGNORED_OPTIONS
    options = dict.fromkeys(names, True) | {"serializer": "json"}
    task = declare(**options)
    assert task.apply_async(**options).state == "PENDING"
    with pytest.raises(Retry):
        task.retry()


def test_calling_task_directly_bypasses_hooks_and_retries():
    with pytest.raises(KeyError):
        retry_until(1, exc=KeyError())
    assert events == ["call"]
    assert read_request("id") is None
    assert read_context.call("attempt") == 1
    assert not Job.objects.exists()


def test_only_delay_on_commit_waits_for_the_commit(django_capture_on_commit_callbacks):
    with django_capture_on_commit_callbacks(execute=True):
        with transaction.atomic():
            echo.delay("rolled back")
            transaction.set_rollback(True)
        echo.delay_on_commit(3)
        echo.delay(1)
        echo.native_task.enqueue(2)
        assert Job.objects.count() == 2
    assert [attempt.value for attempt in run_jobs()] == [[1], [2], [3]]


@pytest.mark.django_db(transaction=True)
def test_job_enqueued_by_delay_in_async_code_survives_caller_rollback():
    async def view():
        echo.delay_on_commit(1)
        return echo.delay(2).state

    with transaction.atomic():
        assert async_to_sync(view)() == "PENDING"
        transaction.set_rollback(True)
    assert Job.objects.count() == 2


def test_task_arguments_keep_their_python_types(get_value):
    values = [uuid4(), Decimal("1.50"), datetime.now(UTC)]
    assert get_value(echo.delay(*values, (1, 2), gettext_lazy("Yes"))) == [*values, [1, 2], "Yes"]
    assert get_value(tasks.render.delay("{a}", context={"a": 1})) == "1"
    with pytest.raises(TypeError, match=r"render\(\) missing"):
        tasks.render.delay()


def test_task_methods_and_request_can_be_replaced_in_tests():
    with patch(f"{echo.name}.apply_async", autospec=True) as apply_async:
        echo.delay(1)
        echo.s(1).delay()
    assert [call.args for call in apply_async.call_args_list] == [((1,), {})] * 2
    with patch.object(echo, "run", return_value="replaced"):
        assert echo() == "replaced"
    retry_until.push_request(retries=2)
    assert retry_until.run(0) == 2
    retry_until.pop_request()
    assert retry_until.run(0) == 0


def test_eager_task_raises_only_with_eager_propagates_setting(settings):
    assert retry_until.apply((2,)).get() == 2
    settings.CELERY_TASK_ALWAYS_EAGER = True
    assert fail.delay().failed()
    settings.CELERY_TASK_EAGER_PROPAGATES = True
    with pytest.raises(ValueError):
        fail.delay()
    with pytest.raises(Retry):
        retry_until.delay(1)
    assert not Job.objects.exists()


def test_countdown_and_eta_delay_the_job():
    eta = datetime.now(UTC) + 60 * MINUTE
    for options in ({"countdown": 3600}, {"eta": eta}, {"eta": eta.replace(tzinfo=None)}):
        echo.apply_async(**options)
    echo.native_task.using(run_after=eta).enqueue()
    assert not run_jobs(at=55 * MINUTE)
    assert len(run_jobs(at=61 * MINUTE).done) == 4


def test_job_that_expires_before_it_starts_is_revoked():
    for options in ({"expires": 60, "countdown": 120}, {"expires": datetime.now(UTC) - MINUTE}):
        result = echo.apply_async(**options)
        run_jobs(at=10 * MINUTE)
        with pytest.raises(TaskRevokedError):
            result.get(0)
    result = echo.apply_async(expires=3600)
    assert result.native_result.task.expires == 60 * MINUTE
    assert finish(result) == []


def test_expires_of_a_task_applies_to_periodic_jobs_and_can_be_overridden():
    task = declare(expires=60)
    assert task.native_task.expires == MINUTE  # Schedules enqueue the native task.
    task.apply_async(countdown=120, expires=3600)
    job = Job.objects.get()
    assert job.expires_at > job.run_after


def test_expires_of_a_later_step_counts_from_when_the_chain_is_enqueued():
    (echo.s() | echo.s().set(expires=60)).delay()
    job = Job.objects.get(state="blocked")
    assert job.expires_at - job.enqueued_at == MINUTE


def test_queue_passed_to_apply_async_overrides_task_and_settings(settings):
    def get_queue(task_queue=None, call_queue=None):
        return declare(queue=task_queue).apply_async(queue=call_queue).native_result.task.queue_name

    assert get_queue() == "default"
    settings.CELERY_TASK_DEFAULT_QUEUE = "receipts"
    assert get_queue() == "receipts"
    settings.CELERY_TASK_ROUTES = {"other.*": "default", "tests.*": {"queue": "reports"}}
    assert get_queue() == "reports"
    assert declare(name="other.name").native_task.queue_name == "default"
    assert get_queue("default") == "default"
    assert get_queue("default", "receipts") == "receipts"


def test_higher_priority_runs_first():
    for priority in (0, 9, -3):
        record.apply_async((priority,), priority=priority)
    record.native_task.using(priority=5).enqueue(5)
    run_jobs()
    assert events == [9, 5, 0, -3]


def test_request_contains_only_custom_headers(get_value):
    assert get_value(read_request.apply_async(("headers",), headers={"tenant": 7})) == {"tenant": 7}


def test_successful_task_runs_only_its_success_callback(get_value):
    assert get_value(echo.apply_async((1,), link=record.s(), link_error=record.si("failed"))) == [1]
    assert events == [[1]]


def test_link_of_a_workflow_receives_the_last_result(get_value):
    assert get_value((echo.s(1) | echo.s(2)).apply_async(link=record.s())) == [[1], 2]
    workflow = chord([echo.s(3)], echo.s())
    workflow.link(record.s())
    get_value(workflow.delay())
    assert events == [[[1], 2], [[[3]]]]


def test_link_of_an_earlier_step_or_a_group_is_rejected():
    for workflow in (echo.s().set(link=record.s()) | echo.s(), group(echo.s(), link=record.s())):
        with pytest.raises(TypeError, match="'link'"):
            workflow.delay()


def test_admin_redacts_the_arguments_of_link_error(admin_client):
    fail.apply_async(link_error=record.si({"token": "hunter2", "label": "visible-label"}))
    run_jobs(until_idle=True)
    assert events == [{"token": "hunter2", "label": "visible-label"}]
    for job in Job.objects.all():
        page = admin_client.get(reverse("admin:django_pgqueue_job_change", args=[job.pk])).text
        assert "visible-label" in page
        assert "hunter2" not in page


def test_custom_redact_method_applies_to_the_arguments_and_headers_of_link_error(admin_client):
    def redact(self, value):
        value.pop("patient", None)
        value.get("kwargs", {}).pop("diagnosis", None)
        return value

    callback = record.si("visible-label", diagnosis="hunter2")
    fail.apply_async(link_error=callback, headers={"patient": "hunter2"})
    run_jobs(until_idle=True)
    failed_job, callback_job = Job.objects.order_by("pk")[:2]
    for job, column in ((failed_job, "payload"), (callback_job, "headers")):
        for view, args in (("change", [job.pk]), ("download", [job.pk, column])):
            with patch("django_pgqueue.admin.JobAdmin.redact", redact):
                text = admin_client.get(reverse(f"admin:django_pgqueue_job_{view}", args=args)).text
            assert "visible-label" in text
            assert "hunter2" not in text


def test_failing_error_callback_does_not_stop_the_next_callback():
    fail.apply_async(link_error=[fail.s(), record.si("called")])
    assert len(run_jobs(until_idle=True).failed) == 2
    assert events == ["called"]


def test_link_error_runs_once_after_the_last_retry(get_value):
    callbacks = [tasks.record_error.s(Decimal(1)), record.s(), record.si("immutable")]
    result = tasks.autoretry.apply_async((0,), link_error=callbacks, link=record.si("succeeded"))
    with pytest.raises(ConnectionError):
        get_value(result)
    assert events == [(result.id, ConnectionError, Decimal(1)), result.id, "immutable"]


def test_request_id_is_the_result_id():
    result, native = read_request.delay("id"), read_context.enqueue("job_id")
    assert finish(result) == result.id
    assert Job.objects.get(pk=result.native_result.id).result == result.id
    assert native.wait(0).return_value == int(native.id)


def test_request_attribute_without_an_equivalent_is_none(get_value):
    assert get_value(read_request.delay("root_id")) is None


def test_duplicate_of_unique_job_has_the_same_id():
    assert tasks.unique.delay(1).id == tasks.unique.delay(1).id != tasks.unique.delay(2).id


def test_retry_uses_celery_defaults_unless_overridden():
    result = retry_until.delay(99)
    assert run_and_get_retry_seconds() == [180] * 3
    assert isinstance(result.result, MaxRetriesExceededError)
    tasks.native_retry.enqueue(180)
    assert run_and_get_retry_seconds() == [180] * 3
    result = retry_until.delay(10, max_retries=10, countdown=1, throw=False)
    assert run_and_get_retry_seconds() == [1] * 10
    assert result.get() == 10


def test_requested_retry_happens_even_if_the_task_raises_another_exception():
    assert finish(tasks.replace_retry_exception.delay()) == 1


def test_operator_retry_resets_the_retry_count():
    result = retry_until.delay(99)
    run_jobs(until_idle=True)
    operations.retry(result.native_result)
    assert len(run_and_get_retry_seconds()) == 3


@pytest.mark.parametrize(("index", "retries"), [(0, 9), (1, 0), (2, 0)])
def test_autoretry_applies_only_to_listed_exceptions(index, retries):
    result = tasks.autoretry.delay(index)
    assert len(run_and_get_retry_seconds()) == retries
    assert result.failed()


def test_retry_backoff_doubles_up_to_the_maximum():
    tasks.native_retry.using(backoff=Backoff(jitter=0)).enqueue()
    assert run_and_get_retry_seconds() == [2, 4, 8]
    tasks.autoretry.delay(0)
    assert run_and_get_retry_seconds()[:5] == [2, 4, 8, 10, 10]
    with (
        patch.object(tasks.autoretry, "retry_jitter", True),
        patch("random.randint", lambda low, high: high // 2),
    ):
        tasks.autoretry.delay(0)
        assert run_and_get_retry_seconds()[:4] == [1, 2, 4, 5]


@pytest.mark.parametrize(("crashes", "state"), [(4, "SUCCESS"), (5, "FAILURE")])
def test_expired_leases_do_not_count_as_celery_retries(crashes, state):
    result = retry_until.delay(3)
    for generation in range(crashes):
        Failure.objects.create(job=Job.objects.get(), generation=generation + 1, kind="lease_expired")
    Job.objects.update(attempts=crashes, generation=crashes)
    assert len(run_and_get_retry_seconds()) == (3 if state == "SUCCESS" else 0)
    assert result.state == state


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("pool", ["threads", pytest.param("processes", marks=pytest.mark.nightly)])
def test_job_is_retried_by_default_after_a_crash_but_not_after_a_timeout(worker_process, pool, tmp_path):
    (tmp_path / "adapter_settings.py").write_text(
        "from testproject.settings import *\nTASKS['default']['OPTIONS']['TASK_MODULES'] = ['tests']"
    )
    flags = (f"--pool={pool}", "--concurrency=1", f"--pythonpath={tmp_path}", "--settings=adapter_settings")
    result = tasks.crash_once.delay()
    worker = worker_process(*flags)
    if pool == "threads":
        assert worker.wait() == 1
        Job.objects.update(lease_until=datetime.now(UTC) - MINUTE)
        worker_process(*flags)
    assert result.get(60) == 0
    result = tasks.run_forever.delay()
    with pytest.raises(SoftTimeLimitExceeded):
        result.get(60)
    assert result.native_result.attempts == 1
    assert Job.objects.filter(payload__args=["cleaned up"]).exists()
    for result in (tasks.retry_timeout.delay(), tasks.catch_timeout_and_retry.delay()):
        assert isinstance(result.get(60, propagate=False), SoftTimeLimitExceeded)
        assert result.native_result.attempts == 2


def test_retry_after_the_soft_time_limit_sets_the_delay_and_records_a_timeout():
    tasks.catch_timeout_and_retry.apply_async((False,), soft_time_limit=0.1)
    assert run_and_get_retry_seconds() == [0.25]
    assert [failure.kind for failure in Failure.objects.all()] == ["timeout"] * 2


def test_task_that_returns_after_its_soft_time_limit_runs_on_failure_only_in_the_last_attempt():
    tasks.return_after_timeout.delay()
    assert run_and_get_retry_seconds() == [180]
    assert events == ["before_start", "call", "on_retry", "before_start", "call", "on_failure", "FAILURE"]


def test_celery_time_limits_are_converted_to_job_timeout_options(settings):
    def get_seconds(task):
        return task.timeout.total_seconds(), task.timeout_grace.total_seconds()

    assert get_seconds(tasks.run_forever.native_task) == (1, 59)
    assert get_seconds(tasks.run_forever.apply_async(soft_time_limit=20).native_result.task) == (20, 40)
    settings.CELERY_TASK_TIME_LIMIT = 30
    assert get_seconds(shared_task(undecorated).native_task) == (30, 0)
    settings.CELERY_TASK_SOFT_TIME_LIMIT = "20"  # Projects often read this from the environment.
    assert get_seconds(shared_task(undecorated).native_task) == (20, 10)


def test_custom_name_works_in_send_task_and_schedules(settings):
    assert finish(current_app.send_task("read-request", ["task"])) == "read-request"
    entry = {"task": "read-request", "args": ["id"], "schedule": crontab(0, 3)}
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": {"SCHEDULES": {"read": entry}}}}
    schedule = get_declared_schedules()["read"]
    assert schedule.task == Job.objects.get().task == f"{tasks.__name__}.read_request"
    assert schedule.rule == "0 3 * * *"


def test_hooks_run_in_celery_order(get_value):
    get_value(retry_until.delay(1))
    assert events == ["before_start", "call", "on_retry", "before_start", "call", "on_success", "SUCCESS"]
    events.clear()
    with pytest.raises(MaxRetriesExceededError):
        get_value(retry_until.delay(1, max_retries=0))
    assert events == ["before_start", "call", "on_failure", "FAILURE"]


def test_task_cls_is_the_default_base_class():
    with patch.object(Celery, "latest_instance"):
        app = Celery(task_cls=f"{tasks.__name__}:RecordingTask")
        app.task(undecorated)()
        shared_task(undecorated)()
        current_app.task(undecorated)()
    assert events == ["call"] * 3


def test_error_in_on_success_is_logged_and_the_job_succeeds(caplog):
    with patch.object(echo, "on_success", side_effect=KeyError):
        assert finish(echo.delay(1)) == [1]
    assert "on_success() method raised" in caplog.text


def test_update_state_sets_the_progress_without_storing_meta():
    result = read_request.delay("missing")
    run_jobs()
    assert result.native_result.progress.note == "READING"
    assert result.native_result.progress.fraction == 0.25


def test_chain_passes_results_except_to_immutable_signatures(get_value):
    result = (echo.s(2) | echo.s(3) | echo.si(4)).delay(1)
    assert get_value(result) == [4]
    assert result.parent.get() == [[1, 2], 3]


@pytest.mark.parametrize("size", [0, 1, 2])
def test_group_and_chord_collect_results_in_order(get_value, size):
    header, values = group(map(echo.s, range(size))), [[number] for number in range(size)]
    assert get_value(header.delay()) == values
    assert get_value(chord(header)(echo.s("body"))) == [values, "body"]


def test_pgqueue_workflow_can_read_results_of_celery_style_tasks():
    first, last = echo.native_task.s(1), read_context.s("results")
    workflows = [
        django_pgqueue.chain(first, last).enqueue(),
        django_pgqueue.group(first, first).then(last).enqueue(),
    ]
    run_jobs(until_idle=True)
    assert [results.last.return_value for results in workflows] == [[[1]], [[1], [1]]]


@pytest.mark.parametrize(
    "workflow",
    [
        chain(echo.s(), fail.s(), record.s()).on_error(record.si("failed")),
        chord([echo.s(), fail.s()], record.s().on_error(record.si("failed"))),
        group(echo.s(), fail.s()) | record.s().on_error(record.si("failed")),
        (group(echo.s(), fail.s()) | record.s()).on_error(record.si("failed")),
    ],
)
def test_failed_step_stops_the_workflow_and_runs_the_error_callback(workflow):
    result = workflow.delay()
    with pytest.raises(ValueError):
        finish(result)
    assert isinstance(AsyncResult(result.id).result, ChordError)
    assert events == ["failed"]


@pytest.mark.parametrize("ignore_result", [False, True])
@pytest.mark.parametrize("value", [object(), b"\xff", float("nan")], ids=["object", "bytes", "nan"])
def test_unsupported_return_value_is_discarded(value, ignore_result, caplog):
    with patch.multiple(echo, run=lambda: value, ignore_result=ignore_result):
        assert finish(echo.delay()) is None
    assert ("stored as None" in caplog.text) is not ignore_result


@pytest.mark.parametrize("ignore_result", [False, True])
def test_unsupported_return_value_fails_a_job_that_has_dependents(ignore_result):
    result = (echo.s() | record.s()).delay()
    with (
        patch.multiple(echo, run=object, ignore_result=ignore_result),
        pytest.raises(TypeError, match="return value"),
    ):
        finish(result)
    assert events == []


def test_group_result_has_an_id_and_counts_successful_tasks():
    result = group(echo.s(1), fail.s()).delay()
    run_jobs()
    assert (UUID(result.id).version, result.completed_count()) == (4, 1)
    assert result.results[0].wait(0) == [1]


def test_async_result_reflects_current_job_state():
    failing, retrying = fail.delay(), retry_until.delay(1)
    assert (failing.state, failing.ready()) == ("PENDING", False)
    run_jobs()
    assert (failing.state, retrying.state) == ("FAILURE", "RETRY")
    assert failing.native_result.wait(0).status == "FAILED"
    with pytest.raises(ValueError, match=r"^first line\nsecond line$"):
        failing.get()
    retrying.native_result.cancel()
    assert retrying.state == "REVOKED"


@pytest.mark.parametrize("traceback", ["", "ValueError: something else\n"])
def test_exception_is_rebuilt_from_stored_message_instead_of_traceback(traceback):
    result = fail.delay()
    run_jobs()
    Failure.objects.update(traceback=traceback)
    assert (type(result.result), result.result.args) == (ValueError, ("first line\nsecond line",))


def test_get_raises_the_does_not_exist_class_of_a_model():
    with pytest.raises(Job.DoesNotExist, match=r"^Job matching query does not exist\.$"):
        finish(tasks.load_missing_row.delay())


def test_job_can_be_revoked_by_id_stored_in_a_uuid_field():
    results = [echo.delay() for _ in range(4)]
    stored_ids = [UUIDField().to_python(result.id) for result in results]
    AsyncResult(stored_ids[0]).revoke()
    current_app.control.revoke(stored_ids[1], terminate=True)
    current_app.control.revoke([stored_ids[2].hex, UUID(int=stored_ids[2].int + 1), uuid4(), None, "unknown"])
    assert [result.state for result in results] == ["REVOKED", "REVOKED", "REVOKED", "PENDING"]


@pytest.mark.parametrize("terminate", [False, True])
def test_running_job_is_cancelled_only_with_terminate(terminate):
    result = echo.delay()
    claim_one()
    result.revoke(terminate=terminate)
    assert (Job.objects.get().cancel_requested_at is not None) is terminate


def test_task_that_revokes_itself_is_not_interrupted():
    assert finish(tasks.revoke_self.delay()) == "continued"


@pytest.mark.parametrize(
    ("schedule", "dates"),
    [
        (crontab(0, 9, "tue", "1-7"), "01-05 02-02 03-02"),
        (django_pgqueue.Cron("0 9 1-7 * tue"), "01-01 01-02 01-03"),
        (crontab(0, 9, "monday", [1, 15]), "02-01 02-15 03-01"),
        (crontab(0, 9, "sat-sun", 13), "02-13 03-13 06-13"),
        (crontab(0, 9, day_of_month="*/20", month_of_year="*/3"), "01-01 01-21 04-01"),
    ],
)
def test_crontab_requires_both_day_fields_to_match(schedule, dates):
    rule = parse_schedule(schedule.rule, "UTC")
    times = islice(rule.occurrences(datetime(2027, 1, 1, tzinfo=UTC)), 3)
    assert [f"{time:%m-%d}" for time in times] == dates.split()
    assert "09:00" in rule.description


def test_celery_rate_limit_option_raises_error_suggesting_the_alternative():
    with pytest.raises(TypeError, match="native_options"):
        shared_task(undecorated, rate_limit="1/h")
    group(tasks.limited.s(), tasks.limited.s()).delay()
    assert len(run_jobs()) == 1


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: shared_task(undecorated, serializer="pickle"), "Pass JSON"),
        (lambda: shared_task(undecorated, max_retry=1), "'max_retry'.*base class"),
        (lambda: shared_task(undecorated, retry_kwargs={"queue": "a"}), "retry_kwargs.*'queue'"),
        (lambda: shared_task(undecorated, delay=5), "'delay'"),
        (lambda: shared_task(undecorated, base=dict), "must subclass"),
        (lambda: echo.apply_async(task_id="a"), "unique_key"),
        (lambda: retry_until(1, args=[2]), "apply_async"),
        (lambda: group(echo.s() | echo.s()), "cannot be nested"),
        (lambda: current_app.on_after_finalize, "SCHEDULES"),
        (lambda: crontab(hour=24), "hour=24.*0 to 23"),
        (lambda: crontab(day_of_week="fri", day_of_month=13), "check the weekday in the task"),
    ],
)
def test_unsupported_celery_feature_raises_error_suggesting_an_alternative(call, message):
    with pytest.raises((AttributeError, TypeError, ValueError), match=message):
        call()


def test_task_that_workers_cannot_import_is_not_enqueued():
    for task in (
        shared_task(undecorated),
        shared_task(undecorated, bind=True, typing=False),
        shared_task(lambda: None),
        Namespace.method,
    ):
        with pytest.raises(InvalidTask, match=f"cannot import the task {task.name}.*module-level"):
            task.delay()
    assert not Job.objects.exists()


@pytest.mark.parametrize("name", ["dummy.DummyBackend", "immediate.ImmediateBackend"])
def test_enqueueing_with_a_backend_of_django_suggests_an_alternative(settings, name):
    package = BaseTaskBackend.__module__.removesuffix(".base")
    settings.TASKS = {"default": {"BACKEND": f"{package}.{name}"}}
    for call in (echo.s(), echo.s() | echo.s()):
        with pytest.raises(ImproperlyConfigured, match=r"django_pgqueue\.testing\.ImmediateBackend"):
            call.delay()


def test_celery_style_tasks_are_discovered_like_other_tasks(settings):
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": {"TASK_MODULES": [tasks.__name__]}}}
    assert echo.name in get_imported_task_paths()


def test_celery_settings_can_be_used_like_a_dictionary():
    conf = type(current_app.conf)()
    conf["task_time_limit"] = 5
    conf.beat_schedule.update(cleanup={})
    assert (conf.get("task_time_limit"), conf.get("missing", 1)) == (5, 1)
    assert conf["beat_schedule"] == {"cleanup": {}}


def test_leftover_beat_schedule_causes_a_warning(settings):
    settings.CELERY_BEAT_SCHEDULE = {"cleanup": {}}
    assert "django_pgqueue.W030" in [message.id for message in run_checks()]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("task_annotations", {"*": {"max_retries": 1}}),
        ("task_default_rate_limit", "1/s"),
        ("timezone", "Asia/Tokyo"),
    ],
)
def test_ignored_setting_causes_a_warning(settings, name, value):
    settings.CELERY_TIMEZONE = settings.TIME_ZONE
    assert check_ignored_settings() == []
    setattr(settings, f"CELERY_{name.upper()}", value)
    (warning,) = check_ignored_settings()
    assert warning.id == "django_pgqueue.W030"
    assert name in warning.msg


@pytest.mark.slow
def test_application_module_can_be_imported_without_settings_or_celery():
    code = """
import sys
sys.modules["celery"] = None
from django.conf import settings
from django_pgqueue.contrib.celery import Celery, crontab
app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.task(bind=True)(lambda self: None)
crontab()
assert not settings.configured
"""
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True)
