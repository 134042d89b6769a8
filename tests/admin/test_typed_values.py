"""Tests that a form saves what was typed and nothing else, or says why it cannot."""

from datetime import UTC, datetime, timedelta
from itertools import islice, product
from typing import Any

import pytest
from django.test import Client
from django.utils import timezone

from django_pgqueue import Middleware, Rate, operations, task
from django_pgqueue.constants import ORDERED
from django_pgqueue.db.sql import fetch_all
from django_pgqueue.jobs.running.quotas import BOOK_TURN
from django_pgqueue.models import Job, LimitState, Schedule
from django_pgqueue.monitoring.limits import format_rate
from django_pgqueue.tasks.schedules import parse_schedule
from django_pgqueue.text.parsing import parse_rate
from tests.admin.helpers import Staff, get_form_data, get_form_errors, get_page_text
from tests.admin.paths import JOBS, QUEUES, SCHEDULES, get_schedule_url
from tests.admin.schedules import build_form_data, create_schedule
from tests.admin.test_limits import KEY, PAGE, save_overrides

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("discover_test_tasks")]


class RequireTenant(Middleware):
    def add_headers(self, task: Any, headers: Any) -> None:
        raise LookupError("no tenant is active")


@task(middleware=[RequireTenant])
def export(days: int = 30) -> None: ...


def post_overrides(client: Client, **changes: str) -> Any:
    return client.post(PAGE, get_form_data(client.get(PAGE)) | changes)


@pytest.mark.parametrize(("rate", "burst", "later"), [("6/m", "1", "100/s"), ("100/s", "5", "6/m")])
def test_typed_burst_stays_although_it_is_the_default(superuser_client: Client, rate, burst, later) -> None:
    LimitState.objects.create(key=KEY, concurrency=2)
    save_overrides(superuser_client, rate_override=rate, burst_override=burst)
    assert get_form_data(superuser_client.get(PAGE))["burst_override"] == burst
    save_overrides(superuser_client, rate_override=later)
    assert operations.limit_status([KEY])[0].burst == int(burst)


def test_cleared_burst_follows_the_rate_that_a_colleague_has_set(superuser_client: Client) -> None:
    LimitState.objects.create(key=KEY, concurrency=2)
    save_overrides(superuser_client, rate_override="500/s", burst_override="7")
    shown = get_form_data(superuser_client.get(PAGE))
    operations.set_limit(KEY, rate=Rate(1, burst=7))
    superuser_client.post(PAGE, shown | {"burst_override": ""})
    assert operations.limit_status([KEY])[0].rule == "concurrency 2, 1/s"


def test_concurrency_of_an_ordered_key_is_refused_above_one(superuser_client: Client, caplog) -> None:
    LimitState.objects.create(key=KEY, concurrency=ORDERED)
    errors = get_form_errors(post_overrides(superuser_client, concurrency_override="5"))
    assert "is ordered" in errors["concurrency_override"][0]
    assert save_overrides(superuser_client, concurrency_override="0") == "ordered, concurrency 0"
    operations.set_limit(KEY, concurrency=5)
    assert "is ordered, so it runs one job at a time" in caplog.text
    assert save_overrides(superuser_client, rate_override="6/m") == "ordered, 6/m"


def test_burst_without_a_rate_is_refused(superuser_client: Client) -> None:
    LimitState.objects.create(key=KEY, concurrency=2)
    assert (
        "needs a rate"
        in get_form_errors(post_overrides(superuser_client, burst_override="3"))["burst_override"][0]
    )
    save_overrides(superuser_client, rate_override="6/m", burst_override="3")
    assert [*get_form_errors(post_overrides(superuser_client, rate_override=""))] == ["burst_override"]
    assert save_overrides(superuser_client, rate_override="", burst_override="") == "concurrency 2"


def test_shown_rate_is_the_same_rate() -> None:
    periods = ["s", "7s", "0.003s", "m", "7m", "1h30m", "11h", "30d", "365d", "3650d"]
    for count, period in product([1, 3, 7, 1000, 99_991, 2**31 - 1], periods):
        rate = parse_rate(f"{count}/{period}")
        assert parse_rate(format_rate(rate)) == pytest.approx(rate, rel=1e-12, abs=0)


@pytest.mark.slow
def test_run_now_saves_the_edit_first(superuser_client: Client) -> None:
    url = get_schedule_url(create_schedule())
    run_url = url.replace("/change/", "/run/")
    refused = superuser_client.post(run_url, build_form_data(superuser_client, url, arguments="{"))
    assert [*get_form_errors(refused)] == ["arguments"] and f'action="{url}"' in refused.text
    assert not Job.objects.exists()
    data = build_form_data(superuser_client, url, arguments='{"kwargs": {"days": 7}}')
    Schedule.objects.update(name="renamed", enabled=False)
    superuser_client.post(run_url, data)
    assert Job.objects.get().payload["kwargs"] == {"days": 7}
    assert Schedule.objects.values_list("name", "enabled", "arguments__kwargs").get() == (
        "renamed",
        False,
        {"days": 7},
    )


def test_run_now_does_not_save_without_the_permission(
    superuser_client: Client, make_staff_client: Staff
) -> None:
    url = get_schedule_url(create_schedule())
    data = build_form_data(superuser_client, url, enabled=None)
    client = make_staff_client("view_schedule", "run_schedule")
    assert client.post(url.replace("/change/", "/run/"), data).status_code == 403
    assert "formaction" not in client.get(url).text


def test_error_from_middleware_is_shown_in_the_form(superuser_client: Client) -> None:
    page = superuser_client.post(f"{JOBS}enqueue/?task={export.module_path}", {"kwargs": '{"days": 4711}'})
    assert "The job was not enqueued: LookupError: no tenant is active." in get_page_text(page)
    assert "4711" in page.text and not Job.objects.exists()


@pytest.mark.parametrize(
    ("weekdays", "expected"),
    [
        ("MON-SUN", [1, 2, 3, 4, 5, 6, 7]),
        ("sat - sun", [6, 7]),
        ("5-0,TUE", [2, 5, 6, 7]),
        ("MON-SUN/2", [1, 3, 5, 7]),
        ("SUN-SUN", [7]),
        ("0-0", [7]),
    ],
)
def test_range_of_weekdays_can_end_with_sunday(weekdays: str, expected: list[int]) -> None:
    rule = parse_schedule(f"0-0 9 * * {weekdays}", "UTC")
    runs = islice(rule.occurrences(datetime(2030, 1, 1, tzinfo=UTC)), 14)
    assert sorted({run.isoweekday() for run in runs}) == expected


def test_schedule_from_monday_to_sunday_runs_every_day(superuser_client: Client) -> None:
    url = get_schedule_url(create_schedule())
    superuser_client.post(url, build_form_data(superuser_client, url, rule="0 9 * * MON-SUN"))
    assert Schedule.objects.get().rule == "0 9 * * MON-7"  # Workers of earlier releases can read this.
    assert "at 09:00 every day" in get_page_text(superuser_client.get(url))


@pytest.mark.parametrize("weekdays", ["MON-SUN", "FRI-SUN/2,TUE", "1-7", "SUN-7"])
def test_range_of_weekdays_comes_back_as_typed(
    superuser_client: Client, make_staff_client, weekdays: str
) -> None:
    url, rule = get_schedule_url(create_schedule()), f"0 9 * * {weekdays}"
    superuser_client.post(url, build_form_data(superuser_client, url, rule=rule))
    stored = Schedule.objects.get().rule
    assert build_form_data(superuser_client, url)["rule"] == rule
    assert rule in get_page_text(make_staff_client("view_schedule").get(url))
    superuser_client.post(url, build_form_data(superuser_client, url, name="renamed"))
    assert Schedule.objects.values_list("name", "rule").get() == ("renamed", stored)


@pytest.mark.slow
def test_limit_that_only_spend_uses_says_so_and_refuses_a_concurrency(superuser_client: Client) -> None:
    booking = {"key": KEY, "rate": 1.0, "burst": 1.0, "cost": 600.0, "max_wait": 1.0}
    fetch_all(BOOK_TURN, booking, "default")
    text = get_page_text(superuser_client.get(PAGE))
    assert "reached Only spend() uses this limit" in text and "0 blocked" not in text
    errors = get_form_errors(post_overrides(superuser_client, concurrency_override="5"))
    assert "has no concurrency" in errors["concurrency_override"][0]
    assert save_overrides(superuser_client, concurrency_override="0") == "concurrency 0, 1/s"
    assert "is unblocked" not in get_page_text(superuser_client.get(PAGE))
    Job.objects.create(task="t", state="blocked", limit_key=KEY)
    assert save_overrides(superuser_client, concurrency_override="5") == "concurrency 5, 1/s"


@pytest.mark.parametrize(("burst", "rule"), [(1, "100/s"), (None, "100/s, burst 5")])
def test_burst_from_python_stays_although_it_is_the_default(superuser_client: Client, burst, rule) -> None:
    LimitState.objects.create(key=KEY, concurrency=2)
    operations.set_limit(KEY, rate=Rate(2, burst=burst))
    assert save_overrides(superuser_client, rate_override="100/s") == rule


@pytest.mark.parametrize("text", ["1.000", "1,000", "10.0", "2.5"])
def test_integer_with_a_separator_is_refused(superuser_client: Client, make_job: Any, text: str) -> None:
    LimitState.objects.create(key=KEY, rate=1, burst=1)
    errors = ["Enter a whole number, without a point or a comma."]
    for url, name in (
        (PAGE, "burst_override"),
        (PAGE, "concurrency_override"),
        (f"{QUEUES}default/change/", "concurrency"),
    ):
        job = make_job()
        page = superuser_client.post(url, get_form_data(superuser_client.get(url)) | {name: text})
        assert get_form_errors(page) == {name: errors}
    assert superuser_client.post(f"{JOBS}{job.pk}/move/", {"priority": text}).context["form"].errors == {
        "priority": errors
    }


def test_schedule_form_checks_plain_annotations(superuser_client: Client) -> None:
    url = get_schedule_url(create_schedule())
    data = build_form_data(superuser_client, url, arguments='{"kwargs": {"days": "thirty"}}')
    assert get_form_errors(superuser_client.post(url, data)) == {
        "__all__": ["The argument days must be of type int, such as 42."]
    }


def test_preview_of_an_unchanged_interval_has_its_next_runs(superuser_client: Client) -> None:
    due = timezone.now() + timedelta(minutes=7)
    schedule = create_schedule(rule="every hour", time_zone="", next_run_at=due)
    page = superuser_client.get(get_schedule_url(schedule))
    url = f"{SCHEDULES}preview/?schedule={schedule.pk}"
    assert f'data-pgqueue-preview="{url}"' in page.text
    for rule, is_kept in (("every hour", True), ("Every 60 minutes", True), ("every 2 hours", False)):
        times = superuser_client.get(f"{url}&rule={rule}&time_zone=").json()["occurrences"]
        assert [at in page.text for at in times] == [is_kept] * 5
