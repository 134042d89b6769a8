"""Tests for a schedule's recent runs and backfills in the admin."""

from __future__ import annotations

from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.test import Client

from django_pgqueue import operations
from django_pgqueue.models import Job, ScheduleRun
from tests.admin.helpers import capture_queries, get_page_text
from tests.admin.test_schedules import SCHEDULES, Staff, create_schedule, get_schedule_url
from tests.operations.test_schedule_runs import MARCH, finish

pytestmark = pytest.mark.django_db


def test_page_lists_runs_and_links_to_existing_jobs(
    superuser_client: Client, make_staff_client: Staff
) -> None:
    url = get_schedule_url(create_schedule())
    query_count = len(capture_queries(superuser_client, url))
    kept, pruned = operations.run_schedule("nightly", scheduled_for=MARCH), operations.run_schedule("nightly")
    finish(kept.id, "done", 75)
    finish(pruned.id, "failed", 40)
    operations.delete(pruned)
    response = superuser_client.get(url)
    assert f"2026-03-01 03:00:00+01:00 done 1 min 15 s manual {kept.id}" in get_page_text(response)
    assert f"failed 40 s manual {pruned.id} (deleted)" in get_page_text(response)
    assert f"/job/{kept.id}/" in response.content.decode()
    assert f"/job/{pruned.id}/" not in response.content.decode()
    assert len(capture_queries(superuser_client, url)) <= query_count
    assert f"{pruned.id} (deleted) failed" in get_page_text(superuser_client.get(SCHEDULES))
    page = make_staff_client("view_schedule").get(url).content.decode()
    assert "1 min 15 s" in page and "0 3 * * *" in page
    assert f"/job/{kept.id}/" not in page and "Backfill" not in page


@pytest.mark.parametrize("use_tz", [True, False])
@pytest.mark.parametrize("from_list", [True, False])
def test_backfill_asks_for_a_time_in_an_explicit_zone(
    make_staff_client: Staff, settings: Any, use_tz: bool, from_list: bool
) -> None:
    settings.USE_TZ = use_tz
    schedule = create_schedule()
    url, data = get_schedule_url(schedule, "backfill"), {}
    if from_list:
        url, data = SCHEDULES, {"action": "backfill_schedules", "_selected_action": str(schedule.pk)}
    client = make_staff_client("view_schedule", "run_schedule")
    assert 'value="Europe/Berlin"' in client.post(url, data).content.decode()
    data |= {"post": "yes", "scheduled_for": "2026-03-01T03:00", "time_zone": "Europe/Berlin"}
    for field, value in (("scheduled_for", "2026-03-29T02:30"), ("scheduled_for", ""), ("time_zone", "Mars")):
        assert [*client.post(url, {**data, field: value}).context["form"].errors] == [field]
    make_staff_client("view_schedule", "change_schedule").post(url, data)
    assert not Job.objects.exists()
    assert client.post(url, data).status_code == 302
    assert Job.objects.get().headers["scheduled_for"] == MARCH.isoformat()


def test_deleting_schedule_with_runs_needs_only_schedule_permissions(make_staff_client: Staff) -> None:
    url = get_schedule_url(create_schedule(), "delete")
    operations.run_schedule("nightly")
    client = make_staff_client("view_schedule", "delete_schedule")
    assert client.post(url, {"post": "yes"}).status_code == 302
    assert not ScheduleRun.objects.exists()


@pytest.mark.django_db(transaction=True)
def test_backfill_refuses_a_future_time(superuser_client: Client) -> None:
    url, at = get_schedule_url(create_schedule(), "backfill"), MARCH.replace(year=2200)
    with pytest.raises(ValueError, match="must not be in the future"):
        operations.run_schedule("nightly", scheduled_for=at)
    with pytest.raises(CommandError, match="must not be in the future"):
        call_command("pgqueue", "schedules", "run", "nightly", "--scheduled-for", at.isoformat())
    page = superuser_client.post(url, {"post": "yes", "scheduled_for": at.isoformat(), "time_zone": "UTC"})
    assert page.context["form"].errors == {"scheduled_for": ["Enter a time that is not in the future."]}
    assert not Job.objects.exists()
