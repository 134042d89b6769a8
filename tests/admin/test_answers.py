"""The admin and `explain` show what a job waits for, and hide the secrets in keys and answers."""

import re
import sys
from datetime import timedelta
from html import unescape
from types import SimpleNamespace

import pytest

from django_pgqueue import DoNotRetry, operations, send_answer, task
from django_pgqueue.admin.jobs.model_admin import JobAdmin
from django_pgqueue.constants import EMAIL_TASK
from django_pgqueue.models import Answer, Effect, Job
from django_pgqueue.testing import run_jobs
from django_pgqueue.text.formatting import format_timestamp
from tests.admin.helpers import get_page_text
from tests.admin.paths import JOBS
from tests.support.commands import run_jobs_command
from tests.support.jobs import new_job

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


@pytest.fixture
def show(admin_client):
    """Return a function that returns the text of `explain` and of the job's page."""
    return lambda job_id: (
        run_jobs_command("explain", str(job_id))[0],
        unescape(get_page_text(admin_client.get(f"{JOBS}{job_id}/change/"))),
    )


def answer_twice() -> str:
    job_id = start()
    for key in ("quote-7", "otp-7"):
        send_answer(key)
        run_jobs()
    return job_id


def test_list_filters_and_describes_the_waiting_jobs(admin_client) -> None:
    job_id = start()
    approve.using(run_after=timedelta(days=9)).enqueue(8)
    page = admin_client.get(JOBS, {"waiting": "answer"})
    since = format_timestamp(Job.objects.get(pk=job_id).last_attempted_at)
    assert [str(job.pk) for job in page.context["cl"].result_list] == [job_id]
    text = get_page_text(page)
    assert f"Waiting for an answer since {since}" in text and "times out in 3 d" in text
    send_answer("quote-7")
    assert not admin_client.get(JOBS, {"waiting": "answer"}).context["cl"].result_list


def test_waits_are_neither_snoozes_nor_repeated_runs(show) -> None:
    job_id = answer_twice()
    for text in show(job_id):
        assert text.count("Began to wait for an answer") == 3
        assert "snooze" not in text.lower() and "3 times" not in text


def test_timeline_says_when_an_answer_arrived(show) -> None:
    job_id = answer_twice()
    sent_at = format_timestamp(Answer.objects.get(key="quote-7").sent_at)
    for text in show(job_id):
        assert f"{sent_at} Answer arrived quote-7" in " ".join(text.split())


def test_page_names_the_call_that_wakes_or_rescues_the_job(show) -> None:
    job_id = start()
    for at in (None, timedelta(days=4)):
        run_jobs(until_idle=True, at=at)
        assert all("call send_answer('quote-7', value)." in text for text in show(job_id))
    assert all("A manual retry takes a late answer" in text for text in show(job_id))


@task(takes_context=True)
def sleep_and_fail(context):
    context.receive_answer("sleep", timeout=timedelta(0), default=None)
    raise DoNotRetry


def test_page_names_no_call_that_cannot_help(show) -> None:
    job_id = sleep_and_fail.enqueue().id
    assert run_jobs(until_idle=True).failed and Answer.objects.get().timeouts == 1
    assert not any("send_answer" in text for text in show(job_id))


def test_call_for_a_tenant_names_the_schema(show, monkeypatch) -> None:
    tenant = SimpleNamespace(schema_name="north")
    schema = SimpleNamespace(get_current_schema=lambda: tenant)
    monkeypatch.setitem(sys.modules, "django_pgschemas.schema", schema)
    job_id = start()
    tenant.schema_name = "public"
    assert all("send_answer('quote-7', value) in the schema north." in text for text in show(job_id))


@pytest.mark.parametrize("schema_name", ["public", "north"])
def test_call_for_a_masked_key_wakes_the_job(show, monkeypatch, schema_name) -> None:
    schema = SimpleNamespace(get_current_schema=lambda: SimpleNamespace(schema_name=schema_name))
    monkeypatch.setitem(sys.modules, "django_pgschemas.schema", schema)
    (call,) = {re.search(r"send_answer\(.*?, value\)", text)[0] for text in show(start(token="hunter2"))}
    assert "hunter2" not in call
    eval(call, {"send_answer": send_answer, "Answer": Answer, "value": "yes"})
    assert Answer.objects.get().sent_at


def test_masked_key_is_refused(show) -> None:
    shown = re.search(r"answer to (\S+)", show(start(token="hunter2"))[0])[1]
    with pytest.raises(ValueError, match="masked"):
        send_answer(shown)


def test_key_is_masked_if_its_answer_is(show) -> None:
    job_id = start()
    send_answer("quote-7")
    run_jobs()
    assert all("otp-7" not in text and "Waiting for an answer to ****" in text for text in show(job_id))


def test_run_now_skips_a_waiting_job_but_not_its_backoff(admin_client) -> None:
    job_id = start()
    assert f"{job_id}/run_now/" not in admin_client.get(f"{JOBS}{job_id}/change/").text
    result = operations.run_now(job_id)
    assert not result and "waiting for an answer" in str(result)
    operations.reschedule(job_id, timedelta(minutes=1))
    assert f"{job_id}/run_now/" in admin_client.get(f"{JOBS}{job_id}/change/").text
    assert operations.run_now(job_id)


@task(takes_context=True, sensitive_arguments=["patient"])
def examine(context, ward, patient, password):
    for name in ("admit", f"<b>{ward}", f"treat-{patient['name'].upper()}", f"log-in-{password}"):
        context.once(name, "".join, ["diag", "nosis"])


def test_steps_are_listed_without_values_or_hidden_arguments(show) -> None:
    job_id = examine.enqueue("north", {"name": "Lovelace"}, "hunter2").id
    run_jobs()
    saved_at = format_timestamp(Effect.objects.get(key="admit").created_at)
    for text in (" ".join(each.split()) for each in show(job_id)):
        assert f"{saved_at} Saved a step admit" in text and "Saved a step <b>north" in text
        assert text.count("Saved a step ********") == 2
        assert not [secret for secret in ("LOVELACE", "hunter2", "diagnosis") if secret in text]


def test_only_the_newest_steps_are_listed(show) -> None:
    job_id = new_job()
    Effect.objects.bulk_create(Effect(job_id=job_id, generation=1, key=f"step-{n}") for n in range(200))
    for text in show(job_id):
        assert text.count("Saved a step") == 50 and "step-199" in text and "steps are not shown" in text
    Job.objects.update(task=EMAIL_TASK)
    assert not any("Saved a step" in text for text in show(job_id))


def test_cancelled_job_needs_a_retry_after_its_answer(show) -> None:
    job_id = start()
    assert not any("Then retry" in text for text in show(job_id))
    operations.cancel(job_id)
    assert all("send_answer('quote-7', value). Then retry the job." in text for text in show(job_id))
    send_answer("quote-7")
    operations.retry(job_id)
    run_jobs()
    assert Answer.objects.filter(key="otp-7").exists()
