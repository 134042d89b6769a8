"""A confirmation page and a dry run count only the rows that the action will change."""

from collections.abc import Callable
from io import StringIO

import pytest
from django.core.management import call_command
from django.test import Client

from django_pgqueue import operations
from django_pgqueue.models import Event, Failure, Job, Worker
from tests.admin.helpers import get_form_data, get_page_text
from tests.admin.paths import JOBS

APP = "/admin/django_pgqueue/"
SELECT_ALL = {"select_across": "1", "_selected_action": "1"}
MakeJob = Callable[..., Job]


@pytest.mark.parametrize(
    ("action", "command", "count"),
    [
        ("cancel_jobs", "cancel", 4),
        ("retry_jobs", "retry", 2),
        ("run_jobs_now", "run-now", 1),
        ("move_jobs", "move --to-priority 1", 2),
    ],
)
def test_count_equals_the_jobs_changed(
    superuser_client: Client, make_job: MakeJob, action: str, command: str, count: int
) -> None:
    jobs = [
        *map(make_job, ("scheduled", "running", "cancelled")),
        make_job("running", max_attempts=1),
        make_job("ready", unique_key="held"),
        *(make_job("failed", unique_key=key) for key in ("held", "shared", "shared")),
        make_job("done", payload={"retry_refusal": "No."}),
    ]
    out = StringIO()
    call_command("pgqueue", "jobs", *command.split(), "--dry-run", *(job.pk for job in jobs), stdout=out)
    page = superuser_client.post(JOBS, {"action": action, **SELECT_ALL})
    assert f" {count} job" in page.context["question"] and "skipped: the job" in get_page_text(page)
    assert f" to {count} job" in out.getvalue()
    superuser_client.post(JOBS, {**get_form_data(page), "priority": "1"})
    assert Event.objects.filter(job_id__gt=0).count() == count


def test_action_that_changes_nothing_only_says_why(superuser_client: Client, make_job: MakeJob) -> None:
    make_job("done")
    page = superuser_client.post(JOBS, {"action": "cancel_jobs", **SELECT_ALL}, follow=True)
    assert "1 skipped: the job has already finished as done." in get_page_text(page)


def test_failure_group_counts_one_job_for_each_unique_key(
    superuser_client: Client, make_job: MakeJob
) -> None:
    for _ in range(2):
        job = make_job("failed", unique_key="key")
        Failure.objects.create(job=job, generation=1, kind="error", task="t", exception_class="E")
    page = superuser_client.post(f"{APP}failure/groups/retry/?task=t&exception_class=E&kind=error")
    assert "Retry 1 job of t" in get_page_text(page)


def test_drain_does_not_count_workers_that_were_already_asked(superuser_client: Client) -> None:
    for name in "ab":
        Worker.objects.create(id=name, host="h", pid=1, concurrency=1)
    operations.drain_worker("a")
    page = superuser_client.post(f"{APP}worker/", {"action": "drain_workers", **SELECT_ALL})
    assert "Drain 1 worker?" in get_page_text(page)
