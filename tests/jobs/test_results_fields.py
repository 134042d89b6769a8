"""Tests for the fields that `JobResult` adds to Django's `TaskResult`."""

import copy
import pickle
from dataclasses import fields, replace
from datetime import date, timedelta

import pytest
from asgiref.sync import async_to_sync
from django.tasks import TaskResultStatus, task_backends

from django_pgqueue import task
from django_pgqueue.jobs.progress import Progress
from django_pgqueue.models import Job
from testproject import consumer
from tests.support.jobs import claim_one

pytestmark = [pytest.mark.compat, pytest.mark.django_db(transaction=True)]

DAY = date(2030, 1, 2)
DETAILS = {"attempts": 200, "cancelled": True, "database": "default", "progress": Progress(0.5, "half")}

every_way_to_copy = pytest.mark.parametrize(
    "duplicate",
    [copy.copy, copy.deepcopy, replace, lambda result: pickle.loads(pickle.dumps(result))],
    ids=["copy", "deepcopy", "replace", "pickle"],
)


@task(unique_key="report")
def report(day): ...


def get_details(result):
    return {name: getattr(result, name) for name in DETAILS}


def cancel_after_many_claims(result):
    progress = {"generation": 200, "fraction": 0.5, "note": "half"}
    Job.objects.update(generation=200, worker_ids=["A"], progress=progress)
    result.cancel()


@pytest.fixture
def result():
    """Return a result in which none of the added fields has its default value."""
    report.enqueue(DAY)
    result = report.enqueue(DAY)
    cancel_after_many_claims(result)
    result.refresh()
    return result


def test_job_details_do_not_depend_on_worker_ids(result):
    assert type(result.worker_ids) is list
    assert {*DETAILS, "existing"} <= {field.name for field in fields(result)}
    assert get_details(replace(result, worker_ids=[])) == DETAILS


@pytest.mark.parametrize("is_async", [False, True])
def test_refresh_updates_job_details_but_not_those_of_a_copy(is_async):
    result = report.enqueue(DAY)
    before = copy.copy(result)
    cancel_after_many_claims(result)
    (async_to_sync(result.arefresh) if is_async else result.refresh)()
    assert get_details(result) == DETAILS
    assert get_details(before) == {"attempts": 0, "cancelled": False, "database": "default", "progress": None}


def test_refresh_accepts_result_of_another_kind_of_backend(result, settings):
    settings.TASKS = {"default": {"BACKEND": "django.tasks.backends.dummy.DummyBackend"}}
    other = task_backends["default"].enqueue(replace(report, unique_key=None), [1], {})
    result = replace(result, id=other.id)
    result.refresh()
    assert (result.status, result.attempts) == (TaskResultStatus.READY, 0)


@every_way_to_copy
def test_copy_keeps_job_details_and_arguments(result, duplicate):
    copied = duplicate(result)
    assert copied == result
    assert (get_details(copied), copied.existing, copied.args) == (DETAILS, True, [DAY])


@every_way_to_copy
def test_copy_keeps_errors_and_return_value(duplicate):
    result = report.enqueue(DAY)
    consumer.fail(claim_one(), ValueError("wrong"), delay=timedelta(0))
    consumer.complete(claim_one(), 7)
    result.refresh()
    copied = duplicate(result)
    assert (copied.return_value, copied.errors) == (7, result.errors)
    assert copied.errors[0].exception_class is ValueError


def test_equality_compares_job_details_except_existing(result):
    assert result == report.get_result(result.id)
    for change in ({"attempts": 1}, {"cancelled": False}, {"database": "other"}, {"progress": None}):
        assert replace(result, **change) != result


def test_repr_omits_arguments_and_job_details(result):
    assert repr(result) == f"<JobResult {result.id}: report is FAILED>"
