"""Rolling deploys and rollbacks, in which workers run different versions of the tasks."""

from pathlib import Path

import pytest

from tests.support.harness import ProcessHarness, Worker

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

TIMEOUT_SECONDS = 60
VERSIONS = {
    "old": "from django_pgqueue import task\n\n@task\ndef send(): ...\n",
    "new": "from django_pgqueue import task\n\n@task(aliases=['rolling_jobs.send'])\ndef send_mail(): ...\n",
    "new_argument": "from django_pgqueue import task\n\n@task\ndef send(language='en'): ...\n",
}


def start_worker(harness: ProcessHarness, folder: Path, version: str, *flags: str) -> Worker:
    """Start a worker that has this version of the code."""
    source_dir = folder / version
    source_dir.mkdir(exist_ok=True)
    (source_dir / "rolling_jobs.py").write_text(VERSIONS[version])
    tasks = {"TASK_MODULES": ["rolling_jobs"]}
    return harness.worker(*flags, settings={"tasks": tasks}, env={"PYTHONPATH": str(source_dir)})


def enqueue_single_attempt_jobs(harness: ProcessHarness, name: str, number: int = 1) -> list[int]:
    return [harness.enqueue(f"rolling_jobs.{name}", max_attempts=1) for _ in range(number)]


def wait_until_released(harness: ProcessHarness, jobs: list[int]) -> None:
    """Wait until a worker releases one of the jobs because its task is unknown."""
    harness.wait(
        lambda: harness.count("django_pgqueue_event", "job_id = ANY(%s) AND kind = 'unknown_task'", jobs) > 0,
        lambda: f"a job is released; {harness.states()}\n{harness.logs()}",
        TIMEOUT_SECONDS,
    )


def test_renamed_task_survives_rolling_deploy_and_rollback(harness: ProcessHarness, tmp_path: Path) -> None:
    new = start_worker(harness, tmp_path, "new")
    # Enqueued by a web process with the old code.
    for job in enqueue_single_attempt_jobs(harness, "send", 5):
        harness.wait_state(job, "done", TIMEOUT_SECONDS)
    new.stop()
    new.wait(TIMEOUT_SECONDS)
    start_worker(harness, tmp_path, "old")  # The worker is rolled back, but the web process has the new code.
    renamed = enqueue_single_attempt_jobs(harness, "send_mail", 20)
    wait_until_released(harness, renamed)
    for job in enqueue_single_attempt_jobs(harness, "send", 5):
        harness.wait_state(job, "done", TIMEOUT_SECONDS)
    assert harness.count("django_pgqueue_job", "state = 'done'") == 10
    start_worker(harness, tmp_path, "new")
    harness.wait_all_done(30, TIMEOUT_SECONDS)
    assert harness.count("django_pgqueue_failure") == 0
    assert harness.count("django_pgqueue_job", "attempts <> 1") == 0


def test_child_processes_report_unknown_tasks_to_parent(harness: ProcessHarness, tmp_path: Path) -> None:
    unknown = enqueue_single_attempt_jobs(harness, "send_mail", 200)
    known = enqueue_single_attempt_jobs(harness, "send", 5)  # Queued after the unknown jobs.
    worker = start_worker(harness, tmp_path, "old", "--pool", "processes", "--concurrency", "2")
    for job in known:
        harness.wait_state(job, "done", TIMEOUT_SECONDS)
    assert worker.log.read_text().count("rolling_jobs.send_mail is unknown to this worker") == 1
    assert harness.count("django_pgqueue_job", "id = ANY(%s) AND attempts = 0", unknown) >= 190
    assert harness.count("django_pgqueue_failure") == 0


def test_job_with_new_argument_waits_for_worker_with_new_code(
    harness: ProcessHarness, tmp_path: Path
) -> None:
    job = harness.enqueue("rolling_jobs.send", "de", max_attempts=1)
    old = start_worker(harness, tmp_path, "old", "--pool", "processes", "--concurrency", "1")
    wait_until_released(harness, [job])
    harness.wait_state(enqueue_single_attempt_jobs(harness, "send")[0], "done", TIMEOUT_SECONDS)
    old.stop()
    start_worker(harness, tmp_path, "new_argument")
    harness.wait_all_done(2, TIMEOUT_SECONDS)
    assert harness.count("django_pgqueue_failure") == 0
