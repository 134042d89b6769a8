"""Tests that the admin escapes stored data and does not localize IDs in URLs."""

import re
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.db import connection
from django.test import Client
from django.utils import timezone

from django_pgqueue.models import Event, Failure, Job, Rejection, Worker
from tests.admin.paths import JOBS

BASE = "/admin/django_pgqueue/"
XSS_PAYLOAD = '"><script>alert(7)</script>'
MakeJob = Callable[..., Job]


@pytest.fixture
def xss_job(make_job: MakeJob) -> Job:
    """Return a job with an XSS payload in its text fields and related records."""
    job = make_job(
        "running",
        task=f"{XSS_PAYLOAD}.tasks.{XSS_PAYLOAD}",
        queue=XSS_PAYLOAD,
        backend=XSS_PAYLOAD,
        unique_key=XSS_PAYLOAD,
        worker_ids=[XSS_PAYLOAD, XSS_PAYLOAD],
        generation=2,
        payload={"args": [XSS_PAYLOAD], "kwargs": {XSS_PAYLOAD: XSS_PAYLOAD}},
        result={XSS_PAYLOAD: [XSS_PAYLOAD]},
    )
    Failure.objects.create(
        job=job,
        generation=1,
        kind="error",
        worker=XSS_PAYLOAD,
        exception_class=XSS_PAYLOAD,
        message=XSS_PAYLOAD,
        traceback=XSS_PAYLOAD,
    )
    Rejection.objects.create(
        job_id=job.pk,
        generation=1,
        action="complete",
        verdict="superseded",
        worker=XSS_PAYLOAD,
        seen_state="done",
    )
    Event.objects.create(job_id=job.pk, generation=1, kind="released", actor=XSS_PAYLOAD, note=XSS_PAYLOAD)
    Worker.objects.create(id=XSS_PAYLOAD, host=XSS_PAYLOAD, pid=1, concurrency=1, queues=[XSS_PAYLOAD])
    with connection.cursor() as cursor:
        cursor.execute("UPDATE django_pgqueue_failure SET kind = %s", [XSS_PAYLOAD[:20]])
        cursor.execute("UPDATE django_pgqueue_event SET kind = %s", [XSS_PAYLOAD[:20]])
        cursor.execute(
            "UPDATE django_pgqueue_rejection SET verdict = %s, action = %s, seen_state = %s",
            [XSS_PAYLOAD[:20], XSS_PAYLOAD[:20], XSS_PAYLOAD[:10]],
        )
    return job


def test_data_is_escaped_on_every_page(superuser_client: Client, xss_job: Job) -> None:
    pages = [
        superuser_client.get(url)
        for url in (
            JOBS,
            f"{JOBS}?q={XSS_PAYLOAD}",
            f"{JOBS}?queue={XSS_PAYLOAD}",
            f"{JOBS}?state={XSS_PAYLOAD}",
            f"{JOBS}{xss_job.pk}/change/",
            f"{JOBS}{xss_job.pk}/history/",
            f"{BASE}failure/",
            f"{BASE}failure/?q={XSS_PAYLOAD}",
            f"{BASE}failure/{Failure.objects.get().pk}/change/",
            f"{BASE}rejection/",
            f"{BASE}rejection/?verdict={XSS_PAYLOAD}",
            f"{BASE}rejection/{Rejection.objects.get().pk}/change/",
            f"{BASE}worker/",
        )
    ]
    worker = re.search(r'href="(/admin/django_pgqueue/worker/[^"]+/change/)"', pages[-1].content.decode())
    assert worker is not None
    pages.append(superuser_client.get(worker[1]))
    pages.append(superuser_client.post(f"{JOBS}{xss_job.pk}/cancel/", follow=True))
    Job.objects.update(state="cancelled", lease_until=None)  # A running job cannot be deleted.
    pages.append(superuser_client.get(f"{JOBS}{xss_job.pk}/delete/"))
    data = {"action": "delete_selected", "index": "0", "_selected_action": str(xss_job.pk), "x": XSS_PAYLOAD}
    pages.append(superuser_client.post(JOBS, data))
    for page in pages:
        html = page.content.decode()
        assert page.status_code == 200
        assert "<script>alert" not in html
        assert '"><script' not in html
        assert '"><scr' not in html


def test_download_is_served_as_json_attachment(superuser_client: Client, xss_job: Job) -> None:
    file = superuser_client.get(f"{JOBS}{xss_job.pk}/download/payload/")
    assert file["Content-Type"] == "application/json"
    assert file["Content-Disposition"].startswith("attachment")
    assert file["X-Content-Type-Options"] == "nosniff"


@pytest.mark.nightly_variants
@pytest.mark.slow
@pytest.mark.parametrize("language", ["de", "ar", "fr"])
def test_ids_in_urls_are_not_localized(
    language: str,
    superuser_client: Client,
    make_job: MakeJob,
    settings: Any,
    insert_jobs: Callable[..., None],
) -> None:
    settings.USE_THOUSAND_SEPARATOR = True
    settings.LANGUAGE_CODE = language
    job = make_job(
        "failed",
        pk=1_234_567,
        priority=-100,
        generation=4321,
        finished_at=timezone.now() - timedelta(days=2000),
    )
    make_job("scheduled", pk=1_234_566)
    make_job("done", pk=1_234_565)
    failure = Failure.objects.create(pk=7_654_321, job=job, generation=4321, kind="error")
    rejection = Rejection.objects.create(
        pk=8_654_321, job_id=job.pk, generation=1, action="complete", verdict="superseded"
    )
    Event.objects.create(pk=9_654_321, job_id=job.pk, generation=4321, kind="released")
    pages = {
        url: superuser_client.get(url).content.decode()
        for url in (
            JOBS,
            f"{JOBS}?before=2000000",
            f"{JOBS}{job.pk}/change/",
            f"{JOBS}{job.pk}/delete/",
            f"{JOBS}1234566/change/",
            f"{BASE}failure/",
            f"{BASE}failure/{failure.pk}/change/",
            f"{BASE}rejection/",
            f"{BASE}rejection/{rejection.pk}/change/",
        )
    }
    for html in pages.values():
        for value in re.findall(r'(?:href|action|value|name|id)="([^"]*)"', html):
            assert not re.search(r"\d[.,\s\u00a0\u202f\u066c]\d{3}", value), value
    assert f'href="{JOBS}1234567/change/"' in pages[JOBS]
    assert 'value="1234567"' in pages[JOBS]
    assert f'action="{JOBS}1234567/retry/"' in pages[f"{JOBS}{job.pk}/change/"]
    assert f'action="{JOBS}1234566/run_now/"' in pages[f"{JOBS}1234566/change/"]
    assert f"{BASE}rejection/?job=1234567" in pages[JOBS]
    data = {"action": "delete_selected", "index": "0", "_selected_action": "1234565"}
    assert 'value="1234565"' in superuser_client.post(JOBS, data).content.decode()
    assert superuser_client.post(f"{JOBS}1234567/retry/").status_code == 302
    assert Job.objects.get(pk=1_234_567).state == "ready"
