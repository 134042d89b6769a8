"""The admin and the commands do not present a cancellation as a failure."""

from collections.abc import Callable

import pytest
from django.core.management import call_command
from django.test import Client

from django_pgqueue import JobContext, operations, task
from django_pgqueue.admin import failure_groups
from django_pgqueue.models import Job
from django_pgqueue.monitoring.failures import MAX_FAILURE_GROUPS
from django_pgqueue.testing import run_jobs
from tests.admin.factories import create_failure
from tests.admin.helpers import get_page_html, get_page_text
from tests.admin.paths import FAILURES, GROUPS, JOBS
from tests.support.history import get_history_summary

DASHBOARD = "/admin/django_pgqueue/"
RED_CLASSES = ("pgqueue-last-error", "pgqueue-event-failed", "pgqueue-job-error", "badge pgqueue-failed")


@task(takes_context=True)
def export(context: JobContext, *, has_broken_cleanup: bool = False) -> None:
    operations.cancel(context.job_id)
    try:
        context.check()
    finally:
        if has_broken_cleanup:
            raise LookupError("no such file")


def find_red_classes(client: Client, job_id: object) -> list[str]:
    html = "".join(get_page_html(client.get(url)) for url in (f"{JOBS}{job_id}/change/", JOBS, FAILURES))
    return [name for name in RED_CLASSES if name in html]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("kind", ["cancelled", "prerequisite"])
def test_cancellations_are_in_no_summary_of_failures(
    superuser_client: Client, make_job: Callable[..., Job], capsys: pytest.CaptureFixture[str], kind: str
) -> None:
    create_failure(make_job("failed"), "RealError")
    for number in range(MAX_FAILURE_GROUPS):
        create_failure(make_job("cancelled"), f"Stopped{number}", kind=kind)
    call_command("pgqueue", "status")
    for text in (capsys.readouterr().out, get_page_text(superuser_client.get(DASHBOARD))):
        assert "RealError" in text and "Stopped" not in text


@pytest.mark.parametrize("kind", ["cancelled", "prerequisite"])
def test_groups_add_up_to_their_list_and_end_with_the_cancellations(
    superuser_client: Client, make_job: Callable[..., Job], kind: str
) -> None:
    create_failure(make_job("failed"), "RealError")
    for _ in range(2):
        create_failure(make_job("cancelled"), "Stopped", kind=kind)
    page = superuser_client.get(GROUPS)
    rows = [(row.group.cause, row.group.count, row.retryable) for row in page.context["rows"]]
    assert rows == [("RealError", 1, 1), ("Stopped", 2, 0)]
    assert "Stopped cancelled" in get_page_text(page)
    assert superuser_client.get(page.context["list_url"]).context["cl"].result_count == 3


def test_cancellations_count_towards_the_limit_of_the_scan(
    superuser_client: Client, make_job: Callable[..., Job], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failure_groups, "MAX_GROUPED_FAILURES", 2)
    create_failure(make_job("failed"), "RealError")
    for _ in range(2):
        create_failure(make_job("cancelled"), kind="cancelled")
    page = superuser_client.get(GROUPS)
    assert [row.group.kind for row in page.context["rows"]] == ["cancelled"]
    assert "No failures in this period" not in get_page_text(page)
    assert "RealError" in get_page_text(superuser_client.get(page.context["older_url"]))


def test_cancelled_job_shows_where_its_task_was(superuser_client: Client) -> None:
    job_id = export.enqueue().id
    run_jobs()
    text = get_page_text(superuser_client.get(f"{JOBS}{job_id}/change/"))
    assert f"Generation 1 was cancelled Interrupted in {__file__}, line" in text and "context.check()" in text
    assert [word for word in ("Last error", "failed", "unknown user", "context.py") if word in text] == []
    assert find_red_classes(superuser_client, job_id) == []


def test_job_that_was_cancelled_with_its_prerequisite_is_not_red(
    superuser_client: Client, make_job: Callable[..., Job]
) -> None:
    failure = create_failure(make_job("cancelled"), "", kind="prerequisite")
    assert find_red_classes(superuser_client, failure.job_id) == []


def test_error_in_cleanup_stays_on_job_page_and_in_failure_list(superuser_client: Client) -> None:
    job_id = export.enqueue(has_broken_cleanup=True).id
    run_jobs()
    for url in (f"{JOBS}{job_id}/change/", FAILURES):
        text = get_page_text(superuser_client.get(url))
        assert "LookupError: no such file" in text and "context.py" not in text


def test_retried_job_does_not_call_its_cancelled_attempt_failed(db: None) -> None:
    result = export.enqueue()
    run_jobs()
    operations.retry(result)
    run_jobs()
    assert "generation 1 was cancelled" in " ".join(get_history_summary(int(result.id)))


@pytest.mark.django_db(transaction=True)
def test_summaries_do_not_deny_failures_beyond_a_scan_of_only_cancellations(
    superuser_client: Client,
    make_job: Callable[..., Job],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr("django_pgqueue.monitoring.overview.MAX_SCANNED_ROWS", 2)
    monkeypatch.setattr("django_pgqueue.monitoring.overview.MAX_GROUPED_FAILURES", 1)
    create_failure(make_job("failed"))
    create_failure(make_job("cancelled"), kind="cancelled")
    call_command("pgqueue", "status")
    assert "FAILURES IN THE LAST HOUR  0 or more" in capsys.readouterr().out
    assert "Only the newest failures" in superuser_client.get("/admin/django_pgqueue/").text


def test_interrupted_query_is_located_in_the_task_instead_of_the_compiled_driver(
    superuser_client: Client, make_job: Callable[..., Job]
) -> None:
    job = make_job("cancelled")
    frames = '  File "/app/tasks.py", line 9\n  File "psycopg_binary/_psycopg/waiting.pyx", line 397\n'
    create_failure(job, "django_pgqueue.exceptions.JobCancelled", kind="cancelled", traceback=frames)
    text = get_page_text(superuser_client.get(f"{JOBS}{job.pk}/change/"))
    assert "Interrupted in /app/tasks.py, line 9" in text
