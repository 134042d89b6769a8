"""The job list's sorting, filters and links lead to the jobs that they name."""

import html
import re
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.db.models.functions import Now
from django.http import QueryDict
from django.test import Client

from django_pgqueue.admin.jobs.job_list import build_oldest_waiting_url
from django_pgqueue.models import Job, Rejection
from tests.admin.factories import CONNECTION_ERROR, create_failure
from tests.admin.helpers import Staff
from tests.admin.paths import FAILURES, GROUPS, JOBS

MakeJob = Callable[..., Job]
HOUR = timedelta(hours=1)
TASK = "shop.tasks.send_receipt"


def get_rows(client: Client, url: str) -> list[Any]:
    return list(client.get(url).context["cl"].result_list)


def find_link(response: Any, text: str) -> str:
    (url,) = re.findall(rf'<a [^>]*href="([^"]*)"[^>]*>{text}</a>', response.text)
    return html.unescape(url)


def waiting_for(hours: int) -> dict[str, Any]:
    return {"enqueued_at": Now() - 9 * HOUR, "run_after": Now() - hours * HOUR}


def test_oldest_waiting_url_lists_only_the_measured_jobs_oldest_first(
    superuser_client: Client, make_staff_client: Staff, make_job: MakeJob
) -> None:
    middle, oldest = make_job(**waiting_for(2)), make_job("scheduled", **waiting_for(3))
    backdated, recent = make_job(run_after=Now() - 8 * HOUR), make_job(**waiting_for(1))
    blocked = [make_job("blocked", limit_key="k", **waiting_for(hours)) for hours in (5, 4)]
    for state in ("scheduled", "running", "done"):
        make_job(state)
    make_job(queue="other", **waiting_for(7))
    for client in (superuser_client, make_staff_client("view_job")):  # Only one has a column of checkboxes.
        assert get_rows(client, build_oldest_waiting_url("default")) == [oldest, middle, recent, backdated]
        assert get_rows(client, f"{JOBS}?queue=default&state=blocked&o=age") == blocked


def test_cancelling_due_jobs_spares_a_job_that_has_started(
    superuser_client: Client, make_job: MakeJob
) -> None:
    make_job()
    changelist = superuser_client.get(f"{JOBS}?state=due").context["cl"]
    assert changelist.state == "ready"
    assert [tab.label for tab in changelist.get_state_tabs() if tab.is_selected] == ["due"]


@pytest.mark.parametrize("column", ["Age", "Duration"])
def test_empty_values_are_sorted_last_in_both_directions(
    column: str, superuser_client: Client, make_job: MakeJob
) -> None:
    first = make_job("done", last_attempted_at=Now() - 5 * HOUR, finished_at=Now() - 2 * HOUR)
    empty = make_job("done", finished_at=None)
    second = make_job("running", last_attempted_at=Now() - HOUR)
    url = JOBS + find_link(superuser_client.get(JOBS), column)
    assert get_rows(superuser_client, url) == [first, second, empty]
    assert get_rows(superuser_client, JOBS + find_link(superuser_client.get(url), column)) == [
        second,
        first,
        empty,
    ]


@pytest.mark.parametrize("term", ["%23{}", "{}"])
def test_job_that_a_tab_hides_is_announced(term: str, superuser_client: Client, make_job: MakeJob) -> None:
    job = make_job("done")
    response = superuser_client.get(f"{JOBS}?state=failed&queue=default&q={term.format(job.pk)}")
    assert get_rows(superuser_client, JOBS + find_link(response, "Search all jobs")) == [job]
    for query in (f"state=done&q={term.format(job.pk)}", f"state=failed&q={term.format(job.pk + 1)}"):
        assert "Search all jobs" not in superuser_client.get(f"{JOBS}?{query}").text


def test_count_of_rejected_completions_leads_to_its_period(superuser_client: Client) -> None:
    recent, _old = (
        Rejection.objects.create(
            job_id=1, generation=1, action="complete", verdict="superseded", created_at=Now() - age
        )
        for age in (HOUR, 25 * HOUR)
    )
    url = find_link(superuser_client.get(JOBS), "1 rejected completion in the last 24 hours")
    assert get_rows(superuser_client, url) == [recent]


def test_task_filter_accepts_the_short_name(superuser_client: Client, make_job: MakeJob) -> None:
    job, nested = make_job(), make_job(task=f"other.{TASK}")
    make_job(task="shop.tasks.resend_receipt")
    failure = create_failure(job)
    assert get_rows(superuser_client, f"{JOBS}?task=send_receipt") == [nested, job]
    assert get_rows(superuser_client, f"{JOBS}?task={TASK}") == [job]
    assert get_rows(superuser_client, f"{FAILURES}?task=send_receipt") == [failure]


def test_exception_filter_matches_the_latest_failure_and_needs_permission(
    superuser_client: Client, make_staff_client: Staff, make_job: MakeJob
) -> None:
    job, other = make_job("failed"), make_job("failed")
    create_failure(job)
    create_failure(other)
    create_failure(other, "builtins.KeyError")
    url = f"{JOBS}?exception_class={CONNECTION_ERROR}&state=failed"
    assert html.escape(url.removeprefix(JOBS)) in superuser_client.get(f"{JOBS}?state=failed").text
    assert get_rows(superuser_client, url) == [job]
    viewer = make_staff_client("view_job")
    assert get_rows(viewer, url) == []
    assert not re.search("KeyError|Group by cause", viewer.get(f"{JOBS}?state=failed").text)


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        (f"{JOBS}?state=failed", "over=all"),
        (
            f"{JOBS}?state=failed&age=24h&queue=default&task=send_receipt&exception_class={CONNECTION_ERROR}",
            f"over=24h&queue=default&task=send_receipt&exception_class={CONNECTION_ERROR}",
        ),
        (f"{FAILURES}?over=24h&kind=error&task={TASK}", f"over=24h&kind=error&task={TASK}"),
    ],
)
def test_group_link_keeps_the_filters(
    url: str, expected: str, superuser_client: Client, make_job: MakeJob
) -> None:
    create_failure(make_job("failed", finished_at=Now() - HOUR))
    link = find_link(superuser_client.get(url), "Group by cause")
    path, _mark, query = link.partition("?")
    assert (path, QueryDict(query)) == (GROUPS, QueryDict(expected))
    assert [row.failed for row in superuser_client.get(link).context["rows"]] == [1]


@pytest.mark.parametrize("query", ["age=over-1h", "worker=a", "q=x"])
def test_group_link_is_not_offered_beside_a_filter_that_it_would_drop(
    query: str, superuser_client: Client
) -> None:
    assert "Group by cause" not in superuser_client.get(f"{JOBS}?state=failed&{query}").text


def test_oldest_wait_card_leads_to_the_oldest_job(superuser_client: Client, make_job: MakeJob) -> None:
    jobs = [make_job(**waiting_for(hours)) for hours in (2, 1)]
    make_job("done")
    cards = superuser_client.get("/admin/django_pgqueue/").context["dashboard"]["figures"]
    (url,) = (card.url for card in cards if card.label == "Oldest wait")
    assert get_rows(superuser_client, url) == jobs
