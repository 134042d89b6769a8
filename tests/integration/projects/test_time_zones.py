"""The queue works without a TIME_ZONE setting, in which case naive datetimes are in the system's zone."""

import re

import pytest

from .project import Project

pytestmark = [pytest.mark.slow, pytest.mark.compat]

SETTINGS = """
    import os, time

    USE_TZ, TIME_ZONE = False, None
    os.environ["TZ"] = "Asia/Tokyo"
    time.tzset()
"""
TASKS = """
    from datetime import datetime


    @task(takes_context=True)
    def report(context):
        assert abs(context.task_result.enqueued_at - datetime.now()) < timedelta(minutes=5)
        with context.complete():
            succeed.call()
"""


@pytest.fixture
def project(project: Project) -> Project:
    project.append("mysite/settings.py", SETTINGS)
    project.append("mysite/tasks.py", TASKS)
    return project


def test_migrations_run_and_a_schedule_without_a_zone_uses_utc(project: Project) -> None:
    project.manage("migrate", "django_pgqueue", "0015")
    project.manage("migrate", "django_pgqueue")
    project.manage("runworker", "--batch")
    assert project.sql(
        "SELECT (next_run_at AT TIME ZONE 'UTC')::time::text FROM django_pgqueue_schedule"
    ) == [("03:00:00",)]
    assert "UTC" in project.manage("pgqueue", "schedules", "list")


def test_jobs_and_commands_use_the_zone_of_the_system(project: Project) -> None:
    output = project.shell("""
        from datetime import datetime, timedelta
        from django.core.management import CommandError, call_command
        from django_pgqueue import operations
        from django_pgqueue.testing import run_jobs
        from mysite.tasks import report, succeed

        succeed.using(run_after=datetime.now() + timedelta(hours=1), expires=timedelta(days=1)).enqueue()
        assert not run_jobs().done
        assert len(run_jobs(at=datetime.now() + timedelta(hours=2)).done) == 1
        later = succeed.using(run_after=datetime(2100, 1, 1, 9)).enqueue()
        done = report.enqueue()
        for pool in ("threads", "processes"):
            report.enqueue()
            call_command("runworker", batch=True, pool=pool, concurrency=1)
        operations.pause_queue("default", until=datetime(2100, 1, 1, 9))
        for command in ("status", "jobs list", f"jobs explain {later.id}", f"jobs explain {done.id}"):
            call_command("pgqueue", *command.split())
        try:
            call_command("pgqueue", "queues", "pause", "default", "--until", "2001-01-01")
        except CommandError as error:
            print(error)
    """)
    assert re.search(r"It is now .* JST", output)
    states = project.sql("SELECT state, run_after = '2100-01-01 00:00Z' FROM django_pgqueue_job ORDER BY id")
    assert states == [("done", False), ("scheduled", True), *[("done", False)] * 3]
