"""Deploys that remove or add a task while it has a backlog of jobs."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from django.db.models import Sum
from django.db.models.functions import Now

from django_pgqueue import Limit, chain, operations, task
from django_pgqueue.models import Event, Failure, Job, JobStats, Schedule
from django_pgqueue.models import Worker as WorkerRow
from tests.support.harness import ProcessHarness, Worker
from tests.support.jobs import new_job, new_jobs, row

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

TIMEOUT_SECONDS = 40
BACKLOG = 1200  # More than one batch.
TASK = "deployed_jobs.report"
WITHOUT_TASK = "from django_pgqueue import task\n\n@task\ndef send(): ...\n"
VERSIONS = {
    "without": WITHOUT_TASK,
    "with": f"{WITHOUT_TASK}\n@task\ndef report(): ...\n",
    "alias": f"{WITHOUT_TASK}\n@task(aliases=['{TASK}'])\nasync def summarize(): ...\n",
}
Deploy = Callable[..., Worker]


@task
def placeholder(*args: object) -> None:
    """Stands for a task of the workers, which this process does not have."""


@task(unique_key="only", limit=Limit("removed-task", concurrency=1))
def limited() -> None: ...


@pytest.fixture(params=["processes", "threads"])
def deploy(request: pytest.FixtureRequest, harness: ProcessHarness, tmp_path: Path) -> Deploy:
    """Return a function that starts a worker with one version of the code."""

    def start(version: str, *flags: str, grace: float = 900, **kwargs: Any) -> Worker:
        folder = tmp_path / version
        folder.mkdir(exist_ok=True)
        (folder / "deployed_jobs.py").write_text(VERSIONS[version])
        options = {"TASK_MODULES": ["deployed_jobs"], "UNKNOWN_TASK_GRACE": grace}
        env = {"PYTHONPATH": str(folder)}
        flags = ("--pool", request.param, "--concurrency", "2", *flags)
        return harness.worker(*flags, settings={"tasks": options}, env=env, **kwargs)

    return start


def wait_for_jobs(harness: ProcessHarness, state: str, at_least: int) -> None:
    harness.wait(
        lambda: Job.objects.filter(task=TASK, state=state).count() >= at_least,
        lambda: f"{at_least} jobs are {state}; {harness.states()}\n{harness.logs()[-3000:]}",
        TIMEOUT_SECONDS,
    )


def stop(worker: Worker) -> None:
    worker.stop()
    assert worker.wait(TIMEOUT_SECONDS) == 0


@pytest.mark.nightly_variants
def test_backlog_is_set_aside_once_every_worker_lacks_task(harness: ProcessHarness, deploy: Deploy) -> None:
    deploy("without")
    deploy("without")
    new_jobs(BACKLOG, task=TASK)
    wait_for_jobs(harness, "scheduled", BACKLOG)
    assert list(WorkerRow.objects.values_list("unknown_tasks", flat=True)) == [[TASK], [TASK]]
    assert Job.objects.filter(generation=0).count() > BACKLOG - 100
    harness.wait_state(new_job(task="deployed_jobs.send"), "done")
    assert [(item.kind, item.subject) for item in operations.overview().problems] == [("unknown_task", TASK)]


@pytest.mark.nightly_variants
def test_batch_failure_has_effects_of_single_failure(harness: ProcessHarness, deploy: Deploy) -> None:
    single, *_, batched = new_jobs(BACKLOG, task=TASK)
    with_callback = int(placeholder.using(on_failure=placeholder).enqueue().id)
    unique = int(limited.enqueue().id)
    chain(placeholder.s(), placeholder.s()).enqueue()
    first_step, second_step = Job.objects.filter(pk__gt=unique).order_by("pk").values_list("pk", flat=True)
    Job.objects.filter(pk__in=[with_callback, unique, first_step]).update(task=TASK)
    Schedule.objects.create(name="nightly", task=TASK, rule="0 0 1 1 *", last_job_id=batched)
    worker = deploy("without", grace=1, faults="finished-promptly")
    wait_for_jobs(harness, "failed", total := BACKLOG + 3)

    harness.wait_state(second_step, "cancelled")
    harness.wait(
        lambda: Job.objects.filter(payload__args=[str(with_callback)]).exists(), "the callback exists"
    )
    assert int(limited.enqueue().id) != unique
    assert Job.objects.filter(task=TASK, generation=1).count() > BACKLOG - 100
    assert "schedule_failed" in [problem.kind for problem in operations.overview().problems]
    harness.wait(lambda: len(harness.notes("job_failed")) == total, "all signals are sent", TIMEOUT_SECONDS)
    stop(worker)

    def describe(job_id: int) -> tuple[object, ...]:
        job, failure = row(job_id), Failure.objects.get(job_id=job_id)
        assert failure.generation == job.generation and job.started_at and job.finished_at
        return (
            (job.attempts, job.worker_ids[-1], job.lease_until),
            (failure.kind, failure.task, failure.worker, failure.exception_class, failure.will_retry),
            failure.message.replace(f"retry {job_id}`", "retry ID`"),
            [note["what"] for note in harness.notes() if str(note["job"]) == str(job_id)],
        )

    assert row(single).generation > row(batched).generation == 1
    assert describe(batched) == describe(single)
    assert describe(batched)[-1] == ["finished", "job_failed"]
    assert JobStats.objects.filter(task=TASK).aggregate(Sum("failed")) == {"failed__sum": total}
    assert worker.output.count("ERROR") < 100
    assert operations.retry(batched).changed == 1


@pytest.mark.nightly_variants
@pytest.mark.parametrize("old_worker", ["keeps running", "has stopped"])
def test_set_aside_jobs_run_when_task_is_deployed(
    harness: ProcessHarness, deploy: Deploy, old_worker: str
) -> None:
    new_jobs(BACKLOG, task=TASK, max_attempts=1)
    old = deploy("without")
    wait_for_jobs(harness, "scheduled", BACKLOG)
    if old_worker == "has stopped":
        stop(old)
    deploy("alias" if old_worker == "has stopped" else "with")
    harness.wait_all_done(BACKLOG, TIMEOUT_SECONDS + 30)
    assert not Failure.objects.exists()


@pytest.mark.nightly_variants
def test_old_worker_leaves_jobs_to_busy_new_worker_beyond_grace(
    harness: ProcessHarness, deploy: Deploy
) -> None:
    deploy("with", "--concurrency", "1")
    harness.wait_state(harness.enqueue("hold", "busy"), "running")
    deploy("without", "--concurrency", "1", grace=0.001)
    first, *_ = new_jobs(50, task=TASK, max_attempts=1)
    harness.wait(lambda: row(first).generation >= 3, "the old worker tries the job again", TIMEOUT_SECONDS)
    assert not Event.objects.exclude(previous_state="").exists()
    harness.open("busy")
    harness.wait_all_done(51, TIMEOUT_SECONDS)
    assert not Failure.objects.exists()


@pytest.mark.nightly_variants
def test_batch_workers_set_aside_and_bring_back_backlog(harness: ProcessHarness, deploy: Deploy) -> None:
    new_jobs(BACKLOG, task=TASK)
    # On a busy machine, a job that a slot has postponed for a second can become ready before the worker exits.
    worker = deploy("without", "--batch", faults="long-postponements", wait=False)
    assert worker.wait(TIMEOUT_SECONDS) == 0
    assert harness.states() == {"scheduled": BACKLOG}
    assert deploy("with", "--batch", wait=False).wait(TIMEOUT_SECONDS) == 0
    # The first worker's slots have postponed the jobs that they tried, which are not due yet.
    assert not Job.objects.exclude(state="done").filter(generation=0).exists()
    assert not Failure.objects.exists()


@pytest.mark.nightly_variants
def test_trying_unknown_task_does_not_keep_idle_worker_alive(harness: ProcessHarness, deploy: Deploy) -> None:
    new_jobs(50, task=TASK)
    assert deploy("without", "--max-idle", "8").wait(TIMEOUT_SECONDS) == 0
    assert Job.objects.filter(state="scheduled", run_after__gt=Now()).count() > 30
