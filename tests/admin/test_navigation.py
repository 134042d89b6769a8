"""Tests for the navigation bar and the dashboard's menu entry."""

import re

import pytest
from django.contrib import admin
from django.test import Client

from django_pgqueue.models import Queue, Schedule

APP = "/admin/django_pgqueue/"


def read_navigation(client, page: str) -> str:
    """Return the labels of the navigation bar, with the current section in brackets."""
    html = client.get(APP + page).content.decode()
    bar = html.partition('<nav class="pgqueue-navigation"')[2].partition("</nav>")[0]
    links = re.findall(r"<a ([^>]+)>([^<]+)", bar)
    return " ".join(f"[{label}]" if "aria-current" in attributes else label for attributes, label in links)


def test_navigation_marks_current_section(superuser_client, make_job):
    Queue.objects.create(name="emails", concurrency=1)
    labels = "Dashboard Jobs Workflows Tasks Queues Workers Schedules Limits Failures Rejections"
    for page, current in {
        "": "Dashboard",
        "job/": "Jobs",
        f"job/{make_job().pk}/change/": "Jobs",
        "job/workflows/": "Workflows",
        "queue/emails/change/": "Queues",
        "schedule/add/": "Schedules",
        "failure/groups/": "Failures",
    }.items():
        assert read_navigation(superuser_client, page) == labels.replace(current, f"[{current}]")
    assert read_navigation(superuser_client, "job/?_popup=1") == ""


def test_navigation_omits_lists_without_view_permission(make_staff_client):
    assert read_navigation(make_staff_client("view_worker"), "worker/") == "Dashboard [Workers]"


def test_admin_index_links_to_dashboard_only_for_permitted_users(make_staff_client):
    client, entry = make_staff_client("view_worker"), f"{APP}dashboard/"
    assert entry in client.get("/admin/").content.decode()
    assert client.get(entry)["Location"] == APP
    assert entry not in make_staff_client("view_event").get("/admin/").content.decode()


@pytest.mark.parametrize("has_sidebar", [True, False])
def test_navigation_bar_is_the_only_menu_of_the_queue(superuser_client, make_job, monkeypatch, has_sidebar):
    monkeypatch.setattr(admin.site, "enable_nav_sidebar", has_sidebar)
    job, schedule = make_job(), Schedule.objects.create(name="s", task="shop.tasks.x", rule="0 3 * * *")
    pages = [
        "",
        "job/",
        "taskstats/",
        "failure/groups/",
        "job/enqueue/?task=x",
        f"schedule/{schedule.pk}/delete/",
    ]
    pages += [f"job/{job.pk}/{view}/" for view in ("change", "history", "delete")]
    responses = [superuser_client.get(APP + page) for page in pages]
    data = {"action": "delete_selected", "_selected_action": schedule.pk}
    for response in (*responses, superuser_client.post(f"{APP}schedule/", data)):
        assert response.text.count(f'href="{APP}rejection/"') == 1
        assert 'class="pgqueue-navigation"' in response.text
        assert ('href="/admin/auth/user/"' in response.text) is has_sidebar
        assert "app-django_pgqueue module" not in response.text


def test_sidebar_does_not_deny_the_permissions_of_a_user_without_other_apps(make_staff_client):
    assert "have permission" not in make_staff_client("view_rejection").get(f"{APP}rejection/").text


@pytest.mark.parametrize(
    "page",
    ["taskstats/", "failure/groups/", "job/workflows/", "queue/history/", "job/enqueue/?task=x", "job/"],
)
def test_breadcrumbs_lead_to_the_dashboard(superuser_client: Client, page: str) -> None:
    html = superuser_client.get(f"/admin/django_pgqueue/{page}").text
    breadcrumbs = html.partition('class="breadcrumbs"')[2].partition("</ol>")[0]
    assert '<a href="/admin/django_pgqueue/">Job queue</a>' in breadcrumbs
