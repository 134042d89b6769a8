"""The admin and `pgqueue jobs explain` show the log lines of failed attempts."""

import io
from collections.abc import Callable
from typing import Any

import pytest
from django.core.management import call_command
from django.test import Client
from django.urls import reverse

from django_pgqueue.models import Failure, Job
from tests.admin.helpers import capture_queries
from tests.admin.paths import JOBS

FAILURES = "admin:django_pgqueue_failure"


@pytest.fixture
def failure(make_job: Callable[..., Job]) -> Failure:
    """Return the second failure of a failed job."""
    job = make_job(state="failed", generation=2)
    Failure.objects.create(job=job, generation=1, kind="error", will_retry=True, log="first <b>line")
    return Failure.objects.create(job=job, generation=2, kind="error", log="second <b>line\n\x1b[2K")


def test_job_page_shows_lines_only_to_users_who_may_view_failures(
    failure: Failure, make_staff_client: Callable[..., Client]
) -> None:
    url = f"{JOBS}{failure.job_id}/change/"
    page = make_staff_client("view_job", "view_failure").get(url).content.decode()
    assert (page.count("first &lt;b&gt;line"), page.count("second &lt;b&gt;line")) == (1, 2)
    assert "&gt;line" not in make_staff_client("view_job").get(url).content.decode()


def test_failure_page_shows_lines(failure: Failure, make_staff_client: Callable[..., Client]) -> None:
    url = reverse(f"{FAILURES}_change", args=[failure.pk])
    assert "second &lt;b&gt;line" in make_staff_client("view_failure").get(url).content.decode()
    assert make_staff_client("view_job").get(url).status_code == 403


def test_failure_page_says_how_to_store_lines_only_if_that_is_off(
    failure: Failure, superuser_client: Client, settings: Any
) -> None:
    url = reverse(f"{FAILURES}_change", args=[failure.pk])
    Failure.objects.update(log="")
    assert "STORE_LOGS" not in superuser_client.get(url).text
    settings.TASKS = {"default": {"BACKEND": settings.TASKS["default"]["BACKEND"]}}
    assert "STORE_LOGS" in superuser_client.get(url).text


def test_lists_do_not_load_lines(failure: Failure, superuser_client: Client) -> None:
    for url in (JOBS, reverse(f"{FAILURES}_changelist"), reverse(f"{FAILURES}_groups")):
        assert [query for query in capture_queries(superuser_client, url) if '."log"' in query] == []


def test_explain_prints_lines_with_the_tracebacks(failure: Failure) -> None:
    def explain(*flags: str) -> str:
        call_command(
            "pgqueue", "jobs", "explain", str(failure.job_id), *flags, stdout=(output := io.StringIO())
        )
        return output.getvalue()

    assert "<b>line" not in explain()
    assert "    Log (times in UTC):\n      second <b>line\n      \\x1b[2K\n" in explain("-v2")


def test_each_log_heading_names_the_time_zone(failure: Failure, superuser_client: Client) -> None:
    counts = {f"{JOBS}{failure.job_id}/change/": 3, reverse(f"{FAILURES}_change", args=[failure.pk]): 1}
    for url, count in counts.items():
        assert superuser_client.get(url).text.count("(times in UTC)") == count
    assert "Log of that attempt" in superuser_client.get(f"{JOBS}{failure.job_id}/change/").text
