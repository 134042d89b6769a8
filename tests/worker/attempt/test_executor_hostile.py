"""An exception that cannot be inspected or formatted fails its job and nothing else."""

from itertools import product
from pathlib import Path

import pytest
from django.tasks.signals import task_finished

from django_pgqueue.testing import run_jobs
from tests.support.harness import ProcessHarness
from tests.worker import hostile
from tests.worker.subprocesses import LONG_LEASE_FLAGS, StartWorker

# The exception class that each task's failure records. Python's own context managers assign to __traceback__,
# so an exception that leaves a transaction may be replaced by the error from that assignment.
RECORDED = {
    "raise_directly": "Hostile",
    "raise_async": "Hostile",
    "raise_retry": "Hostile",
    "raise_in_group": "ExceptionGroup",
    "raise_as_cause": "ValueError",
    "raise_in_transaction": "",
}


@pytest.mark.nightly
def test_worker_records_and_logs_exceptions_that_cannot_be_formatted(
    harness: ProcessHarness, start: StartWorker
) -> None:
    jobs = {
        (name, *args): harness.enqueue(f"{hostile.__name__}.{name}", *args, max_attempts=1)
        for name, *args in product([*RECORDED, "raise_after_completion"], hostile.MEMBERS, [False, True])
    }
    worker = start(*LONG_LEASE_FLAGS, "--batch", "--concurrency", "2", wait=False)
    assert worker.wait(100) == 0, worker.last_lines
    output = worker.output
    for case, job in jobs.items():
        name = case[0]
        assert output.count(f"Job {job} (") == 1, case
        harness.assert_job(
            job, case, state="failed" if name in RECORDED else "done", generation=1, attempts=1
        )
        if name in RECORDED:
            (failure,) = harness.sql("SELECT * FROM django_pgqueue_failure WHERE job_id = %s", job)
            assert failure["kind"] == "error", case
            assert failure["exception_class"].endswith(RECORDED[name]), case
            assert RECORDED[name] in failure["traceback"], case
            if RECORDED[name] and name != "raise_retry":
                assert f"in {name}" in failure["traceback"], case
    assert "--- Logging error ---" not in output


@pytest.mark.nightly
def test_import_error_that_cannot_be_formatted_postpones_the_job(
    harness: ProcessHarness, start: StartWorker, tmp_path: Path
) -> None:
    jobs = []
    (tmp_path / "broken").mkdir()
    for number, member in enumerate(hostile.MEMBERS):
        source = f"from tests.worker.hostile import make_error\nraise make_error({member!r}, True)\n"
        (tmp_path / "broken" / f"hostile_{number}.py").write_text(source)
        jobs.append(harness.enqueue(f"broken.hostile_{number}.task", max_attempts=1))
    settings = {"tasks": {"TASK_MODULES": ["broken"]}}
    worker = start(
        *LONG_LEASE_FLAGS, "--concurrency", "1", settings=settings, env={"PYTHONPATH": str(tmp_path)}
    )
    worker.wait_for(
        lambda: all(harness.events(job) or harness.failures(job) for job in jobs), what="all jobs are tried"
    )
    assert [harness.failures(job) for job in jobs] == [[]] * len(jobs)
    assert all("Hostile" in str(harness.events(job)) for job in jobs)


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.django_db
@pytest.mark.parametrize("member", hostile.MEMBERS)
@pytest.mark.parametrize("task", [hostile.raise_directly, hostile.raise_async], ids=["sync", "async"])
def test_exception_that_cannot_be_formatted_still_causes_retry_and_signals(member: str, task) -> None:
    finished = []

    def receiver(task_result, **kwargs) -> None:
        finished.append(task_result.id)

    result = task.using(max_attempts=2).enqueue(member, True)
    task_finished.connect(receiver)
    try:
        attempts = run_jobs(until_idle=True)
    finally:
        task_finished.disconnect(receiver)
    assert [attempt.outcome for attempt in attempts] == ["retried", "failed"]
    assert finished == [result.id]
