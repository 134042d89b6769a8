"""Tests that no API reads or changes the job that has the same ID in another database."""

import pickle
from datetime import timedelta
from io import StringIO

import pytest
from asgiref.sync import async_to_sync
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import transaction
from django.tasks.signals import task_enqueued, task_finished

from django_pgqueue import Every, chain, operations, send_answer, step, use_database
from django_pgqueue.checks import check_queue_configuration
from django_pgqueue.conf import parse_backend_options
from django_pgqueue.jobs.claim import claim
from django_pgqueue.management.worker_options import resolve_backend_option
from django_pgqueue.models import Answer, Job, Schedule
from django_pgqueue.policies.schedules import Scheduler
from django_pgqueue.testing import assert_enqueued, run_jobs

from . import shards as tasks
from .shards import ALIASES, ROUTERS, build_tasks_setting, echo, shard

pytestmark = [pytest.mark.django_db(databases=ALIASES), pytest.mark.usefixtures("shards")]


def get_states():
    return [
        list(Job.objects.using(alias).order_by("pk").values_list("state", flat=True)) for alias in ALIASES
    ]


@pytest.fixture
def result(shards):
    """Return the result of a job in `other` that has the same ID as a job in `default`."""
    twin = echo.enqueue("default")
    with shard("other"):
        result = echo.enqueue("other")
    assert (twin.id, twin.database, result.database) == (result.id, "default", "other")
    return result


@pytest.mark.parametrize(
    "cancel",
    [
        operations.cancel,
        lambda result: result.cancel(),
        lambda result: pickle.loads(pickle.dumps(result)).cancel(),
        lambda result: operations.cancel(Job.objects.using("other").get()),
        lambda result: operations.cancel(result.id, using="other"),
        lambda result: operations.cancel([result]),
        lambda result: operations.cancel(Job.objects.using("other")),
        use_database("other")(lambda result: operations.cancel(result.id)),
        use_database("other")(lambda result: operations.cancel(Job.objects.all())),
        use_database("default")(operations.cancel),
    ],
)
def test_cancel_changes_only_the_job_in_its_own_database(result, cancel):
    cancel(result)
    assert get_states() == [["ready"], ["cancelled"]]


@pytest.mark.parametrize("is_listed", [True, False])
def test_result_is_refreshed_from_its_own_database(result, settings, is_listed):
    if not is_listed:
        settings.TASKS, settings.DATABASE_ROUTERS = build_tasks_setting(DATABASES=[]), ROUTERS[1:]
    run_jobs(using="other")
    async_to_sync(result.arefresh)()
    assert result.return_value == "other"
    assert result.wait(timeout=0).return_value == "other"


@pytest.mark.parametrize(
    "use_id",
    [
        echo.get_result,
        operations.cancel,
        operations.delete,
        lambda job_id: operations.retry([job_id]),
        lambda job_id: operations.delete(Job.objects.filter(pk=job_id)),
        lambda job_id: operations.cancel(Job(pk=job_id)),
    ],
)
def test_bare_id_is_an_error(result, use_id):
    with pytest.raises(ValueError, match="is ambiguous, because each of the databases default, other"):
        use_id(result.id)
    assert get_states() == [["ready"], ["ready"]]


def test_jobs_of_different_databases_are_an_error(result):
    with pytest.raises(ValueError, match="Make one call for each database"):
        operations.cancel([result, Job.objects.using("default").get()])
    assert not operations.cancel([])
    assert get_states() == [["ready"], ["ready"]]


def test_using_that_contradicts_the_result_is_an_error(result):
    with pytest.raises(ValueError, match="belongs to the database 'other', but using='default'"):
        operations.cancel(result, using="default")


def test_job_instance_and_related_rows_stay_in_their_database():
    for alias in ALIASES:
        with shard(alias):
            tasks.fail.enqueue(alias)
        run_jobs(using=alias)
    job = Job.objects.using("other").defer("payload").get(state="failed")
    assert job.payload["args"] == ["other"]
    assert job.failures.get().message == "other"
    job.refresh_from_db()
    job.delete()
    assert get_states() == [["failed", "ready"], ["ready"]]


@pytest.mark.parametrize(
    "enqueue",
    [
        lambda value: echo.enqueue_many([value]),
        lambda value: echo.using(unique_key="key").enqueue_many([value]),
        lambda value: chain(step(echo, value), step(echo, value)).enqueue(),
    ],
)
def test_lazy_results_are_loaded_from_their_own_database(enqueue):
    enqueue("default")
    with shard("other"):
        results = enqueue("other")
    assert (results[0].args, results[0].database) == (["other"], "other")


@pytest.mark.parametrize("parent", [tasks.enqueue_child, tasks.aenqueue_child])
def test_jobs_enqueued_by_a_job_stay_in_its_database(parent):
    with shard("other"):
        parent.enqueue_many([(), ()])
    run_jobs(using="other", raise_errors=True)
    assert get_states() == [[], ["done", "done", "ready", "ready"]]


def test_context_and_signals_name_the_database_of_the_job():
    seen = []

    def receiver(task_result, **kwargs):
        seen.append((task_result.database, task_result.return_value))

    with shard("other"):
        tasks.describe_database.enqueue()
    task_finished.connect(receiver)
    try:
        run_jobs(using="other")
    finally:
        task_finished.disconnect(receiver)
    assert seen == [("other", ["other", "other"])]


def test_failure_callback_reads_the_failed_job_from_its_own_database():
    for alias in ALIASES:
        with shard(alias):
            tasks.fail.enqueue(alias)
    run_jobs(using="other", until_idle=True)
    assert Job.objects.using("other").get(state="done").result == ["other"]


def test_enqueueing_to_an_unlisted_database_is_an_error(settings):
    settings.TASKS = build_tasks_setting(DATABASES=["other"])
    with pytest.raises(ImproperlyConfigured, match="'default', which is not in the DATABASES option"):
        echo.enqueue()


def test_only_listed_database_is_used_when_the_router_chooses_another(result, settings):
    settings.TASKS = build_tasks_setting(DATABASES=["other"])
    operations.cancel(result.id)
    assert get_states() == [["ready"], ["cancelled"]]


def test_pausing_a_queue_in_an_unlisted_database_is_an_error():
    with shard("central"), pytest.raises(ValueError, match="'central', which is not one of the queue's"):
        operations.pause_queue("emails")


def test_migrate_saves_schedules_to_the_first_database_unless_they_opt_in(settings):
    hour = timedelta(hours=1)
    schedules = {"once": Every(hour), "each": Every(hour, all_databases=True)}
    settings.TASKS = build_tasks_setting(
        DATABASES=["other", "default"],
        SCHEDULES={name: {"task": echo.module_path, "schedule": rule} for name, rule in schedules.items()},
    )
    for alias, expected in {"other": {"once", "each"}, "default": {"each"}}.items():
        call_command("migrate", database=alias, verbosity=0)
        assert {row.name for row in Schedule.objects.using(alias).filter(name__in=schedules)} == expected
    assert operations.run_schedule("each", using="other").database == "other"


@pytest.mark.parametrize(
    "command",
    [
        "runworker --batch",
        "pgqueue prune",
        "pgqueue jobs cancel 1",
        "pgqueue queues pause emails",
        "pgqueue schedules sync",
    ],
)
def test_commands_require_the_database_option(command):
    with pytest.raises(CommandError, match=r"--database is required.*default, other"):
        call_command(*command.split())


def test_command_changes_the_job_in_the_given_database(result):
    call_command("pgqueue", "jobs", "cancel", result.id, database="other", stdout=StringIO())
    assert get_states() == [["ready"], ["cancelled"]]


def test_runworker_rejects_a_database_that_the_backend_does_not_list(settings):
    settings.TASKS = build_tasks_setting(DATABASES=[])
    with pytest.raises(CommandError, match="--database cannot be 'other'"):
        call_command("runworker", database="other", batch=True)


def test_database_option_selects_the_backend_that_uses_the_database(settings):
    settings.TASKS = {
        **build_tasks_setting(DATABASES=[]),
        "reports": build_tasks_setting(DATABASES=[], DATABASE="other")["default"],
    }
    assert [resolve_backend_option(None, alias)[0] for alias in (None, *ALIASES)] == [
        "default",
        "default",
        "reports",
    ]


@pytest.mark.parametrize(
    "options",
    [
        {"DATABASES": "other"},
        {"DATABASES": ["missing"]},
        {"DATABASES": ["other", "other"]},
        {"DATABASES": ALIASES, "DATABASE": "other"},
    ],
)
def test_invalid_databases_option_is_rejected(options):
    with pytest.raises(ImproperlyConfigured, match="DATABASES"):
        parse_backend_options("default", options)


def test_checks_require_the_router_and_a_database_for_every_backend(settings):
    assert check_queue_configuration() == []
    settings.DATABASE_ROUTERS = ROUTERS[::-1]
    settings.TASKS = {**settings.TASKS, "more": build_tasks_setting(DATABASES=[])["default"]}
    assert [each.id for each in check_queue_configuration()] == ["django_pgqueue.E009", "django_pgqueue.E010"]


def test_assert_enqueued_returns_a_result_for_the_given_database(result):
    with use_database("other"):
        assert assert_enqueued(echo, "other").database == "other"


def test_immediate_backend_runs_jobs_with_the_same_options(settings):
    backend = {**build_tasks_setting()["default"], "BACKEND": "django_pgqueue.testing.ImmediateBackend"}
    settings.TASKS = {"default": backend}
    with shard("other"):
        result = tasks.describe_database.enqueue()
    result.refresh()
    assert result.return_value == ["other", "other"]


@pytest.fixture
def enqueued():
    """Collect the database and arguments of each job for which `task_enqueued` is sent."""
    calls = []

    def receiver(task_result, **kwargs):
        calls.append((task_result.database, task_result.args))

    task_enqueued.connect(receiver)
    yield calls
    task_enqueued.disconnect(receiver)


@pytest.mark.django_db(databases=ALIASES, transaction=True)
@pytest.mark.parametrize("is_listed", [True, False])
@pytest.mark.parametrize(
    "enqueue", [tasks.refresh.enqueue, lambda value: tasks.refresh.enqueue_many([(value,)])]
)
def test_signal_is_sent_for_job_that_the_unique_recheck_creates(enqueue, is_listed, enqueued, settings):
    if not is_listed:
        settings.TASKS, settings.DATABASE_ROUTERS = build_tasks_setting(DATABASES=[]), ROUTERS[1:]
    with shard("other"):
        enqueue("old")
    with transaction.atomic(using="other"), shard("other"):
        enqueue("new")
        claim(worker="A", using="other")
    assert enqueued == [("other", ["old"]), ("other", ["new"])]


def test_signal_is_sent_for_jobs_of_schedules_workflows_and_bulk_calls(enqueued):
    Schedule.objects.using("other").create(
        name="echo", task=echo.module_path, rule="* * * * *", next_run_at="2000-01-01T00:00Z"
    )
    Scheduler(using="other").run_once()
    operations.run_schedule("echo", using="other")
    with shard("other"):
        chain(step(echo, "step")).enqueue()
        echo.enqueue_many([("bulk",)])
    assert enqueued == [("other", []), ("other", []), ("other", ["step"]), ("other", ["bulk"])]


def count_answers():
    return [Answer.objects.using(alias).count() for alias in ALIASES]


def test_answer_goes_to_the_shard_that_a_router_chooses():
    with shard("other"):
        send_answer("a")
    assert count_answers() == [0, 1]


@pytest.mark.parametrize("layout", ["shards", "backends"])
def test_answer_is_refused_unless_a_database_is_chosen(settings, layout):
    if layout == "shards":
        settings.DATABASE_ROUTERS = ROUTERS[:1]
    else:  # The project's router chooses "default" for everything.
        (backend,) = build_tasks_setting().values()
        settings.TASKS = {alias: {**backend, "OPTIONS": {"DATABASE": alias}} for alias in ALIASES}
    with pytest.raises(ValueError, match="ambiguous.*default, other.*Pass `using`"):
        send_answer("a")
    assert count_answers() == [0, 0]
    send_answer("a", using="other")
    with use_database("other"):
        send_answer("b")
    assert count_answers() == [0, 2]
