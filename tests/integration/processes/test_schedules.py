"""Schedules under real workers."""

import pytest

from tests.support.harness import TASKS, ProcessHarness


@pytest.mark.nightly
def test_simultaneous_schedules_enqueue_one_job_per_occurrence(harness: ProcessHarness) -> None:
    for _ in range(2):
        harness.worker("--lease", "30")
    harness.sql(
        "INSERT INTO django_pgqueue_schedule (name, task, rule, next_run_at)"
        " SELECT 'schedule ' || n, %s, 'every 4 seconds', date_trunc('second', clock_timestamp()) + interval '4 s'"
        " FROM generate_series(1, 500) AS n",
        f"{TASKS}.noop",
    )
    harness.wait_all_done(1500)
    delay_sql = "enqueued_at - (headers ->> 'scheduled_for')::timestamptz"
    occurrences = harness.sql(
        f"SELECT headers ->> 'scheduled_for' AS occurrence, count(*) AS jobs, min({delay_sql}) AS earliest,"
        " count(DISTINCT headers ->> 'schedule') AS schedules FROM django_pgqueue_job GROUP BY 1"
    )
    assert len(occurrences) >= 3
    assert all(occurrence["jobs"] == occurrence["schedules"] for occurrence in occurrences)
    assert all(occurrence["earliest"].total_seconds() >= 0 for occurrence in occurrences)


@pytest.mark.nightly
@pytest.mark.parametrize("pool", ["threads", "processes"])
def test_worker_warns_about_unsaved_schedule_in_lazily_imported_module(
    harness: ProcessHarness, tmp_path, pool: str
) -> None:
    (tmp_path / "reports").mkdir()
    (tmp_path / "reports" / "jobs.py").write_text(
        "from django_pgqueue import Cron, task\n@task(schedule=Cron('@daily'))\ndef send(): ...\n"
    )
    harness.enqueue("reports.jobs.send")
    worker = harness.worker(
        "--batch",
        "--pool",
        pool,
        "--concurrency",
        "1",
        wait=False,
        settings={"tasks": {"TASK_MODULES": ["reports"]}},
        env={"PYTHONPATH": str(tmp_path)},
    )
    assert worker.wait(60) == 0
    assert worker.output.count("Schedule reports.jobs.send has not been saved") == 1, worker.output
