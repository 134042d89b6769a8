"""Tests for the worker admin."""

import re
from collections.abc import Callable
from datetime import timedelta

from django.contrib.admin.models import LogEntry
from django.test import Client
from django.utils import timezone

from django_pgqueue import operations
from django_pgqueue.models import Job, Worker
from tests.admin.helpers import get_form_data, get_page_text

BASE = "/admin/django_pgqueue/"


def test_worker_list_shows_alive_dead_or_draining_status(superuser_client: Client, db: None) -> None:
    old = timezone.now() - timedelta(minutes=10)
    Worker.objects.create(id="fresh", host="h", pid=12345, concurrency=4, running=3)
    Worker.objects.create(id="gone", host="h", pid=1, concurrency=4, seen_at=old, started_at=old)
    Worker.objects.create(id="leaving", host="h", pid=1, concurrency=4, draining=True, queues=["mail"])
    page = get_page_text(superuser_client.get(f"{BASE}worker/"))
    assert re.search(r"fresh alive - 3 running 4 threads all queues .*? h pid 12345", page)
    assert re.search(r"gone dead - - 4 threads all queues 10 min \d+ s ago", page)
    assert re.search(r"leaving draining - 0 running 4 threads mail", page)


def test_dead_worker_shows_no_running_jobs(superuser_client: Client, db: None) -> None:
    old = timezone.now() - timedelta(hours=1)
    Worker.objects.create(id="gone", host="h", pid=1, concurrency=4, running=2, seen_at=old, started_at=old)
    for page in ("worker/gone/change/", "worker/", ""):
        assert "2 running" not in get_page_text(superuser_client.get(BASE + page))
    Worker.objects.update(seen_at=timezone.now())
    for page in ("worker/gone/change/", "worker/", ""):
        assert "2 running" in get_page_text(superuser_client.get(BASE + page))


def test_only_permitted_users_can_ask_workers_to_shut_down(
    make_staff_client: Callable[..., Client], superuser_client: Client
) -> None:
    for name in ("box/1:7", "box/2:8"):
        Worker.objects.create(id=name, host="h", pid=1, concurrency=4)
    page = f"{BASE}worker/box_2F1_3A7/"
    viewer = make_staff_client("view_worker")
    assert f"{page}drain/" not in viewer.get(f"{page}change/").content.decode()
    assert "drain_workers" not in viewer.get(f"{BASE}worker/").content.decode()
    assert viewer.post(f"{page}drain/").status_code == 403
    chosen = {"action": "drain_workers", "_selected_action": ["box/1:7"]}
    viewer.post(f"{BASE}worker/", chosen)
    assert superuser_client.get(f"{page}drain/")["Location"] == f"{page}change/"
    assert not Worker.objects.exclude(drain_requested_at=None).exists()

    drainer = make_staff_client("view_worker", "drain_worker")
    assert f'action="{page}drain/"' in drainer.get(f"{page}change/").content.decode()
    text = get_page_text(drainer.post(f"{page}drain/", {"post": "yes"}, follow=True))
    assert (
        "Worker box/1:7: drain requested. At its next heartbeat" in text and "box/1:7 drain requested" in text
    )
    assert LogEntry.objects.get().object_id == "box/1:7"
    confirmation = drainer.post(f"{BASE}worker/", {**chosen, "select_across": "1"})
    assert f"Drain 1 worker? {Worker.objects.get(drain_requested_at=None).pk}" in get_page_text(confirmation)
    drainer.post(f"{BASE}worker/", get_form_data(confirmation))
    assert not Worker.objects.filter(drain_requested_at=None).exists()


def test_worker_list_links_to_running_jobs(
    superuser_client: Client, make_staff_client: Callable[..., Client], make_job: Callable[..., Job]
) -> None:
    Worker.objects.create(id="a:1", host="h", pid=1, concurrency=4, running=2)
    worker_jobs = [make_job("running", worker_ids=["b", "a:1"]), make_job("running", worker_ids=["a:1"])]
    make_job("running", worker_ids=["a:1", "b"])
    make_job("done", worker_ids=["a:1"])
    found = re.search(
        r'href="([^"]+)">2\xa0running</a>', superuser_client.get(f"{BASE}worker/").content.decode()
    )
    assert found is not None
    assert [
        job.pk for job in superuser_client.get(found[1].replace("&amp;", "&")).context["cl"].result_list
    ] == [job.pk for job in worker_jobs]
    assert (
        worker_jobs[0].task
        not in make_staff_client("view_worker").get(f"{BASE}worker/a_3A1/change/").content.decode()
    )


def test_dead_worker_has_no_drain_button(superuser_client: Client) -> None:
    Worker.objects.create(id="box", host="h", pid=1, concurrency=4)
    assert "box/drain/" in superuser_client.get(f"{BASE}worker/box/change/").text
    Worker.objects.update(seen_at=timezone.now() - timedelta(hours=1))
    assert "box/drain/" not in superuser_client.get(f"{BASE}worker/box/change/").text


def test_only_the_admin_puts_a_no_break_space_before_a_unit(superuser_client: Client) -> None:
    Worker.objects.create(id="box", host="h", pid=1, concurrency=4)
    assert "4\xa0threads" in superuser_client.get(f"{BASE}worker/").text
    html = superuser_client.get(BASE).text
    assert "1\xa0alive" in html and "0\xa0blocked" in html
    assert operations.overview().workers[0].pool_label == "4 threads"
