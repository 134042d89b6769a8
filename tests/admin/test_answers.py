"""The admin and `explain` show what a job waits for, and hide the secrets in keys and answers."""

from datetime import timedelta

import pytest

from django_pgqueue import send_answer, task
from django_pgqueue.admin.jobs.model_admin import JobAdmin
from django_pgqueue.models import Answer
from django_pgqueue.monitoring.job_story.history import format_timestamp
from django_pgqueue.testing import run_jobs
from tests.admin.paths import JOBS
from tests.support.commands import run_jobs_command

pytestmark = pytest.mark.django_db


@task(takes_context=True)
def approve(context, number, token=""):
    for step in ("quote", "otp", "approval"):
        context.receive_answer(f"{step}-{number}{token}", timeout=timedelta(days=3))


def start(**kwargs) -> str:
    job_id = approve.enqueue(7, **kwargs).id
    run_jobs()
    return job_id


def test_explain_and_the_job_page_name_the_key_and_the_deadline(admin_client) -> None:
    job_id = start()
    deadline = format_timestamp(Answer.objects.get().deadline)
    assert f"Waiting for an answer to quote-7 until {deadline}." in run_jobs_command("explain", job_id)[0]
    assert "Waiting for an answer to quote-7 until" in admin_client.get(f"{JOBS}{job_id}/change/").text
    send_answer("quote-7")
    assert "The answer to quote-7 has arrived" in run_jobs_command("explain", job_id)[0]


def test_search_finds_a_job_by_its_key(admin_client) -> None:
    job_id = start()
    approve.enqueue(8)
    send_answer("unclaimed")
    for key, expected in (("quote-7", [job_id]), ("quote", []), ("unclaimed", [])):
        jobs = admin_client.get(JOBS, {"q": key}).context["cl"].result_list
        assert [str(job.pk) for job in jobs] == expected


def test_values_are_redacted_like_arguments(admin_client, monkeypatch) -> None:
    def redact(self, value, default=JobAdmin.redact):
        value = default(self, value)
        return value | {"name": "hidden"} if isinstance(value, dict) and "name" in value else value

    monkeypatch.setattr(JobAdmin, "redact", redact)
    send_answer("quote-7", {"price": "<b>12", "api_key": "hunter2", "name": "Lovelace"})
    send_answer("otp-7", "code-493817")
    send_answer("approval-7", {"password": "hunter2", "text": "x" * 30_000})
    page = admin_client.get(f"{JOBS}{start()}/change/").text
    assert "&lt;b&gt;12" in page and "too large to display" in page
    assert not [secret for secret in ("hunter2", "Lovelace", "code-493817") if secret in page]


def test_key_that_may_contain_a_hidden_argument_is_masked(admin_client) -> None:
    job_id = start(token="hunter2")
    for text in (run_jobs_command("explain", job_id)[0], admin_client.get(f"{JOBS}{job_id}/change/").text):
        assert "Waiting for an answer to ********" in text and "hunter2" not in text
