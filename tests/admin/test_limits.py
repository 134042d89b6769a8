"""The pages of limits, and what a blocked job's page says that it waits for."""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.admin.utils import quote
from django.test import Client
from django.utils import timezone

from django_pgqueue import Rate, operations
from django_pgqueue.models import Job, LimitState
from tests.admin.reading import inputs_of, queries_of, text_of

LIMITS = "/admin/django_pgqueue/limitstate/"
JOBS = "/admin/django_pgqueue/job/"
KEY = "shop.tasks.send:tenant/42 <b>"
PAGE = f"{LIMITS}{quote(KEY)}/change/"
MakeJob = Callable[..., Job]
NUMBERS = ("concurrency_override", "rate_override", "burst_override")


@pytest.fixture
def blocked(make_job: MakeJob) -> Job:
    """Return one of three blocked jobs, behind two in hand."""
    LimitState.objects.create(key=KEY, concurrency=2, rate=100 / 60, burst=5)
    for state in ("running", "ready", "blocked", "blocked"):
        make_job(state, limit_key=KEY, finished_at=None)
    return make_job("blocked", limit_key=KEY, finished_at=None)


def told(client: Client, job: Job) -> str:
    return text_of(client.get(f"{JOBS}{job.pk}/change/"))


def test_the_list_says_what_holds_and_how_many_jobs_are_in_hand_and_blocked(
    boss: Client, blocked: Job
) -> None:
    operations.set_limit(KEY, concurrency=3, by="anna")
    page = text_of(boss.get(LIMITS))
    shown = "shop.tasks.send:tenant/42 &lt;b&gt; 2 3 concurrency 3, 100/m, burst 5 concurrency 2, 100/m, burst 5 anna"
    assert re.search(re.escape(shown) + r" [\d.]+ m?s ago", page)
    assert KEY not in boss.get(PAGE).content.decode()
    assert "0 limits" in text_of(boss.get(f"{LIMITS}?q=tenant-43"))
    assert "1 limit" in text_of(boss.get(f"{LIMITS}?numbers=set&q=tenant/42"))


def test_the_list_has_the_same_queries_for_any_number_of_limits(boss: Client, blocked: Job) -> None:
    one = queries_of(boss, LIMITS)
    LimitState.objects.bulk_create([LimitState(key=f"k{number}", concurrency=1) for number in range(30)])
    assert len(queries_of(boss, LIMITS)) == len(one)


def test_a_blocked_jobs_page_says_what_it_waits_for(boss: Client, blocked: Job) -> None:
    page = boss.get(f"{JOBS}{blocked.pk}/change/")
    assert "blocked: 2 of 2 jobs allowed by limit shop.tasks.send:tenant/42 &lt;b&gt; are active" in text_of(
        page
    )
    assert f'href="{PAGE.replace(" ", "%20")}"' in page.content.decode()
    assert boss.get(PAGE).status_code == 200
    LimitState.objects.update(concurrency=9, rate=0.001, tokens=0, refilled_at=timezone.now())
    assert "blocked: rate limit shop.tasks.send:tenant/42 &lt;b&gt; allows the next job in 16 min" in told(
        boss, blocked
    )
    LimitState.objects.update(rate=None)
    assert "has free capacity and unblocks jobs in priority order" in told(boss, blocked)
    LimitState.objects.all().delete()
    assert "blocked: no worker has processed limit shop.tasks.send:tenant/42 &lt;b&gt; yet" in told(
        boss, blocked
    )
    assert "blocked:" not in told(boss, Job.objects.filter(state="ready")[0])


def test_the_jobs_of_a_limit_are_a_link_away(boss: Client, blocked: Job, make_job: MakeJob) -> None:
    make_job("blocked", limit_key="other", finished_at=None)
    (address,) = {
        part.split('"')[0] for part in boss.get(PAGE).content.decode().split('href="') if "limit_key=" in part
    }
    listed = boss.get(address.replace("&amp;", "&")).context["cl"].result_list
    assert {(job.state, job.limit_key) for job in listed} == {("blocked", KEY)}
    assert len(listed) == 3


def test_only_an_operators_numbers_are_written_in_the_name_of_who_did_it(staff: Any, blocked: Job) -> None:
    client = staff("view_limitstate", "change_limitstate")
    before = LimitState.objects.values("concurrency", "rate", "burst", "tokens").get()
    sent = {
        "concurrency_override": "7",
        "rate_override": "",
        "burst_override": "",
        "concurrency": "99",
        "tokens": "99",
    }
    assert client.post(PAGE, sent).status_code == 302
    limit = LimitState.objects.get()
    assert [getattr(limit, name) for name in NUMBERS] == [7, None, None]
    assert LimitState.objects.values("concurrency", "rate", "burst", "tokens").get() == before
    assert limit.set_by.startswith("staff-")
    assert limit.set_at is not None
    assert LogEntry.objects.get().object_id == KEY
    client.post(PAGE, dict.fromkeys(NUMBERS, ""))
    assert LimitState.objects.get().concurrency_override is None


@pytest.mark.parametrize(
    "wrong",
    [
        {"concurrency_override": "-1"},
        {"rate_override": "0"},
        {"rate_override": "nan"},
        {"rate_override": "1e308"},  # times seconds it is more than PostgreSQL's numbers can hold
        {"burst_override": "0"},
        {"burst_override": "1e308"},
    ],
)
def test_a_number_that_can_be_no_limit_is_refused_by_the_form(
    boss: Client, blocked: Job, wrong: dict[str, str]
) -> None:
    response = boss.post(PAGE, dict.fromkeys(NUMBERS, "") | wrong)
    assert response.status_code == 200
    assert list(response.context["adminform"].form.errors) == list(wrong)


def test_what_somebody_else_has_set_since_the_page_was_opened_stays(boss: Client, blocked: Job) -> None:
    operations.set_limit(KEY, concurrency=3)
    shown = inputs_of(boss.get(PAGE))
    operations.set_limit(KEY, concurrency=0, by="anna")
    assert boss.post(PAGE, {**shown, "burst_override": "4"}).status_code == 302
    assert list(LimitState.objects.values_list(*NUMBERS)) == [(0, None, 4)]


def test_who_may_only_look_changes_nothing(staff: Any, blocked: Job) -> None:
    client = staff("view_limitstate")
    assert "concurrency 2" in text_of(client.get(PAGE))
    assert client.post(PAGE, {"concurrency_override": "7"}).status_code == 403
    assert client.get(f"{LIMITS}add/").status_code == 403
    assert client.post(f"{LIMITS}{quote(KEY)}/delete/", {"post": "yes"}).status_code == 403
    assert staff("view_job").get(LIMITS).status_code == 403


def test_many_jobs_are_counted_up_to_a_bound(boss: Client, blocked: Job) -> None:
    Job.objects.bulk_create([Job(task="t", state="blocked", limit_key=KEY) for _ in range(1000)])
    assert "over 1000" in text_of(boss.get(LIMITS))
    operations.set_limit(KEY, rate=Rate(1, per=timedelta(days=1)))
    assert "1/d" in text_of(boss.get(LIMITS))
