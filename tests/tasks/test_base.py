"""Tests for @task and PgTask: options, using(), pickling and other backends."""

import copy
import os
import pickle
import subprocess
import sys
from datetime import UTC, date, datetime, timedelta, timezone
from pathlib import Path

import pytest
from django.core.management import call_command
from django.tasks import TaskResultStatus, task_backends
from django.tasks import task as djangos_task
from django.tasks.exceptions import InvalidTask

import django_pgqueue
from django_pgqueue import Backoff, PgTask, task
from django_pgqueue.compat import Task
from django_pgqueue.models import Job

pytestmark = pytest.mark.compat

DJANGO_BACKENDS = "django.tasks.backends"

ROOT = Path(__file__).resolve().parents[2]
TOKYO = timezone(timedelta(hours=9))
ANCHORAGE = timezone(timedelta(hours=-9))


def nothing(*args: object, **kwargs: object) -> None:
    """Do nothing."""


def with_context(context: object) -> None:
    """Take a context."""


@task(max_attempts=7, no_retry_on=(KeyError,), backoff=Backoff(base=timedelta(seconds=9)))
def add(left: int, right: int) -> int:
    return left + right


@task
def bare() -> None:
    """Have no options."""


@task()
async def async_task() -> str:
    return "async"


def test_decorator_works_with_and_without_parentheses() -> None:
    assert isinstance(bare, PgTask) and isinstance(add, PgTask) and isinstance(async_task, PgTask)
    assert (bare.max_attempts, add.max_attempts) == (None, 7)
    assert add.call(1, 2) == 3
    assert async_task.call() == "async"


@pytest.mark.parametrize(
    "options",
    [
        {"priority": 100, "queue_name": "receipts"},
        {"priority": -100},
        {"priority": 3.0},
        {"priority": True},
        {"max_attempts": 1},
        {"max_attempts": 1_000_000},
        {"timeout": timedelta(seconds=0.1), "lease": timedelta(days=1)},
        {"fencing": "strict"},
        {"fencing": "token"},
        {"transactional": True},
        {"backoff": lambda attempt, error: None},
        {"no_retry_on": (ValueError, OSError)},
    ],
)
def test_valid_task_option_is_accepted(options: dict[str, object]) -> None:
    new_task = task(**options)(nothing)
    assert {name: getattr(new_task, name) for name in options} == options


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"priority": 101}, "priority"),
        ({"priority": -101}, "priority"),
        ({"priority": 10**30}, "priority"),
        ({"priority": 3.1}, "priority must be a whole number between -100 and 100."),
        ({"priority": float("inf")}, "priority must be a whole number between -100 and 100."),
        ({"priority": None}, "priority must be an integer, not None"),
        ({"priority": "1"}, "priority must be an integer, not '1'"),
        ({"priority": float("nan")}, "priority must be an integer, not nan"),
        ({"queue_name": "elsewhere"}, "elsewhere"),
        ({"queue_name": ""}, "queue_name must be a non-empty string"),
        ({"queue_name": ["default"]}, "queue_name must be a non-empty string"),
        ({"queue_name": 5}, "queue_name must be a non-empty string, not 5"),
        ({"max_attempts": 0}, "max_attempts must be between 1 and 1000000, not 0"),
        ({"max_attempts": -1}, "max_attempts"),
        ({"max_attempts": True}, "max_attempts"),
        ({"max_attempts": 2.0}, "max_attempts"),
        ({"max_attempts": 10**12}, "max_attempts"),
        ({"timeout": 30}, "timeout must be a timedelta"),
        ({"timeout": timedelta(0)}, "timeout must be at least 0.1 seconds"),
        ({"lease": timedelta(seconds=-5)}, "lease must be at least 0.1 seconds"),
        ({"lease": timedelta.max}, "lease must be a timedelta of at most"),
        ({"fencing": "none"}, "fencing must be one of token, strict, not 'none'"),
        ({"backoff": 5}, "backoff must be a Backoff or a callable"),
        ({"backoff": Backoff}, "backoff must be a Backoff or a callable"),
        ({"backoff": {"ValueError": None}}, "backoff must have exception classes as keys, not 'ValueError'"),
        ({"backoff": {OSError: 5}}, "backoff must have a Backoff, a callable or None for OSError, not 5"),
        ({"no_retry_on": ("ValueError",)}, "no_retry_on must be a tuple of exception classes"),
        ({"no_retry_on": ValueError}, "no_retry_on must be a tuple of exception classes"),
        ({"unique_key": ""}, "unique_key must be a non-empty string"),
    ],
)
def test_invalid_task_option_raises(options: dict[str, object], message: str) -> None:
    with pytest.raises(InvalidTask, match=message):
        task(**options)(nothing)


def test_unknown_option_is_a_type_error() -> None:
    with pytest.raises(TypeError, match="@task has no option colour, retries"):
        task(retries=3, colour="red")
    with pytest.raises(TypeError, match="run_after"):
        task(run_after=datetime.now(UTC))


@pytest.mark.parametrize("name", ["run_in", "overridden", "extended_types", "headers", "func"])
def test_internal_field_is_not_an_option(name: str) -> None:
    with pytest.raises(TypeError, match=f"@task has no option {name};"):
        task(**{name: None})


def test_unsuitable_function_cannot_be_declared_as_a_task() -> None:
    with pytest.raises(InvalidTask, match="module level"):
        task(lambda: None)
    with pytest.raises(InvalidTask, match="context"):
        task(takes_context=True)(nothing)
    assert task(takes_context=True)(with_context).takes_context


def test_too_long_task_path_raises() -> None:

    def long_name() -> None:
        """Do nothing. The test replaces this function's qualified name."""

    long_name.__qualname__ = "x" * 600
    with pytest.raises(InvalidTask, match="the task's path must be valid Unicode text of at most 500"):
        task(long_name)


@pytest.mark.slow
def test_task_defined_in_main_script_raises(tmp_path: Path) -> None:
    """A worker has a different __main__ module, so it could not import the task."""
    script = tmp_path / "script.py"
    script.write_text(
        "import django; django.setup()\n"
        "from django_pgqueue import task\n"
        "from django.tasks.exceptions import InvalidTask\n"
        "def mail(): ...\n"
        "try: task(mail)\n"
        "except InvalidTask as error: print(error)\n"
    )
    output = run_python(f"import runpy; runpy.run_path({str(script)!r}, run_name='__main__')", tmp_path)
    assert output.startswith("The task mail is defined in the main script or in a shell (__main__)")
    assert "Move it to a module, such as the tasks.py of an app" in output


def test_task_defined_in_shell_raises() -> None:
    """Use the module names that `manage.py shell` and the Python console give to interactive code."""
    for names in ({"__name__": "django.core.management.commands.shell"}, {"__name__": "__console__"}, {}):
        exec("def mail(): ...", names)
        with pytest.raises(InvalidTask, match="or in a shell"):
            task(names["mail"])


@pytest.mark.django_db
def test_integral_float_priority_is_stored_as_integer() -> None:
    """Django accepts a priority such as 3.0, so both INSERT and COPY must handle it."""
    add.using(priority=3.0).enqueue(1, 2)
    add.using(priority=3.0).enqueue_many([(1, 2)])
    assert list(Job.objects.values_list("priority", flat=True)) == [3, 3]


# using()


def test_task_using_method_preserves_options_that_are_not_overridden() -> None:
    changed = add.using(priority=5, queue_name="receipts", max_attempts=2, unique_key="k")
    assert (changed.priority, changed.queue_name, changed.max_attempts, changed.unique_key) == (
        5,
        "receipts",
        2,
        "k",
    )
    assert changed.no_retry_on == (KeyError,) and changed.backoff == add.backoff
    again = changed.using(run_after=timedelta(hours=1))
    assert (again.priority, again.max_attempts, again.unique_key) == (5, 2, "k")
    assert add.priority == 0 and add.unique_key is None


def test_setting_run_after_again_replaces_the_previous_value() -> None:
    at = datetime(2030, 1, 1, tzinfo=TOKYO)
    assert (add.using(run_after=at).run_after, add.using(run_after=at).run_in) == (at, None)
    later = add.using(run_after=at).using(run_after=timedelta(minutes=5))
    assert (later.run_after, later.run_in) == (None, timedelta(minutes=5))
    assert later.using(run_after=at).run_in is None


@pytest.mark.parametrize(
    ("run_after", "message"),
    [
        (date(2030, 1, 1), "must be an aware datetime or a timedelta, not datetime.date"),
        (datetime(2030, 1, 1), "must be an aware datetime"),
        ("2030-01-01", "must be an aware datetime or a timedelta, not '2030-01-01'"),
        (3600, "must be an aware datetime or a timedelta, not 3600"),
        (timedelta.max, "run_after must be a timedelta of at most 36500 days"),
    ],
)
def test_invalid_run_after_raises(run_after: object, message: str) -> None:
    with pytest.raises(InvalidTask, match=message):
        add.using(run_after=run_after)


@pytest.mark.parametrize(
    "run_after",
    [datetime.max.replace(tzinfo=ANCHORAGE), datetime.min.replace(tzinfo=TOKYO)],
    ids=["after 9999 in UTC", "before 1 in UTC"],
)
def test_run_after_outside_datetime_range_raises(run_after: datetime) -> None:
    with pytest.raises(InvalidTask, match="year from 1 to 9999"):
        add.using(run_after=run_after).enqueue(1, 2)


@pytest.mark.parametrize(
    ("attribute", "message"),
    [
        ("delay", r"Use add\.enqueue\(…\)"),
        ("apply_async", r"Use add\.using\(.*\)\.enqueue\(…\)"),
        ("color", "'color'"),
    ],
)
def test_celery_method_error_suggests_equivalent(attribute: str, message: str) -> None:
    with pytest.raises(AttributeError, match=message):
        getattr(add, attribute)
    assert not hasattr(add.using(run_after=timedelta(hours=1)), attribute)


# Django's decorator and pickling


def test_django_decorator_accepts_pgqueue_options() -> None:
    new_task = djangos_task(max_attempts=3, fencing="strict")(nothing)
    assert isinstance(new_task, PgTask)
    assert (new_task.max_attempts, new_task.fencing) == (3, "strict")
    with pytest.raises(InvalidTask, match="max_attempts"):
        djangos_task(max_attempts=0)(nothing)


def test_django_task_decorator_creates_pgqueue_task_instance() -> None:
    new_task = djangos_task(nothing)
    assert isinstance(new_task, PgTask)
    assert new_task.using(unique_key="k", run_after=timedelta(hours=1)).unique_key == "k"


def test_task_survives_pickling_with_its_options() -> None:
    changed = add.using(priority=3, run_after=timedelta(hours=1), unique_key="k")
    assert pickle.loads(pickle.dumps(changed)) == changed
    assert copy.deepcopy(changed) == changed


@pytest.mark.django_db
def test_result_survives_pickling() -> None:
    result = add.enqueue(1, 2)
    again = pickle.loads(pickle.dumps(result))
    assert (again.id, again.task, again.args) == (result.id, add, [1, 2])


# Other backends


@task(max_attempts=7, backoff=Backoff(base=timedelta(seconds=9)))
def double(number: int) -> int:
    return number * 2


def test_task_runs_under_the_immediate_backend_with_every_option(settings) -> None:
    settings.TASKS = {"default": {"BACKEND": f"{DJANGO_BACKENDS}.immediate.ImmediateBackend"}}
    new_task = task(max_attempts=2, fencing="strict", lease=timedelta(minutes=1), no_retry_on=(KeyError,))(
        double.func
    )
    for one in (new_task, double):
        result = one.using(unique_key="receipt-42", max_attempts=3, priority=5).enqueue(21)
        assert (result.status, result.return_value) == (TaskResultStatus.SUCCESSFUL, 42)


def test_dummy_backend_accepts_tasks_with_pgqueue_options(settings) -> None:
    settings.TASKS = {"default": {"BACKEND": f"{DJANGO_BACKENDS}.dummy.DummyBackend"}}
    task(max_attempts=2)(double.func).using(unique_key="k", run_after=timedelta(hours=1)).enqueue(1)
    double.using(run_after=datetime(2030, 1, 1, tzinfo=UTC)).enqueue(2)
    assert [result.args for result in task_backends["default"].results] == [[1], [2]]


def test_delay_raises_if_backend_does_not_support_run_after(settings) -> None:
    settings.TASKS = {"default": {"BACKEND": f"{DJANGO_BACKENDS}.immediate.ImmediateBackend"}}
    for run_after in (timedelta(hours=1), datetime(2030, 1, 1, tzinfo=UTC)):
        with pytest.raises(InvalidTask, match="does not support run_after"):
            double.using(run_after=run_after)


@pytest.mark.django_db
def test_task_can_use_non_default_backend(settings) -> None:
    settings.TASKS = {
        "default": {"BACKEND": f"{DJANGO_BACKENDS}.immediate.ImmediateBackend"},
        "pg": {"BACKEND": "django_pgqueue.backend.PgQueueBackend", "QUEUES": ["default", "emails"]},
    }
    elsewhere = task(backend="pg", queue_name="emails", max_attempts=2)(double.func)
    result = elsewhere.enqueue(21)
    assert (result.backend, result.status) == ("pg", TaskResultStatus.READY)
    job = Job.objects.get(pk=result.id)
    assert (job.backend, job.queue, job.max_attempts) == ("pg", "emails", 2)
    assert double.using(backend="pg").enqueue(1).status == TaskResultStatus.READY
    assert double.enqueue(1).status == TaskResultStatus.SUCCESSFUL


# Start-up


MODELS_SOURCE = '''
from django.db import models
from django_pgqueue import JobContext, task
{more}

class Thing(models.Model):
    """A model beside its task."""

@task(takes_context=True, max_attempts=2)
def touch(context, thing_id): ...
'''


def run_python(code: str, folder: Path, **settings: object) -> str:
    """Run code in a subprocess with overridden settings and return its standard output."""
    lines = ["from testproject.settings import *"]
    lines += [f"{name} = {value}" for name, value in settings.items()]
    (folder / "other_settings.py").write_text("\n".join(lines))
    process = subprocess.run(
        [sys.executable, "-c", code],
        env={
            **os.environ,
            "PYTHONPATH": f"{folder}{os.pathsep}{ROOT}",
            "DJANGO_SETTINGS_MODULE": "other_settings",
        },
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert process.returncode == 0, process.stderr
    return process.stdout.strip()


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    "more",
    ["", "from django_pgqueue.backend import PgQueueBackend"],
    ids=["by the package", "with the backend imported"],
)
def test_task_can_be_defined_in_models_of_earlier_installed_app(tmp_path: Path, more: str) -> None:
    store = tmp_path / "store"
    store.mkdir()
    (store / "__init__.py").touch()
    (store / "models.py").write_text(MODELS_SOURCE.format(more=more))
    code = (
        "import django; django.setup(); from store.models import touch; print(touch.max_attempts, touch.name)"
    )
    assert run_python(code, tmp_path, INSTALLED_APPS='["store", *INSTALLED_APPS]') == "2 touch"


def test_django_decorator_works_in_earlier_installed_app(tmp_path: Path) -> None:
    store = tmp_path / "store"
    store.mkdir()
    (store / "__init__.py").touch()
    (store / "models.py").write_text(
        "from django.db import models\nfrom django.tasks import task\n\n@task\ndef touch(): ...\n"
    )
    code = "import django; django.setup(); from store.models import touch; print(type(touch).__name__)"
    assert run_python(code, tmp_path, INSTALLED_APPS='["store", *INSTALLED_APPS]') == "PgTask"


@pytest.mark.django_db(transaction=True)
def test_sync_and_async_tasks_run_in_real_worker() -> None:
    sums, futures = add.enqueue(20, right=22), async_task.enqueue()
    call_command("runworker", batch=True, verbosity=0)
    for result in (sums, futures):
        result.refresh()
    assert (sums.return_value, futures.return_value) == (42, "async")
    assert django_pgqueue.task is task and isinstance(add, Task)
