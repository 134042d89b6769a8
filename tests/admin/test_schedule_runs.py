"""Tests for a schedule's recent runs in the admin."""

import pytest
from django.test import Client

from django_pgqueue import operations
from django_pgqueue.models import ScheduleRun
from tests.admin.helpers import Staff, capture_queries, get_page_text
from tests.admin.paths import SCHEDULES, get_schedule_url
from tests.admin.schedules import create_schedule
from tests.support.schedules import MARCH, finish_long_ago

pytestmark = pytest.mark.django_db


def test_page_lists_runs_and_links_to_existing_jobs(
    superuser_client: Client, make_staff_client: Staff
) -> None:
    url = get_schedule_url(create_schedule())
    query_count = len(capture_queries(superuser_client, url))
    kept, pruned = operations.run_schedule("nightly", scheduled_for=MARCH), operations.run_schedule("nightly")
    finish_long_ago(kept.id, "done", 75)
    finish_long_ago(pruned.id, "failed", 40)
    operations.delete(pruned)
    response = superuser_client.get(url)
    assert f"2026-03-01 03:00:00 CET done 1 min 15 s manual {kept.id}" in get_page_text(response)
    assert f"failed 40 s manual {pruned.id} (deleted)" in get_page_text(response)
    assert f"/job/{kept.id}/" in response.content.decode()
    assert f"/job/{pruned.id}/" not in response.content.decode()
    assert len(capture_queries(superuser_client, url)) <= query_count
    assert f"{pruned.id} (deleted) failed" in get_page_text(superuser_client.get(SCHEDULES))
    page = make_staff_client("view_schedule").get(url).content.decode()
    assert "1\xa0min 15\xa0s" in page and "0 3 * * *" in page
    assert f"/job/{kept.id}/" not in page and "Run now" not in page


def test_deleting_schedule_with_runs_needs_only_schedule_permissions(make_staff_client: Staff) -> None:
    url = get_schedule_url(create_schedule(), "delete")
    operations.run_schedule("nightly")
    client = make_staff_client("view_schedule", "delete_schedule")
    assert client.post(url, {"post": "yes"}).status_code == 302
    assert not ScheduleRun.objects.exists()
