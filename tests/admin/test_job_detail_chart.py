"""Tests for the chart of attempts on the job detail page."""

import re
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.test import Client
from django.utils import timezone

from django_pgqueue.models import Event, Failure, Job, Rejection
from testproject import consumer
from tests.admin.helpers import get_page_text
from tests.admin.paths import JOBS
from tests.support.jobs import claim_one, expire_and_reclaim, new_job


@pytest.mark.django_db(transaction=True)
def test_chart_of_reclaimed_job_shows_the_attempt_that_lost_its_lease(superuser_client: Client) -> None:
    job_id = new_job()
    late = claim_one("<box>")
    newer = expire_and_reclaim(late)
    consumer.complete(late)
    consumer.complete(newer)
    page = superuser_client.get(f"{JOBS}{job_id}/change/")
    html = page.content.decode()
    assert "Ran twice: the lease of generation 1 expired at" in get_page_text(page)
    assert "its completion by &lt;box&gt; was rejected" in get_page_text(page)
    assert (
        html.index("Ran twice") < html.index("<figure") < html.index("pgqueue-timeline") < html.index("<dl>")
    )
    span_styles = re.findall(r"pgqueue-span-(\w+)", html)
    assert span_styles == ["waiting", "waiting", "lost", "overrun", "done"]
    assert html.count('class="pgqueue-mark"') == 2  # One in the chart and one next to its label.


def test_chart_has_no_inline_styles_or_scripts(
    superuser_client: Client, make_job: Callable[..., Job]
) -> None:
    html = superuser_client.get(f"{JOBS}{make_job('running').pk}/change/").content.decode()
    (chart,) = re.findall(r"<figure.*?</figure>", html, re.DOTALL)
    assert "style=" not in chart
    assert "<script" not in chart
    assert "aria-labelledby" in chart


def test_very_short_attempt_is_drawn_with_a_minimum_width(
    superuser_client: Client, make_job: Callable[..., Job]
) -> None:
    now = timezone.now()
    fields: dict[str, Any] = {"enqueued_at": now - timedelta(days=7), "generation": 1, "worker_ids": ["A"]}
    job = make_job("done", **fields, last_attempted_at=now - timedelta(seconds=1), finished_at=now)
    page = superuser_client.get(f"{JOBS}{job.pk}/change/")
    ((x, width),) = re.findall(
        r'pgqueue-span-done" x="([\d.]+)%" y="\d+" width="([\d.]+)%"', page.content.decode()
    )
    assert (float(x), float(width)) == (96, 4)
    assert "Not to scale" in get_page_text(page)
    Job.objects.update(enqueued_at=now - timedelta(seconds=2))
    assert "Not to scale" not in get_page_text(superuser_client.get(f"{JOBS}{job.pk}/change/"))


def test_view_job_permission_alone_does_not_reveal_error_details(
    make_staff_client: Callable[..., Client], make_job: Callable[..., Job]
) -> None:
    job = make_job("failed", generation=1, worker_ids=["A"])
    Failure.objects.create(job=job, generation=1, kind="error", message="secret-1", traceback="secret-2")
    Rejection.objects.create(
        job_id=job.pk, generation=1, action="renew", verdict="not_running", worker="secret-3"
    )
    url = f"{JOBS}{job.pk}/change/"
    assert "secret" not in make_staff_client("view_job").get(url).content.decode()
    html = make_staff_client("view_job", "view_failure", "view_rejection").get(url).content.decode()
    assert all(f"secret-{number}" in html for number in (1, 2, 3))


@pytest.mark.parametrize("kind", ["released", "snoozed", "conflict", "unknown_task", "expired"])
def test_chart_names_the_event_that_ended_the_attempt(
    superuser_client: Client, make_job: Callable[..., Job], kind: str
) -> None:
    job = make_job("scheduled", generation=1, worker_ids=["A"])
    Event.objects.create(job_id=job.pk, generation=1, kind=kind, actor="A")
    label = "no matching task" if kind == "unknown_task" else kind
    assert f"Generation 1: {label}" in get_page_text(superuser_client.get(f"{JOBS}{job.pk}/change/"))


@pytest.mark.parametrize("state", ["scheduled", "cancelled"])
def test_hidden_failure_is_not_called_unrecorded(
    make_staff_client: Callable[..., Client], make_job: Callable[..., Job], state: str
) -> None:
    job = make_job(state, generation=2, worker_ids=["A", "A"], last_attempted_at=timezone.now())
    for generation in (1, 2):
        Failure.objects.create(job=job, generation=generation, kind="error", claimed_at=job.enqueued_at)
    text = get_page_text(make_staff_client("view_job").get(f"{JOBS}{job.pk}/change/"))
    assert text.count(": no permission to view") == 2 and "not recorded" not in text
