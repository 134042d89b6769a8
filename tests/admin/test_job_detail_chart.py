"""A job's life as a picture on its page."""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.test import Client
from django.utils import timezone

from django_pgqueue import consumer
from django_pgqueue.models import Failure, Job, Rejection
from tests.admin.reading import text_of
from tests.support.tools import claim_one, new_job, reclaimed

JOBS = "/admin/django_pgqueue/job/"


@pytest.mark.django_db(transaction=True)
def test_a_job_that_ran_twice_says_so_first_and_draws_its_late_worker(boss: Client) -> None:
    job_id = new_job()
    late = claim_one("<box>")
    newer = reclaimed(late)
    consumer.complete(late)
    consumer.complete(newer)
    page = boss.get(f"{JOBS}{job_id}/change/")
    html = page.content.decode()
    assert "Ran twice: the lease of generation 1 expired at" in text_of(page)
    assert "its completion by &lt;box&gt; was rejected" in text_of(page)
    assert (
        html.index("Ran twice")
        < html.index("<figure")
        < html.index("pgqueue-timeline")
        < html.index("<fieldset")
    )
    tones = re.findall(r"pgqueue-span-(\w+)", html)
    assert tones == ["waiting", "waiting", "lost", "overrun", "done"]
    assert html.count('class="pgqueue-mark"') == 2  # one in the picture, one beside its words


def test_the_picture_needs_nothing_that_a_strict_policy_forbids(
    boss: Client, make_job: Callable[..., Job]
) -> None:
    html = boss.get(f"{JOBS}{make_job('running').pk}/change/").content.decode()
    (picture,) = re.findall(r"<figure.*?</figure>", html, re.DOTALL)
    assert "style=" not in picture
    assert "<script" not in picture
    assert "aria-labelledby" in picture


def test_a_second_beside_a_week_is_drawn_and_the_picture_says_that_it_is_not_to_scale(
    boss: Client, make_job: Callable[..., Job]
) -> None:
    now = timezone.now()
    given: dict[str, Any] = {"enqueued_at": now - timedelta(days=7), "generation": 1, "worker_ids": ["A"]}
    job = make_job("done", **given, last_attempted_at=now - timedelta(seconds=1), finished_at=now)
    page = boss.get(f"{JOBS}{job.pk}/change/")
    ((x, width),) = re.findall(
        r'pgqueue-span-done" x="([\d.]+)%" y="\d+" width="([\d.]+)%"', page.content.decode()
    )
    assert (float(x), float(width)) == (96, 4)
    assert "Not to scale" in text_of(page)
    Job.objects.update(enqueued_at=now - timedelta(seconds=2))
    assert "Not to scale" not in text_of(boss.get(f"{JOBS}{job.pk}/change/"))


def test_view_job_alone_shows_no_failures_and_no_rejections(
    staff: Callable[..., Client], make_job: Callable[..., Job]
) -> None:
    job = make_job("failed", generation=1, worker_ids=["A"])
    Failure.objects.create(job=job, generation=1, kind="error", message="secret-1", traceback="secret-2")
    Rejection.objects.create(
        job_id=job.pk, generation=1, action="renew", verdict="not_running", worker="secret-3"
    )
    address = f"{JOBS}{job.pk}/change/"
    assert "secret" not in staff("view_job").get(address).content.decode()
    seen = staff("view_job", "view_failure", "view_rejection").get(address).content.decode()
    assert all(f"secret-{number}" in seen for number in (1, 2, 3))
