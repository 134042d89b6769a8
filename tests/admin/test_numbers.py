"""Tests that the admin and the commands group the digits of counts."""

import re
from datetime import timedelta
from html import unescape
from io import StringIO

import pytest
from django.core.management import call_command
from django.utils import timezone

from django_pgqueue.models import Failure, Job, JobStats, Queue
from tests.admin.helpers import get_form_data

APP = "/admin/django_pgqueue/"
TASK = "shop.tasks.charge"


@pytest.fixture
def failed_job(make_job):
    """Create 1,200 failed jobs and the statistics of a busy minute, and return one of the jobs."""
    # Pages show IDs without separators, so no ID may equal a count.
    job = make_job(id=10_000, task=TASK, state="failed", generation=1, attempts=1500, max_attempts=1500)
    fields = Job.objects.values().get()
    Job.objects.bulk_create(Job(**fields | {"id": pk}) for pk in range(10_001, 11_200))
    Failure.objects.bulk_create(
        Failure(job_id=pk, generation=1, kind="error", task=TASK, exception_class="shop.Declined")
        for pk in Job.objects.values_list("pk", flat=True)
    )
    minute = timezone.now().replace(second=0, microsecond=0) - timedelta(minutes=1)
    JobStats.objects.create(minute=minute, queue="default", task=TASK, done=7_654_321, rejected=2500)
    Queue.objects.create(name="default", concurrency=3000)
    return job


@pytest.mark.parametrize(("language", "separator"), [("en", ","), ("de", ".")])
def test_admin_groups_digits(superuser_client, failed_job, settings, language, separator):
    settings.LANGUAGE_CODE = language
    for page, number in {
        "": "2,500",
        "queue/": "3,000",
        "failure/groups/": "1,200",
        "job/?q=charge": "1,200",
        f"job/{failed_job.pk}/change/": "1,500",
    }.items():
        words = re.sub(r"<[^>]+>", " ", superuser_client.get(APP + page).text).split()
        assert number.replace(",", separator) in words, page
        assert number.replace(",", "") not in words, page


def test_action_groups_digits(superuser_client, failed_job):
    data = {"action": "retry_jobs", "index": "0", "select_across": "1", "_selected_action": "1"}
    page = superuser_client.post(f"{APP}job/", data)
    assert "Retry 1,200 jobs?" in page.text
    result = superuser_client.post(f"{APP}job/", get_form_data(page), follow=True)
    assert list(map(str, result.context["messages"])) == ["1,200 jobs changed (1,200 ready)."]


def test_confirmation_of_a_failure_group_groups_digits(superuser_client, failed_job):
    (url,) = re.findall(r'action="([^"]+/retry/[^"]+)"', superuser_client.get(f"{APP}failure/groups/").text)
    assert "Retry 1,200 jobs of" in superuser_client.post(unescape(url), {"select_across": "1"}).text


@pytest.mark.django_db(transaction=True)
def test_commands_group_digits(failed_job):
    for command, text in {
        "status": "FAILURES IN THE LAST HOUR  1,200",
        "queues resume default": "3,000",
        "jobs list --state failed": "1,500/1,500",
        f"jobs explain {failed_job.pk}": "attempt 1,500",
        "jobs retry --all --dry-run": "1,200 jobs",
    }.items():
        call_command("pgqueue", *command.split(), stdout=(output := StringIO()), stderr=StringIO())
        assert text in output.getvalue()
