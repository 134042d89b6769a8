"""The commands that the health check suggests act on what the problem describes."""

import shlex
from datetime import timedelta
from io import StringIO
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from django.core.management import CommandError, call_command
from django.db.models.functions import Now

from django_pgqueue import operations
from django_pgqueue.models import Failure, Job
from django_pgqueue.tasks.registry import task_providers

from .overview import add_job

pytestmark = pytest.mark.django_db


@pytest.mark.parametrize(
    ("dedicated", "command"),
    [(["gpu"], "runworker -Q gpu"), (["other"], "runworker"), (ImportError(), "runworker -Q gpu")],
)
def test_suggested_worker_serves_a_queue_that_a_plain_worker_skips(
    dedicated: object, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    provider = SimpleNamespace(find_dedicated_queues=Mock(side_effect=[dedicated]))
    monkeypatch.setitem(task_providers, "library", provider)
    add_job(queue="gpu")
    (problem,) = operations.overview().problems
    assert problem.hint == f"start a worker: manage.py {command}"


def add_failed_job(*causes: str, ago: timedelta = timedelta(0), task: str = "shop.tasks.a") -> int:
    job = add_job(task=task, state="failed", finished_at=Now() - ago)
    for cause in causes:
        columns = {"kind": "error", "exception_class": cause} if "." in cause else {"kind": cause}
        Failure.objects.create(job=job, generation=1, task=task, created_at=Now() - ago, **columns)
    return job.pk


def retry(*args: str) -> set[int]:
    call_command(*args, stdout=StringIO())
    return set(Job.objects.ready().values_list("pk", flat=True))


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("cause", ["shop.Error", "shop.f.<locals>.Error", "lease_expired"])
def test_suggested_retry_selects_only_the_jobs_of_its_alert(cause: str) -> None:
    expected = {add_failed_job("builtins.KeyError", cause), *(add_failed_job(cause) for _ in range(9))}
    add_failed_job(cause, "builtins.KeyError")
    add_failed_job("other.shop.Error")
    add_failed_job("crashed")
    add_failed_job(cause, task="shop.tasks.b")
    add_failed_job(cause, ago=timedelta(hours=2))
    (problem,) = operations.overview().problems
    assert retry(*shlex.split(problem.hint.partition("manage.py ")[2])) == expected


@pytest.mark.django_db(transaction=True)
def test_exception_option_accepts_a_class_name_but_no_empty_value() -> None:
    expected = add_failed_job("builtins.KeyError")
    add_failed_job("shop.MissingKeyError")
    with pytest.raises(CommandError, match="--exception must be"):
        retry("pgqueue", "jobs", "retry", "--exception", "")
    assert retry("pgqueue", "jobs", "retry", "--exception", "KeyError") == {expected}


@pytest.mark.django_db
def test_errors_after_completion_are_a_problem_that_no_retry_fixes() -> None:
    for _ in range(12):
        job = add_job(task="shop.tasks.a", state="done", finished_at=Now())
        Failure.objects.create(
            job=job,
            generation=1,
            task=job.task,
            kind="after_completion",
            exception_class="shop.Error",
            created_at=Now() - timedelta(minutes=30),
        )
    (problem,) = operations.overview().problems
    assert problem.text == "shop.tasks.a: 12 jobs were done, but then failed in the last hour with shop.Error"
    assert "retry" not in problem.hint
