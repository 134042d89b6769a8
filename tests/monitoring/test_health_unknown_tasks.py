"""Health, status and the dashboard name a task whose jobs wait for a worker with matching code."""

from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import call_command
from django.test import Client

from django_pgqueue import operations
from django_pgqueue.models import Event, Job
from tests.admin.helpers import get_page_text
from tests.monitoring.overview import add_job, add_worker, problem_kinds

pytestmark = pytest.mark.django_db(transaction=True)

TASK = "shop.tasks.removed"


def add_postponed_job() -> Job:
    job = add_job(task=TASK, state="scheduled", generation=1)
    Event.objects.create(job_id=job.pk, generation=1, kind="unknown_task", note="ImportError: gone")
    return job


def get_status() -> str:
    call_command("pgqueue", "status", stdout=(output := StringIO()))
    return " ".join(output.getvalue().split())


def test_backlog_of_unknown_task_is_not_blamed_on_number_of_workers() -> None:
    add_worker(unknown_tasks=[TASK])
    add_job(task=TASK, ago=timedelta(minutes=2))
    job = add_postponed_job()
    assert problem_kinds() == ["behind", "unknown_task"]
    status = get_status()
    assert f"Jobs of {TASK} have been postponed" in status
    assert f"pgqueue jobs explain {job.pk}" in status
    assert "start more workers" not in status


@pytest.mark.parametrize(
    ("ready", "unknown"), [("shop.tasks.other", [TASK]), (TASK, [])], ids=["other task", "wrong arguments"]
)
def test_backlog_that_workers_can_run_still_asks_for_workers(ready: str, unknown: list[str]) -> None:
    add_worker(unknown_tasks=unknown)
    add_job(task=ready, ago=timedelta(minutes=2))
    add_postponed_job()
    assert "start more workers" in get_status()


def test_warning_ends_with_the_postponement() -> None:
    add_worker()
    job = add_postponed_job()
    assert problem_kinds() == ["unknown_task"]
    operations.cancel(job.pk)
    assert problem_kinds() == []


def test_dashboard_names_task_and_links_to_job(admin_client: Client) -> None:
    add_worker()
    job = add_postponed_job()
    response = admin_client.get("/admin/django_pgqueue/")
    assert f"Jobs of {TASK} have been postponed" in get_page_text(response)
    assert f"/job/{job.pk}/change/" in response.content.decode()
