"""A job cannot wait for another job without a timeout."""

import pytest

from django_pgqueue.testing import run_jobs
from tests.integration.processes.tasks import await_other_job, noop, wait_for_other_job

REFUSAL = r"Job \d+ cannot wait for job \d+ without a timeout.*chain\(\)"
TASKS = [wait_for_other_job, await_other_job]


@pytest.mark.django_db
@pytest.mark.parametrize("task", TASKS, ids=["sync", "async"])
def test_only_a_job_needs_a_timeout_to_wait(task):
    other = noop.enqueue()
    limited = task.enqueue(other.id, 5)
    task.enqueue(other.id, None)
    with pytest.raises(RuntimeError, match=REFUSAL):
        run_jobs(raise_errors=True)
    assert limited.wait().return_value == "SUCCESSFUL"


@pytest.mark.django_db
@pytest.mark.parametrize("task", TASKS, ids=["sync", "async"])
def test_immediate_backend_refuses_to_wait_without_a_timeout(task, settings):
    settings.TASKS = {"default": {"BACKEND": "django_pgqueue.testing.ImmediateBackend"}}
    result = task.enqueue(noop.enqueue().id, None)
    assert result.status == "FAILED"
    assert "chain()" in result.errors[0].traceback


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_worker_refuses_to_wait_without_a_timeout(harness, pool):
    other = str(harness.enqueue("noop"))
    refused = [harness.enqueue(task.name, other, None) for task in TASKS]
    allowed = [harness.enqueue(task.name, other, 60) for task in TASKS]
    assert harness.worker("--pool", pool, "--batch", wait=False).wait() == 0
    assert [harness.job(job)["state"] for job in refused + allowed] == ["failed", "failed", "done", "done"]
    assert harness.count("django_pgqueue_failure", "message ~ %s", REFUSAL) == 2
