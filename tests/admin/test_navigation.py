"""Tests for the navigation bar and the dashboard's menu entry."""

import re

from django_pgqueue.models import Queue

APP = "/admin/django_pgqueue/"


def read_navigation(client, page: str) -> str:
    """Return the labels of the navigation bar, with the current section in brackets."""
    html = client.get(APP + page).content.decode()
    bar = html.partition('<nav class="pgqueue-navigation"')[2].partition("</nav>")[0]
    links = re.findall(r"<a ([^>]+)>([^<]+)", bar)
    return " ".join(f"[{label}]" if "aria-current" in attributes else label for attributes, label in links)


def test_navigation_marks_current_section(superuser_client, make_job):
    Queue.objects.create(name="emails", concurrency=1)
    labels = "Dashboard Jobs Tasks Queues Workers Schedules Limits Failures Rejections Events"
    for page, current in {
        "": "Dashboard",
        "job/": "Jobs",
        f"job/{make_job().pk}/change/": "Jobs",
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
