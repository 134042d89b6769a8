"""Tests for the limit admin and for the blocking reason on the job detail page."""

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
from tests.admin.helpers import capture_queries, get_form_data, get_page_text
from tests.admin.paths import JOBS

LIMITS = "/admin/django_pgqueue/limitstate/"
KEY = "shop.tasks.send:tenant/42 <b>"
PAGE = f"{LIMITS}{quote(KEY)}/change/"
MakeJob = Callable[..., Job]
OVERRIDE_FIELDS = ("concurrency_override", "rate_override", "burst_override")


@pytest.fixture
def blocked_job(make_job: MakeJob) -> Job:
    """Create a limit with two active and three blocked jobs, and return the last blocked job."""
    LimitState.objects.create(key=KEY, concurrency=2, rate=100 / 60, burst=5)
    for state in ("running", "ready", "blocked", "blocked"):
        make_job(state, limit_key=KEY, finished_at=None)
    return make_job("blocked", limit_key=KEY, finished_at=None)


def get_job_page_text(client: Client, job: Job) -> str:
    return get_page_text(client.get(f"{JOBS}{job.pk}/change/"))


def test_list_shows_effective_limit_and_job_counts(superuser_client: Client, blocked_job: Job) -> None:
    operations.set_limit(KEY, concurrency=3, by="anna")
    LimitState.objects.update(tokens=5)
    page = get_page_text(superuser_client.get(LIMITS))
    rules = "concurrency 3, 100/m, burst 5 concurrency 2, 100/m, burst 5"
    shown = f"shop.tasks.send:tenant/42 &lt;b&gt; busy 2 3 {rules} anna"
    assert re.search(re.escape(shown) + r" [\d.]+ m?s ago", page)
    assert KEY not in superuser_client.get(PAGE).content.decode()
    assert "0 limits" in get_page_text(superuser_client.get(f"{LIMITS}?q=tenant-43"))
    assert "1 limit" in get_page_text(superuser_client.get(f"{LIMITS}?numbers=set&q=tenant/42"))


def test_query_count_does_not_grow_with_number_of_limits(superuser_client: Client, blocked_job: Job) -> None:
    one = capture_queries(superuser_client, LIMITS)
    LimitState.objects.bulk_create([LimitState(key=f"k{number}", concurrency=1) for number in range(30)])
    assert len(capture_queries(superuser_client, LIMITS)) == len(one)


@pytest.mark.slow
def test_blocked_job_page_shows_blocking_reason(superuser_client: Client, blocked_job: Job) -> None:
    page = superuser_client.get(f"{JOBS}{blocked_job.pk}/change/")
    assert (
        "blocked: the concurrency limit shop.tasks.send:tenant/42 &lt;b&gt; is reached (2 of 2 jobs active)"
        in get_page_text(page)
    )
    assert f'href="{PAGE.replace(" ", "%20")}"' in page.content.decode()
    blockers = Job.objects.filter(state__in=["ready", "running"])
    assert [f'href="{JOBS}{job.pk}/change/"' in page.content.decode() for job in blockers] == [True, True]
    assert superuser_client.get(PAGE).status_code == 200
    LimitState.objects.update(concurrency=9, rate=0.001, tokens=0, refilled_at=timezone.now())
    assert (
        "blocked: rate limit shop.tasks.send:tenant/42 &lt;b&gt; allows the next job in 16 min"
        in get_job_page_text(superuser_client, blocked_job)
    )
    LimitState.objects.update(rate=None)
    assert "waiting for a worker to unblock jobs in priority order" in get_job_page_text(
        superuser_client, blocked_job
    )
    LimitState.objects.all().delete()
    assert (
        "blocked: waiting for a worker to check the limit shop.tasks.send:tenant/42 &lt;b&gt;"
        in get_job_page_text(superuser_client, blocked_job)
    )
    assert "blocked:" not in get_job_page_text(superuser_client, Job.objects.filter(state="ready")[0])


def test_limit_page_links_to_blocked_jobs(
    superuser_client: Client, blocked_job: Job, make_job: MakeJob
) -> None:
    make_job("blocked", limit_key="other", finished_at=None)
    (url,) = {
        part.split('"')[0]
        for part in superuser_client.get(PAGE).content.decode().split('href="')
        if "blocked_by=" in part and "state=blocked" in part
    }
    listed = superuser_client.get(url.replace("&amp;", "&")).context["cl"].result_list
    assert {(job.state, job.limit_key) for job in listed} == {("blocked", KEY)}
    assert len(listed) == 3


def test_limit_form_saves_only_the_override_fields(make_staff_client: Any, blocked_job: Job) -> None:
    client = make_staff_client("view_limitstate", "change_limitstate")
    before = LimitState.objects.values("concurrency", "rate", "burst", "tokens").get()
    form_data = {
        "concurrency_override": "7",
        "rate_override": "",
        "burst_override": "",
        "concurrency": "99",
        "tokens": "99",
    }
    assert client.post(PAGE, form_data).status_code == 302
    limit = LimitState.objects.get()
    assert [getattr(limit, name) for name in OVERRIDE_FIELDS] == [7, None, None]
    assert LimitState.objects.values("concurrency", "rate", "burst", "tokens").get() == before
    assert limit.set_by.startswith("staff-")
    assert limit.set_at is not None
    assert LogEntry.objects.get().object_id == KEY
    client.post(PAGE, dict.fromkeys(OVERRIDE_FIELDS, ""))
    assert LimitState.objects.get().concurrency_override is None


@pytest.mark.slow
@pytest.mark.parametrize(
    "wrong",
    [
        {"concurrency_override": "-1"},
        {"rate_override": "0"},
        {"rate_override": "nan"},
        {"rate_override": "1e308"},  # Overflows in PostgreSQL when multiplied by elapsed seconds.
        {"burst_override": "0"},
        {"burst_override": "1e308"},
    ],
)
def test_form_rejects_invalid_limit_overrides(
    superuser_client: Client, blocked_job: Job, wrong: dict[str, str]
) -> None:
    response = superuser_client.post(PAGE, dict.fromkeys(OVERRIDE_FIELDS, "") | wrong)
    assert response.status_code == 200
    assert list(response.context["adminform"].form.errors) == list(wrong)


def test_saving_form_does_not_overwrite_concurrent_change_to_limit(
    superuser_client: Client, blocked_job: Job
) -> None:
    operations.set_limit(KEY, concurrency=3)
    shown = get_form_data(superuser_client.get(PAGE))
    operations.set_limit(KEY, concurrency=0, by="anna")
    assert superuser_client.post(PAGE, {**shown, "burst_override": "4"}).status_code == 302
    assert list(LimitState.objects.values_list(*OVERRIDE_FIELDS)) == [(0, None, 4)]


def test_view_only_user_cannot_change_limits(make_staff_client: Any, blocked_job: Job) -> None:
    client = make_staff_client("view_limitstate")
    assert "concurrency 2" in get_page_text(client.get(PAGE))
    assert client.post(PAGE, {"concurrency_override": "7"}).status_code == 403
    assert client.get(f"{LIMITS}add/").status_code == 403
    assert client.post(f"{LIMITS}{quote(KEY)}/delete/", {"post": "yes"}).status_code == 403
    assert make_staff_client("view_job").get(LIMITS).status_code == 403


@pytest.mark.slow
def test_job_counts_shown_for_a_limit_are_exact(superuser_client: Client, blocked_job: Job) -> None:
    Job.objects.bulk_create([Job(task="t", state="blocked", limit_key=KEY) for _ in range(1000)])
    assert " 2 1,003 " in get_page_text(superuser_client.get(LIMITS))
    operations.set_limit(KEY, rate=Rate(1, per=timedelta(days=1)))
    assert "1/d" in get_page_text(superuser_client.get(LIMITS))


def save_overrides(client: Client, **changes: str) -> str:
    """Edit the form as a browser would, and return the limit that applies afterwards."""
    assert client.post(PAGE, {**get_form_data(client.get(PAGE)), **changes}).status_code == 302
    return operations.limit_status([KEY])[0].rule.removeprefix("concurrency 2, ")


@pytest.mark.parametrize(
    ("rate", "burst", "effective_burst"), [("1000", "", 50), ("0.000001", "", 5), ("1000", "3", 3)]
)
def test_blank_burst_is_the_declared_one_unless_the_rate_needs_more(
    superuser_client: Client, blocked_job: Job, rate: str, burst: str, effective_burst: int
) -> None:
    save_overrides(superuser_client, rate_override=rate, burst_override=burst)
    assert operations.limit_status([KEY])[0].burst == effective_burst


@pytest.mark.parametrize("is_from_python", [False, True])
@pytest.mark.parametrize(("rate", "rule"), [("6/m", "6/m, burst 5"), ("", "100/m, burst 5")])
def test_burst_of_a_fast_rate_ends_with_that_rate(
    superuser_client: Client, blocked_job: Job, is_from_python: bool, rate: str, rule: str
) -> None:
    if is_from_python:
        operations.set_limit(KEY, rate=Rate(500))
    else:
        assert save_overrides(superuser_client, rate_override="500") == "500/s, burst 25"
    assert save_overrides(superuser_client, rate_override=rate) == rule


def test_slower_rate_keeps_a_typed_burst_but_not_the_declared_default(superuser_client: Client) -> None:
    LimitState.objects.create(key=KEY, rate=500, burst=25)
    assert save_overrides(superuser_client, rate_override="6/m") == "6/m"
    save_overrides(superuser_client, burst_override="7")
    assert save_overrides(superuser_client, rate_override="3/m") == "3/m, burst 7"


def test_blank_burst_is_stored_for_workers_and_stays_blank(superuser_client: Client) -> None:
    LimitState.objects.create(key=KEY, rate=500, burst=25)
    save_overrides(superuser_client, rate_override="6/m")
    assert LimitState.objects.get().burst_override == 1
    assert save_overrides(superuser_client, rate_override="200/s") == "200/s, burst 10"
    assert not get_form_data(superuser_client.get(PAGE)).get("burst_override")


def test_typed_burst_stays_below_a_larger_declared_one(superuser_client: Client) -> None:
    LimitState.objects.create(key=KEY, rate=10, burst=100)
    save_overrides(superuser_client, rate_override="100/s", burst_override="5")
    assert save_overrides(superuser_client, rate_override="6/m") == "6/m, burst 5"


def test_blank_burst_follows_the_declared_one(superuser_client: Client) -> None:
    LimitState.objects.create(key=KEY, rate=10, burst=50)
    save_overrides(superuser_client, rate_override="6/m")
    LimitState.objects.update(burst=2)
    assert save_overrides(superuser_client, rate_override="") == "10/s, burst 2"


def test_rate_is_shown_as_typed_and_saved_only_if_edited(superuser_client: Client, blocked_job: Job) -> None:
    save_overrides(superuser_client, rate_override="100/m")
    assert get_form_data(superuser_client.get(PAGE))["rate_override"] == "100/m"
    LimitState.objects.update(rate_override=1.6667)
    assert save_overrides(superuser_client, burst_override="2") == "150003/25h, burst 2"
    assert LimitState.objects.get().rate_override == 1.6667


def test_invalid_form_still_says_who_cleared_the_override(superuser_client: Client, blocked_job: Job) -> None:
    operations.set_limit(KEY, concurrency=3)
    assert "an operator" in get_page_text(superuser_client.get(PAGE))
    operations.clear_limit(KEY, by="anna")
    text = get_page_text(superuser_client.post(PAGE, {"concurrency_override": "1", "rate_override": "0"}))
    assert "cleared by anna" in text and "must be more than zero" in text
