"""Tests for what operators see while a job is postponed because no worker has a matching task."""

from collections.abc import Callable
from datetime import timedelta
from html import unescape
from io import StringIO

import pytest
from django.core.management import call_command
from django.db import connection
from django.test import Client

from django_pgqueue import operations
from django_pgqueue.models import Job
from django_pgqueue.monitoring.job_story.records import MAX_HISTORY_ROWS
from django_pgqueue.worker.attempt.loader import ArgumentMismatch, postpone_job_without_matching_task
from testproject import consumer
from tests.admin.helpers import capture_queries, get_page_text, get_row_cells
from tests.admin.paths import JOBS
from tests.support.buffers import count_buffers
from tests.support.history import get_history_summary, load_job_history
from tests.support.jobs import claim_one, new_job, save_outcome_batch

ERROR = "TypeError: the <b>plan</b> is missing"


def make_ready() -> None:
    Job.objects.update(state="ready", run_after="2000-01-01T00:00Z")


def postpone(times: int, reason: str = ERROR) -> None:
    for _ in range(times):
        make_ready()
        error = ArgumentMismatch(TypeError(), reason)
        outcome = postpone_job_without_matching_task(
            error, claim_one(), grace=timedelta(hours=1), using="default"
        )
        save_outcome_batch([outcome])


def get_listed_summary(client: Client) -> str:
    page = client.get(JOBS)
    assert ERROR not in page.content.decode()
    return unescape(get_row_cells(page, Job.objects.get())["task_summary"])


@pytest.mark.parametrize(
    ("times", "state"), [(1, "scheduled"), (2, "ready"), (3, "blocked"), (MAX_HISTORY_ROWS + 2, "scheduled")]
)
def test_error_is_shown_first_while_job_is_postponed(superuser_client: Client, times, state) -> None:
    job_id = new_job()
    postpone(times)
    Job.objects.update(state=state, limit_key="k" if state == "blocked" else None)

    page = superuser_client.get(f"{JOBS}{job_id}/change/")
    call_command("pgqueue", "jobs", "explain", str(job_id), stdout=(output := StringIO()))

    assert str(page.context["state_summary"][0]).startswith(ERROR)
    assert ERROR in unescape(get_page_text(page)) and ERROR not in page.content.decode()
    assert output.getvalue().splitlines()[1].startswith(ERROR)
    assert "not recorded" not in output.getvalue() and "was pruned" not in output.getvalue()
    assert ERROR in get_listed_summary(superuser_client)


def test_repeated_postponements_are_one_timeline_entry(superuser_client: Client) -> None:
    job_id = new_job()
    postpone(13)
    make_ready()
    consumer.complete(claim_one())

    page = superuser_client.get(f"{JOBS}{job_id}/change/")

    assert [entry.title for entry in page.context["timeline"]] == [
        "Enqueued",
        "Claimed as generation 1",
        "Postponed 13 times, generations 1 to 13",
        "Claimed as generation 14",
        "Finished as done",
    ]
    chart = page.context["chart"]
    assert (len(chart.lanes), chart.omitted_attempts) == (3, 0)
    assert not page.context["attempt_summary"]
    assert "not recorded" not in get_page_text(page)


def test_summary_and_timeline_count_the_same_postponements(db: None) -> None:
    job_id = new_job()
    claim_one()
    operations.revoke_lease(job_id, generation=1)
    postpone(16)
    history = load_job_history(job_id)
    assert "16 × no matching task" in str(history.attempt_summary[0])
    assert history.entries[-1].title.startswith("Postponed 16 times")


@pytest.mark.parametrize("state", ["failed", "cancelled"])
def test_job_that_is_postponed_again_after_a_retry_has_a_time_for_every_entry(db: None, state: str) -> None:
    job_id = new_job()
    postpone(3)
    if state == "failed":
        make_ready()
        consumer.fail(claim_one(), TypeError())
    else:
        operations.cancel(job_id)
    operations.retry(job_id)
    postpone(2)
    entries = load_job_history(job_id).entries
    assert [entry.title for entry in entries if entry.at is None] == []
    assert entries[2].title == "Postponed 3 times, generations 1 to 3"


@pytest.mark.django_db(transaction=True)
def test_summaries_omit_the_advice_for_one_job_and_suggest_retrying_all(superuser_client: Client) -> None:
    for _ in range(20):
        job_id = new_job()
        consumer.fail(claim_one(), TypeError(f"no plan\nDeploy it, and run jobs retry {job_id}."))
    other_id = new_job(task="shop.tasks.other")
    consumer.fail(claim_one(), ValueError())
    call_command("pgqueue", "status", stdout=(output := StringIO()))
    status = " ".join(output.getvalue().split())
    urls = ("", "job/", "failure/", "failure/groups/")
    for text in (status, *(superuser_client.get(f"/admin/django_pgqueue/{url}").text for url in urls)):
        assert "no plan" in text and "Deploy it" not in text
    assert "Deploy it" in superuser_client.get(f"{JOBS}{job_id}/change/").text

    command = "pgqueue jobs retry --state failed --task shop.tasks.nothing"
    command += " --exception builtins.TypeError --finished-within 1h"
    assert command in status
    call_command(*command.split(), stdout=StringIO())
    assert Job.objects.get(state="failed").pk == other_id


def test_changed_error_replaces_the_previous_one(superuser_client: Client) -> None:
    job_id = new_job()
    for reason in ["ImportError: it was renamed", ERROR] * 3:
        postpone(2, reason)
        page = superuser_client.get(f"{JOBS}{job_id}/change/")
        assert str(page.context["state_summary"][0]).startswith(reason)
        assert reason in get_listed_summary(superuser_client)
        assert [entry.detail for entry in page.context["timeline"][2:]] == [reason]


@pytest.mark.parametrize("how", ["failed", "snoozed", "retried"])
def test_error_is_no_longer_shown_after_postponement_has_ended(superuser_client: Client, how: str) -> None:
    job_id = new_job(max_attempts=5)
    postpone(2)
    make_ready()
    if how == "failed":
        consumer.fail(claim_one(), ValueError("it ran"), delay=timedelta(0))
    elif how == "snoozed":
        consumer.release(claim_one(), delay=timedelta(0))
    else:
        operations.cancel(job_id)
        operations.retry(job_id)
    assert ERROR not in get_listed_summary(superuser_client)
    assert ERROR not in get_history_summary(job_id, failures=False)[0]

    postpone(2)

    assert ERROR in get_listed_summary(superuser_client)
    assert "it ran" not in get_listed_summary(superuser_client)
    assert load_job_history(job_id).entries[-1].title.startswith("Postponed 2 times")


def test_error_needs_permission_to_view_events(make_staff_client: Callable[..., Client]) -> None:
    job_id = new_job()
    postpone(2)
    client = make_staff_client("view_job", "view_failure")
    assert ERROR not in get_listed_summary(client)
    assert ERROR not in unescape(client.get(f"{JOBS}{job_id}/change/").content.decode())
    assert ERROR in get_listed_summary(make_staff_client("view_job", "view_event"))


def test_list_does_not_scan_the_events_of_another_job(superuser_client: Client, make_job) -> None:
    jobs = [make_job("scheduled", generation=1) for _ in range(20)]
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO django_pgqueue_event (job_id, generation, kind, actor, note)"
            " SELECT %s, n, 'snoozed', '', '' FROM generate_series(1, 20000) AS n",
            [jobs[0].pk],
        )
        cursor.execute("ANALYZE django_pgqueue_event")
    queries = [sql for sql in capture_queries(superuser_client, JOBS) if "django_pgqueue_event" in sql]
    assert 0 < count_buffers(queries) < 1000
