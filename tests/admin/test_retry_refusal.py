"""Operators cannot retry a job whose payload has a `retry_refusal`, and are told why."""

import json
from collections.abc import Callable
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.test import Client

from django_pgqueue import operations
from django_pgqueue.models import Failure, Job
from django_pgqueue.serialization import encode_normalized_payload
from tests.admin.factories import create_failure
from tests.admin.helpers import get_page_text
from tests.admin.paths import GROUPS, JOBS

REASON = "It would be counted {twice} in 100% of cases."
PAYLOAD = json.loads(encode_normalized_payload([], {}, retry_refusal=REASON))
MESSAGE = f"1 skipped: {REASON}"


@pytest.mark.parametrize("unique_key", [None, "key"])
@pytest.mark.parametrize("state", ["done", "failed", "cancelled"])
def test_retry_is_refused(make_job: Callable[..., Job], state: str, unique_key: str | None) -> None:
    job, other = (
        make_job(state, payload=PAYLOAD, unique_key=unique_key),
        make_job(state, unique_key=unique_key),
    )
    result = operations.retry(job, include_done=True)
    assert (bool(result), result.message, result.state) == (False, REASON, state)
    bulk_result = operations.retry([job, other], include_done=True)
    assert (bulk_result.changed, bulk_result.skipped) == (1, {REASON: 1})
    assert dict(Job.objects.values_list("pk", "state")) == {job.pk: state, other.pk: "ready"}


def test_refusal_does_not_affect_an_unfinished_job(make_job: Callable[..., Job]) -> None:
    job = make_job(payload=PAYLOAD)
    assert operations.retry(job).message == "the job is ready"
    assert operations.cancel(job)


def test_job_page_shows_the_reason_instead_of_the_button(
    make_job: Callable[..., Job], superuser_client: Client
) -> None:
    job = make_job("failed", payload=PAYLOAD)
    response = superuser_client.get(f"/admin/django_pgqueue/job/{job.pk}/change/")
    assert f"Retry is not available. {REASON}" in get_page_text(response)
    assert b"/retry/" not in response.content


@pytest.mark.parametrize("state", ["done", "failed"])
def test_bulk_action_reports_the_reason(
    make_job: Callable[..., Job], superuser_client: Client, run_action: Callable[..., list[str]], state: str
) -> None:
    assert run_action(superuser_client, "retry_jobs", make_job(state, payload=PAYLOAD)) == [MESSAGE]


def test_failure_group_reports_the_reason(make_job: Callable[..., Job], superuser_client: Client) -> None:
    job = make_job("failed", payload=PAYLOAD)
    Failure.objects.create(job=job, generation=1, kind="error", task="t", exception_class="E")
    url = "/admin/django_pgqueue/failure/groups/retry/?task=t&exception_class=E&kind=error"
    assert MESSAGE in get_page_text(superuser_client.post(url, {"post": "yes"}, follow=True))


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("state", ["done", "failed"])
def test_command_reports_the_reason(make_job: Callable[..., Job], state: str) -> None:
    job, out = make_job(state, payload=PAYLOAD), StringIO()
    with pytest.raises(CommandError, match="Some jobs were not changed"):
        call_command("pgqueue", "jobs", "retry", str(job.pk), stdout=out)
    assert out.getvalue() == f"0 jobs changed; 1 skipped: {REASON}\n"


def test_failure_group_offers_only_the_jobs_that_can_be_retried(
    make_job: Callable[..., Job], superuser_client: Client
) -> None:
    for _ in range(2):
        create_failure(make_job("failed", payload=PAYLOAD))
    page = superuser_client.get(GROUPS)
    assert f"2 jobs cannot be retried: {REASON}" in get_page_text(page) and "/retry/" not in page.text
    create_failure(make_job("failed"))
    assert f"Retry 1 job 2 jobs cannot be retried: {REASON}" in get_page_text(superuser_client.get(GROUPS))


def test_taken_unique_key_replaces_the_buttons_with_the_reason(
    make_job: Callable[..., Job], superuser_client: Client
) -> None:
    jobs = [make_job("failed", unique_key="k") for _ in range(3)]
    for job, exception in zip(jobs, "AAB", strict=True):
        create_failure(job, exception)
    assert [row.retryable for row in superuser_client.get(GROUPS).context["rows"]] == [1, 1]
    url = f"{JOBS}{jobs[0].pk}/change/"
    assert "/retry/" in superuser_client.get(url).text
    make_job("ready", unique_key="k")
    for page in map(superuser_client.get, (GROUPS, url)):
        assert "has the same unique key" in get_page_text(page)
        assert "/retry/" not in page.text
