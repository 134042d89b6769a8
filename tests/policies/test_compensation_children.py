"""Only a workflow's `on_failure` step is protected, and not the jobs to which it passes its headers."""

from typing import Any

import pytest

from django_pgqueue import DoNotRetry, chain, operations, task
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.policies.workflow_steps import fail

pytestmark = pytest.mark.django_db


@task
def notify(*args: Any) -> None: ...


@task(takes_context=True)
def undo_and_enqueue(context: Any) -> None:
    notify.using(headers=context.headers).enqueue()


@task(takes_context=True)
def undo_and_return(context: Any) -> Any:
    return notify.using(headers=context.headers).s()


@task(on_failure=notify)
def undo_and_fail() -> None:
    raise DoNotRetry


@pytest.mark.parametrize("undo", [undo_and_enqueue, undo_and_return, undo_and_fail])
def test_job_with_the_headers_of_the_step_can_be_cancelled_and_repeated(undo: Any) -> None:
    chain(fail.s()).enqueue(on_failure=undo.using(headers={"customer": 4}).s())
    jobs = Job.objects.filter(task=notify.module_path)
    while not jobs.exists():
        assert Job.objects.unfinished().exists()
        run_jobs(raise_errors=False)
    assert operations.cancel(jobs.get())
    assert operations.retry(jobs.get())
    run_jobs()
    assert operations.retry(jobs.get(), include_done=True)
