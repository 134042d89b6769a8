"""Tests that queues, workers and limits have the same state on every page, and link to their jobs."""

import json
import re
from collections.abc import Callable
from datetime import timedelta
from io import StringIO

import pytest
from django.contrib.admin.utils import quote
from django.core.management import call_command
from django.test import Client
from django.utils import timezone

from django_pgqueue import operations
from django_pgqueue.models import Job, LimitState, Queue, Worker
from tests.admin.helpers import get_page_text
from tests.support import incident

BASE = "/admin/django_pgqueue/"
MakeJob = Callable[..., Job]


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
def test_queue_has_the_same_state_everywhere(superuser_client: Client) -> None:
    incident.create_incident()
    out = StringIO()
    call_command("pgqueue", "status", "--json", "--timeout=60", stdout=out)
    states = {queue.name: queue.health for queue in operations.overview().queues}
    assert {"unserved", "behind", "stuck"} <= {*states.values()}
    assert {row["name"]: row["health"] for row in json.loads(out.getvalue())["queues"]} == states
    for name, state in states.items():
        for page in ("", "queue/", f"queue/{quote(name)}/change/"):
            assert f"{name} {state}" in get_page_text(superuser_client.get(BASE + page)), page


def test_worker_has_the_same_state_jobs_and_memory_everywhere(superuser_client: Client) -> None:
    Worker.objects.create(
        id="w", host="h", pid=1, concurrency=8, running=8, prefetched=6, pool="threads", version="1.2.3",
        memory_mb=450, max_memory_mb=500, drain_requested_at=timezone.now(),
    )  # fmt: skip
    for page in ("", "worker/", "worker/w/change/"):
        text = get_page_text(superuser_client.get(BASE + page))
        for part in (
            "drain requested",
            "8 running, 6 prefetched",
            "450 of 500 MB high memory",
            "8 threads",
            "1.2.3",
        ):
            assert part in text, page
    Worker.objects.update(pool="processes", memory_mb=900, child_memory_mb=100)
    text = get_page_text(superuser_client.get(f"{BASE}worker/"))
    assert "900 MB, largest child 100 of 500 MB" in text and "high memory" not in text


@pytest.mark.django_db(transaction=True)
def test_totals_distinguish_prefetched_jobs(superuser_client: Client, make_job: MakeJob) -> None:
    for name in ("a", "b"):
        Worker.objects.create(id=name, host="h", pid=1, concurrency=1, running=1, prefetched=2)
    for _ in range(6):
        make_job("running")
    assert "Running 6 2 running, 4 prefetched" in get_page_text(superuser_client.get(BASE))
    out = StringIO()
    call_command("pgqueue", "health", stdout=out)
    assert "2 running, 4 prefetched" in out.getvalue()


def test_stalled_limit_is_stalled_on_every_page(superuser_client: Client, make_job: MakeJob) -> None:
    old = timezone.now() - timedelta(hours=1)
    LimitState.objects.create(key="k", concurrency=1)
    make_job("running", limit_key="k", last_attempted_at=old)
    make_job("blocked", limit_key="k", finished_at=None, enqueued_at=old, run_after=old)
    for page in ("", "limitstate/", "limitstate/k/change/"):
        assert "stalled" in get_page_text(superuser_client.get(BASE + page)), page
    Job.objects.update(last_attempted_at=timezone.now())
    assert "k reached" in get_page_text(superuser_client.get(f"{BASE}limitstate/"))


@pytest.mark.slow
@pytest.mark.parametrize("model", ["queue", "limitstate", "worker"])
def test_page_links_to_its_jobs_if_the_user_may_view_them(
    model: str, make_job: MakeJob, make_staff_client: Callable[..., Client]
) -> None:
    key = "a:b/c&d+é"
    LimitState.objects.create(key=key, concurrency=1)
    Worker.objects.create(id=key, host="h", pid=1, concurrency=1)
    job = make_job("running", queue=key, limit_key=key, worker_ids=[key])
    make_job("running")
    page, client = f"{BASE}{model}/{quote(key)}/change/", make_staff_client(f"view_{model}", "view_job")
    html = client.get(page).text
    assert "send_receipt" not in html
    (url,) = re.findall(r'href="([^"]+)">View jobs', html)
    assert list(client.get(url).context["cl"].result_list) == [job]
    response = make_staff_client(f"view_{model}").get(page)
    assert response.status_code == 200
    assert "View jobs" not in response.text and f"{BASE}job/" not in response.text


def test_queue_buttons_pause_and_resume_only_known_queues(
    make_staff_client: Callable[..., Client], make_job: MakeJob
) -> None:
    make_job(queue="a/b")
    page = f"{BASE}queue/a_2Fb/"
    viewer, operator = make_staff_client("view_queue"), make_staff_client("change_queue")
    assert f"{page}pause/" not in viewer.get(f"{page}change/").content.decode()
    assert viewer.post(f"{page}pause/").status_code == 403
    assert operator.get(f"{page}pause/")["Location"] == f"{page}change/"
    assert "It was not changed" in get_page_text(operator.post(f"{BASE}queue/typo/pause/", follow=True))
    assert not Queue.objects.exists()
    assert f"{page}resume/" in operator.post(f"{page}pause/", follow=True).content.decode()
    operator.post(f"{page}resume/")
    assert not operations.queue_status(["a/b"])[0].is_paused
