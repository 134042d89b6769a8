"""The admin and `pgqueue jobs` find jobs by external ID, link parents, and explain jobs that integrations end."""

import json
from datetime import timedelta
from io import StringIO
from typing import Any

import pytest
from django.core.management import call_command
from django.test import Client
from django.utils import timezone

from django_pgqueue.admin import JobAdmin
from django_pgqueue.admin.jobs.search import JobSearch
from django_pgqueue.constants import FailureKind
from django_pgqueue.jobs.finish import save_outcomes
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.models import Failure, Job
from django_pgqueue.monitoring.failures import fetch_failure_groups
from django_pgqueue.monitoring.job_story.records import MAX_SHOWN_RELATED_JOBS
from django_pgqueue.monitoring.queues import queue_status
from django_pgqueue.tracebacks import FormattedException
from testproject import consumer
from testproject.lab.queue_invariants import find_violations
from tests.admin.helpers import get_page_text
from tests.admin.paths import JOBS
from tests.support.jobs import claim_one, new_job, new_jobs
from tests.support.known_tasks import define_task

pytestmark = pytest.mark.django_db


def run_command(*args: object) -> str:
    out = StringIO()
    call_command("pgqueue", "jobs", *map(str, args), stdout=out)
    return out.getvalue()


def read_page(client: Client, job_id: int) -> str:
    response = client.get(f"{JOBS}{job_id}/change/")
    assert response.status_code == 200
    return get_page_text(response)


def list_jobs(client: Client, query: str) -> list[int]:
    return [job.pk for job in client.get(JOBS + query).context["cl"].result_list]


def test_search_finds_an_external_id_without_a_scan(superuser_client: Client, monkeypatch: Any) -> None:
    ids = new_jobs(2, headers={"external_id": "evt-1"})
    new_job(headers={"external_id": "evt-10"})
    monkeypatch.delattr(JobSearch, "run")
    assert list_jobs(superuser_client, "?q=+evt-1+") == ids[::-1]
    assert list_jobs(superuser_client, "?q=evt-1&state=failed") == []


def test_search_for_a_number_also_finds_arguments(
    superuser_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    define_task(monkeypatch)
    ids = [
        new_job(headers={"external_id": "987654"}),
        new_job(task="shop.tasks.send_receipt", payload={"args": [987654], "kwargs": {}}),
    ]
    assert list_jobs(superuser_client, "?q=987654") == ids[::-1]


def test_commands_find_an_external_id() -> None:
    ids = new_jobs(2, headers={"external_id": "evt-1"})
    new_job()
    output = run_command("explain", "evt-1")
    assert output.startswith(f"Job {ids[1]}:")
    assert "External ID: evt-1\n" in output
    listed = json.loads(run_command("list", "--where", "external_id=evt-1", "--json"))
    assert [job["id"] for job in listed] == ids[::-1]


@pytest.mark.parametrize("external_id", ["evt-1", "123"])
def test_job_page_shows_the_external_id_unless_redacted(
    superuser_client: Client, monkeypatch: Any, external_id: str
) -> None:
    job_id = new_job(headers={"external_id": external_id})
    assert f"External ID {external_id}" in read_page(superuser_client, job_id)
    monkeypatch.setattr(JobAdmin, "redact", lambda self, value: "hidden")
    assert "External ID" not in read_page(superuser_client, job_id)


def test_parent_and_child_name_each_other(superuser_client: Client) -> None:
    parent = new_job(task="shop.first")
    child = new_job(task="shop.second", headers={"parent_job": parent})
    assert f"Enqueued by {parent} ready shop.first" in read_page(superuser_client, child)
    assert f"Enqueued jobs {child} ready shop.second" in read_page(superuser_client, parent)
    assert f"Enqueued by job {parent} (ready) shop.first\n" in run_command("explain", child)
    assert f"Enqueued job {child} (ready) shop.second\n" in run_command("explain", parent)
    Job.objects.filter(pk=parent).delete()
    assert f"Enqueued by {parent} (deleted)" in read_page(superuser_client, child)


def test_parent_of_many_jobs_links_to_the_list(superuser_client: Client) -> None:
    parent = new_job()
    children = new_jobs(MAX_SHOWN_RELATED_JOBS + 1, task="shop.second", headers={"parent_job": parent})
    response = superuser_client.get(f"{JOBS}{parent}/change/")
    assert get_page_text(response).count("shop.second") == MAX_SHOWN_RELATED_JOBS
    assert f'href="{JOBS}?parent={parent}"' in response.content.decode()
    assert list_jobs(superuser_client, f"?parent={parent}") == children[::-1]
    assert f"--where parent_job={parent}" in run_command("explain", parent)


@pytest.mark.slow
@pytest.mark.parametrize(
    "headers",
    [
        [1],
        "x",
        *({"parent_job": value, "external_id": [value]} for value in (True, "1", -1, 1.5, 10**30, {})),
    ],
)
def test_malformed_headers_are_ignored(superuser_client: Client, headers: Any) -> None:
    text = read_page(superuser_client, new_job(headers=headers))
    assert "Enqueued by" not in text
    assert "External ID" not in text


@pytest.mark.parametrize("result", ["RETRY", "other", None])
def test_only_a_job_retried_as_a_new_job_can_be_done_with_an_error(result: str | None) -> None:
    complete_with_error(result)
    assert list(find_violations()) == ([] if result == "RETRY" else ["one-outcome-per-generation"])


def complete_with_error(result: str | None) -> int:
    job_id = new_job()
    consumer.complete(claim_one(), result=result)
    Failure.objects.create(
        job_id=job_id, generation=1, kind="error", exception_class="OSError", message="down", will_retry=True
    )
    return job_id


def test_job_retried_as_a_new_job_shows_its_error(superuser_client: Client) -> None:
    job_id = complete_with_error("RETRY")
    sentence = "The attempt failed (OSError), and a new job was enqueued to retry it."
    for text in (read_page(superuser_client, job_id), run_command("explain", job_id)):
        assert sentence in text
        assert text.index("Generation 1 failed") < text.index("Finished as done")
    assert "Last error OSError: down" in read_page(superuser_client, job_id)
    assert not any(queue.failed for queue in queue_status())
    (group,), _count = fetch_failure_groups(timedelta(hours=1), using="default")
    assert not group.is_open


def test_job_inserted_as_cancelled_is_consistent(superuser_client: Client) -> None:
    job_id = new_job(state="cancelled", finished_at=timezone.now())
    for text in (read_page(superuser_client, job_id), run_command("explain", job_id)):
        assert "Cancelled at" in text
        assert "Finished as cancelled" in text
    assert list_jobs(superuser_client, "?state=cancelled") == [job_id]
    assert find_violations() == {}


def test_job_cancelled_without_a_request_shows_its_error(superuser_client: Client) -> None:
    job_id = new_job()
    error = FormattedException(exception_class="shop.Withdrawn", message="too late", traceback="")
    save_outcomes([AttemptOutcome.failed(claim_one(), error, None, FailureKind.CANCELLED)], using="default")
    for text in (read_page(superuser_client, job_id), run_command("explain", job_id)):
        assert "by its worker (Withdrawn)." in text
        assert "shop.Withdrawn: too late" in text
    assert find_violations() == {}
